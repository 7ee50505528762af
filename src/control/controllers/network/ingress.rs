//! The controller for Ingresses of hactl's class. It creates the Service that represents the nodes' proxies when the
//! first Ingress appears, and publishes the addresses in each Ingress's status. The proxy serves the requests.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{Ingress, IngressLoadBalancerIngress};
use objects::typed::{self, DecodeError, TypedJson as _, items, text};
use state::resource::{INGRESS_CLASSES, INGRESSES, NODES, SERVICES};
use state::{ChangeEvent, Key, Resource, State};

use crate::controllers::keys_of;
use crate::network::load_balancer::{has_node_addresses, ingress_obstacle};
use crate::network::node_addresses::{self, ServingNode};
use crate::network::{self, INGRESS_SERVICE, SYSTEM_NAMESPACE};
use crate::object::{query, record};
use crate::{Controller, ReconcileContext, ReconcilePlan};

/// The controller that maintains the status of Ingresses of hactl's class.
pub const CONTROLLER: Controller = Controller {
    name: "ingress",
    watches: &[INGRESSES, INGRESS_CLASSES, SERVICES, NODES],
    keys,
    reconcile,
    resync: |state| keys_of(state, INGRESSES),
};

fn keys(state: &State, event: &ChangeEvent) -> Vec<Key> {
    match Resource::of(&event.key) {
        INGRESSES => vec![event.key.clone()],
        SERVICES if event.key.name != INGRESS_SERVICE => Vec::new(),
        NODES if state.list(INGRESSES, None).next().is_none() => Vec::new(),
        NODES if !query::changes(event, ServingNode::read) => Vec::new(),
        _ => keys_of(state, INGRESSES),
    }
}

/// Returns the key of the Service that represents the nodes' proxies.
pub(super) fn service_key() -> Key {
    SERVICES.key(SYSTEM_NAMESPACE, INGRESS_SERVICE)
}

fn reconcile(state: &State, key: &Key, cx: &mut ReconcileContext) -> Result<ReconcilePlan, DecodeError> {
    let mut plan = ReconcilePlan::default();
    let Some(current) = state.get(key) else { return Ok(plan) };
    let mut ingress = record::read::<Ingress>(current)?;
    if !network::is_builtin_ingress(state, &ingress) {
        return Ok(plan);
    }
    let Some(service) = state.get(&service_key()) else {
        create_service(&mut plan, cx);
        return Ok(plan);
    };
    let point = |ip, hostname| IngressLoadBalancerIngress { ip, hostname, ports: None };
    let service: Service = record::decode(service)?;
    let points: Vec<_> = match network::load_balancer_ingress(&service) {
        // The nodes' addresses would lead its visitors to another controller.
        [] if ingress_obstacle(state, &cx.settings).is_some() => Vec::new(),
        // An Ingress without TLS may be served by more nodes than the Service lists.
        listed if listed.is_empty() || has_node_addresses(&service) => {
            let Some(addresses) = addresses_of_nodes(state, &cx.settings.master_names, &ingress, &service) else {
                return Ok(plan);
            };
            addresses.into_iter().map(|ip| point(Some(ip.to_string()), None)).collect()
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

/// Returns the addresses of the nodes that serve an Ingress, or `None` if its status must stay as it is.
fn addresses_of_nodes(
    state: &State,
    masters: &[String],
    ingress: &Ingress,
    service: &Service,
) -> Option<BTreeSet<IpAddr>> {
    let mut serving = node_addresses::serving(state).peekable();
    if serving.peek().is_none() {
        let points = items(&ingress.status.as_ref()?.load_balancer.as_ref()?.ingress);
        let listed = BTreeSet::from_iter(points.iter().filter_map(|point| text(&point.ip).parse::<IpAddr>().ok()));
        let kept = node_addresses::without_excluded(state, &listed);
        return if kept == listed { None } else { Some(kept) };
    }

    let has_tls = ingress.spec.as_ref().is_some_and(|spec| !items(&spec.tls).is_empty());
    let nodes = serving.filter(|node| node.serves_site(has_tls));
    Some(node_addresses::select(state, masters, nodes, &network::service_families(service)))
}

/// Creates the Service that represents the nodes' proxies.
pub(super) fn create_service(plan: &mut ReconcilePlan, cx: &mut ReconcileContext) {
    let port = |name: &str, port| ServicePort { name: Some(name.into()), port, ..ServicePort::default() };
    let spec = ServiceSpec {
        type_: Some("LoadBalancer".into()),
        allocate_load_balancer_node_ports: Some(cx.settings.cloud.is_some()),
        ports: Some(vec![port("http", 80), port("https", 443)]),
        ..ServiceSpec::default()
    };
    let service = Service { metadata: typed::named(SYSTEM_NAMESPACE, INGRESS_SERVICE), spec: Some(spec), status: None };
    plan.create(SERVICES, service.to_json(), cx);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{ControllerTestHarness, named, with};
    use crate::object::json;

    #[test]
    fn the_last_address_stays_while_no_node_is_ready() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let nodes = [("node-1", "192.0.2.1"), ("node-2", "192.0.2.2")].map(|(name, address)| {
            let key = Key::node(name);
            let addresses = json!([{"type": "InternalIP", "address": address}]);
            world.put(&with(world.object(&key), "status.addresses", addresses), &key);
            key
        });
        let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
        let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend});
        let ingress = world.create(INGRESSES, named("site", spec));
        world.settle();

        for node in &nodes {
            let conditions = json!([{"type": "Ready", "status": "False"}]);
            world.put(&with(world.object(node), "status.conditions", conditions), node);
            world.settle();
            assert_eq!(world.object(&ingress)["status"]["loadBalancer"]["ingress"], json!([{"ip": "192.0.2.2"}]));
        }
    }

    #[test]
    fn the_status_omits_nodes_that_have_lost_a_needed_port() {
        let mut world = ControllerTestHarness::with_nodes(1);
        let node_key = Key::node("node-1");
        let ingresses = [("plain", json!([])), ("secure", json!([{"secretName": "site"}]))].map(|(name, tls)| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend, "tls": tls});
            world.create(INGRESSES, json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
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
