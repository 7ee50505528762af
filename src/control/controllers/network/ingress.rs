//! The controller for Ingresses of hactl's class. It creates the Service that represents the nodes' proxies when the
//! first Ingress appears, and publishes the addresses in each Ingress's status. The proxy serves the requests.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use state::{ChangeEvent, Key, Record, State};

use crate::controllers::keys_of;
use crate::network::{self, GROUP, INGRESS_SERVICE, SYSTEM_NAMESPACE};
use crate::object::{emit, json, record};
use crate::{Controller, Plan, ReconcileContext};

const STATUS: &str = "status.loadBalancer.ingress";
/// Maximum number of node addresses in an Ingress's status, which are used if the Ingress Service has no load balancer
/// address.
const MAX_NODE_ADDRESSES: usize = 8;

/// The controller that maintains the status of Ingresses of hactl's class.
pub const CONTROLLER: Controller = Controller {
    name: "ingress",
    watches: &[(GROUP, "ingresses"), (GROUP, "ingressclasses"), ("", "services"), ("", "nodes")],
    keys,
    reconcile,
    resync: |root| keys_of(root, GROUP, "ingresses"),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match event.key.resource.as_str() {
        "ingresses" => vec![event.key.clone()],
        "services" if event.key.name != INGRESS_SERVICE => Vec::new(),
        "nodes" if state.list(GROUP, "ingresses", None).next().is_none() => Vec::new(),
        "nodes" if !emit::changes(event, |node| [false, true].map(|tls| serving_address(node, tls))) => Vec::new(),
        _ => keys_of(state, GROUP, "ingresses"),
    }
}

/// Returns the address of a Ready node, unless a pod or a program there has a port that an Ingress needs. Without `tls`, the
/// Ingress does not need the HTTPS port.
fn serving_address(node: &Record, tls: bool) -> Option<String> {
    if emit::field(node, "ready") != "true" {
        return None;
    }
    let node = record::parse(node);
    let error = json::items(&node, "status.conditions").iter().find(|one| one["type"] == "IngressPortProblem");
    let has_lost_port = error.is_some_and(|one| one["status"] == "True" && (tls || one["reason"] != "HTTPSPortInUse"));
    Some(network::internal_ip(&node).to_owned()).filter(|address| !address.is_empty() && !has_lost_port)
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Plan {
    let mut plan = Plan::default();
    let Some(current) = state.get(key) else { return plan };
    let mut ingress = record::parse(current);
    if !network::is_builtin_ingress(state, &ingress) {
        return plan;
    }
    let Some(service) = state.get(&Key::new("", "services", SYSTEM_NAMESPACE, INGRESS_SERVICE)) else {
        let ports = json!([{"name": "http", "port": 80}, {"name": "https", "port": 443}]);
        let service = json!({
            "metadata": {"name": INGRESS_SERVICE, "namespace": SYSTEM_NAMESPACE},
            "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": cx.settings.cloud.is_some(), "ports": ports},
        });
        plan.commands.extend(emit::create(state, "", "services", service, cx));
        return plan;
    };
    let addresses: Value = match json::items(&record::parse(service), STATUS) {
        [] => {
            let tls = !json::items(&ingress, "spec.tls").is_empty();
            let all = state.list("", "nodes", None).filter_map(|(_, node)| serving_address(node, tls));
            BTreeSet::from_iter(all.take(MAX_NODE_ADDRESSES)).iter().map(|ip| json!({"ip": ip})).collect()
        }
        balanced => balanced.iter().map(|one| json!({"ip": one["ip"], "hostname": one["hostname"]})).collect(),
    };
    if addresses == json!([]) {
        json::remove(&mut ingress, STATUS);
    } else {
        json::set(&mut ingress, STATUS, addresses);
    }
    plan.commands.extend(emit::update(key, current, &ingress));
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::ControlHarness;

    #[test]
    fn the_status_omits_nodes_that_have_lost_a_needed_port() {
        let (mut world, node_key) = (ControlHarness::with_nodes(1), Key::node("node-1"));
        let ingresses = [("plain", json!([])), ("secure", json!([{"secretName": "site"}]))].map(|(name, tls)| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend, "tls": tls});
            world.create(GROUP, "ingresses", json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
        });
        for (status, reason, addresses) in
            [("True", "HTTPSPortInUse", [1, 0]), ("True", "HTTPPortInUse", [0, 0]), ("False", "Resolved", [1, 1])]
        {
            let mut node = world.object(&node_key);
            json::set(&mut node, "status.addresses", json!([{"type": "InternalIP", "address": "192.0.2.1"}]));
            let condition = json::ConditionSpec { kind: "IngressPortProblem", status, reason, message: "" };
            json::set_condition(&mut node, &condition, "", &world.cx().time());
            world.put(&node, &node_key);
            world.settle();
            assert_eq!(
                ingresses.each_ref().map(|key| json::items(&world.object(key), STATUS).len()),
                addresses,
                "{reason}"
            );
        }
    }
}
