//! The way in for Ingresses of hactl's class: the Service that stands for the nodes' proxies, made with the first of them, and
//! the addresses in their status. Requests are the proxy's work.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use state::{Event, Key, State};

use super::keys_of;
use crate::network::{self, GROUP, INGRESS_SERVICE, SYSTEM};
use crate::{Context, Plan, Row, emit, json, record};

const STATUS: &str = "status.loadBalancer.ingress";
/// Of nodes, where there is no floating one.
const ADDRESSES_MAX: usize = 8;

pub const ROW: Row = Row {
    name: "ingress",
    watches: &[(GROUP, "ingresses"), (GROUP, "ingressclasses"), ("", "services"), ("", "nodes")],
    keys,
    plan,
    resync: |root| keys_of(root, GROUP, "ingresses"),
};

fn keys(root: &State, event: &Event) -> Vec<Key> {
    match event.key.resource.as_str() {
        "ingresses" => vec![event.key.clone()],
        "services" if event.key.name != INGRESS_SERVICE => Vec::new(),
        "nodes" if !emit::changes(event, |node| emit::field(node, "ready")) => Vec::new(),
        _ => keys_of(root, GROUP, "ingresses"),
    }
}

fn plan(root: &State, key: &Key, cx: &mut Context) -> Plan {
    let mut plan = Plan::default();
    let Some(present) = root.get(key) else { return plan };
    let mut ingress = record::parse(present);
    if !network::serves(root, &ingress) {
        return plan;
    }
    let Some(service) = root.get(&Key::new("", "services", SYSTEM, INGRESS_SERVICE)) else {
        let ports = json!([{"name": "http", "port": 80}, {"name": "https", "port": 443}]);
        let service = json!({
            "metadata": {"name": INGRESS_SERVICE, "namespace": SYSTEM},
            "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": cx.settings.cloud.is_some(), "ports": ports},
        });
        plan.commands.extend(emit::create(root, "", "services", service, cx));
        return plan;
    };
    let addresses: Value = match json::items(&record::parse(service), STATUS) {
        [] => {
            let ready = root.list("", "nodes", None).filter(|(_, node)| emit::field(node, "ready") == "true");
            let all = ready.take(ADDRESSES_MAX).map(|(_, node)| network::address_of(&record::parse(node)).to_owned());
            BTreeSet::from_iter(all).iter().filter(|ip| !ip.is_empty()).map(|ip| json!({"ip": ip})).collect()
        }
        balanced => balanced.iter().map(|one| json!({"ip": one["ip"], "hostname": one["hostname"]})).collect(),
    };
    if addresses == json!([]) {
        json::remove(&mut ingress, STATUS);
    } else {
        json::set(&mut ingress, STATUS, addresses);
    }
    plan.commands.extend(emit::update(key, present, &ingress));
    plan
}
