//! The controller for Ingresses of hactl's class. It creates the Service that represents the nodes' proxies when the
//! first Ingress appears, and publishes the addresses in each Ingress's status. The proxy serves the requests.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{Ingress, IngressLoadBalancerIngress};
use objects::ip::PerFamily;
use objects::typed::{self, DecodeError, TypedJson as _, items, text};
use problem::Code;
use state::{ChangeEvent, Key, Record, State};

use crate::controllers::keys_of;
use crate::network::{self, GROUP, INGRESS_SERVICE, SYSTEM_NAMESPACE};
use crate::object::header::NodeHeader;
use crate::object::{conditions, query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// Maximum number of node addresses in an Ingress's status for each family of the Ingress Service. They are used if
/// it has no load balancer address.
const MAX_NODE_ADDRESSES: usize = 8;

/// The controller that maintains the status of Ingresses of hactl's class.
pub const CONTROLLER: Controller = Controller {
    name: "ingress",
    watches: &[(GROUP, "ingresses"), (GROUP, "ingressclasses"), ("", "services"), ("", "nodes")],
    keys,
    reconcile,
    resync: |state| keys_of(state, GROUP, "ingresses"),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match event.key.resource.as_str() {
        "ingresses" => vec![event.key.clone()],
        "services" if event.key.name != INGRESS_SERVICE => Vec::new(),
        "nodes" if state.list(GROUP, "ingresses", None).next().is_none() => Vec::new(),
        "nodes" if !query::changes(event, IngressServingNode::read) => Vec::new(),
        _ => keys_of(state, GROUP, "ingresses"),
    }
}

/// A Ready node whose proxy listens on the HTTP port.
#[derive(PartialEq)]
struct IngressServingNode {
    addresses: PerFamily<IpAddr>,
    /// Whether the proxy has the HTTPS port too. A pod or a program on the node may have taken it.
    serves_tls: bool,
}

impl IngressServingNode {
    /// Returns `None` for a node that serves no Ingress, which includes one whose record is damaged.
    fn read(node: &Record) -> Option<Self> {
        if !NodeHeader::new(node).is_ready() {
            return None;
        }

        let status = record::decode::<Node>(node).ok()?.status?;
        let raised = conditions::find(&status.conditions, problem::node::INGRESS).filter(|one| one.status == "True");
        let code = raised.map(|condition| Code::from_name(text(&condition.reason)));
        let internal = items(&status.addresses).iter().filter(|one| one.type_ == "InternalIP");
        let addresses = internal.filter_map(|one| one.address.parse::<IpAddr>().ok()).collect();
        if code == Some(Code::HTTPPortInUse) {
            return None;
        }
        Some(Self { addresses, serves_tls: code != Some(Code::HTTPSPortInUse) })
    }
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let mut ingress = record::read::<Ingress>(current)?;
    if !network::is_builtin_ingress(state, &ingress) {
        return Ok(plan);
    }
    let Some(service) = state.get(&Key::new("", "services", SYSTEM_NAMESPACE, INGRESS_SERVICE)) else {
        plan.create(("", "services"), ingress_service(cx).to_json(), cx);
        return Ok(plan);
    };
    let point = |ip, hostname| IngressLoadBalancerIngress { ip, hostname, ports: None };
    let service: Service = record::decode(service)?;
    let points: Vec<_> = match network::load_balancer_ingress(&service) {
        [] => {
            let has_tls = ingress.spec.as_ref().is_some_and(|spec| !items(&spec.tls).is_empty());
            let nodes = state.list("", "nodes", None).filter_map(|(_, node)| IngressServingNode::read(node));
            let families = network::service_families(&service);
            let nodes = nodes.filter(|node| node.serves_tls || !has_tls);
            let addresses =
                nodes.flat_map(|node| families.iter().filter_map(move |family| node.addresses.get(*family).copied()));
            let addresses = BTreeSet::from_iter(
                addresses.take(MAX_NODE_ADDRESSES * families.len()).map(|address| address.to_string()),
            );
            addresses.into_iter().map(|ip| point(Some(ip), None)).collect()
        }
        balanced => balanced.iter().map(|one| point(one.ip.clone(), one.hostname.clone())).collect(),
    };
    let status = &mut ingress.edit().status;
    if !points.is_empty() {
        status.get_or_insert_default().load_balancer.get_or_insert_default().ingress = Some(points);
    } else if let Some(load_balancer) = status.as_mut().and_then(|status| status.load_balancer.as_mut()) {
        load_balancer.ingress = None;
    }
    if let Some(ingress) = ingress.changed() {
        plan.update_status(key, current, &ingress, cx);
    }
    Ok(plan)
}

/// Builds the Service that represents the nodes' proxies.
fn ingress_service(cx: &ReconcileContext) -> Service {
    let port = |name: &str, port| ServicePort { name: Some(name.into()), port, ..ServicePort::default() };
    let spec = ServiceSpec {
        type_: Some("LoadBalancer".into()),
        allocate_load_balancer_node_ports: Some(cx.settings.cloud.is_some()),
        ports: Some(vec![port("http", 80), port("https", 443)]),
        ..ServiceSpec::default()
    };
    Service { metadata: typed::named(SYSTEM_NAMESPACE, INGRESS_SERVICE), spec: Some(spec), status: None }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::ControllerTestHarness;
    use crate::object::json;

    #[test]
    fn the_status_omits_nodes_that_have_lost_a_needed_port() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let node_key = Key::node("node-1");
        let ingresses = [("plain", json!([])), ("secure", json!([{"secretName": "site"}]))].map(|(name, tls)| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend, "tls": tls});
            world.create(GROUP, "ingresses", json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
        });
        for (status, reason, addresses) in [
            ("True", "HTTPSPortInUse", [1, 0]),
            ("True", "HTTPPortInUse", [0, 0]),
            ("True", "EdgeFailing", [1, 1]),
            ("False", "Resolved", [1, 1]),
        ] {
            let mut node = world.object(&node_key);
            json::set(&mut node, "status.addresses", json!([{"type": "InternalIP", "address": "192.0.2.1"}]));
            let conditions = json::list(&mut node, "status.conditions");
            conditions.retain(|condition| condition["type"] != "IngressProblem");
            conditions.push(json!({"type": "IngressProblem", "status": status, "reason": reason}));
            world.put(&node, &node_key);
            world.settle();
            assert_eq!(
                ingresses.each_ref().map(|key| json::items(&world.object(key), "status.loadBalancer.ingress").len()),
                addresses,
                "{reason}"
            );
        }
    }
}
