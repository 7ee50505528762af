//! Tests of the ports and addresses of Services in a cluster without a pool.

use objects::typed::TypedJson as _;
use serde_json::{Value, json};
use settings::PodSecurityLevel;
use state::resource::{ENDPOINT_SLICES, SERVICES};

use super::*;
use crate::controllers::network::gateway::service_key;
use crate::harness::{ControllerTestHarness, named, with};
use crate::object::json;

const BOTH: [&str; 2] = ["203.0.113.1", "203.0.113.2"];

/// Returns a cluster whose first node is a master, and whose third node has no public address.
fn world() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::with_nodes(3);
    world.settings.master_names = vec!["node-1".to_owned()];
    world.become_leader();
    for index in 0..3 {
        let key = Key::node(format!("node-{}", index + 1).as_str());
        let mut all = vec![json!({"type": "InternalIP", "address": format!("198.51.100.{}", index + 1)})];
        all.extend(BOTH.get(index).map(|address| json!({"type": "ExternalIP", "address": address})));
        world.put(&with(world.object(&key), "status.addresses", json!(all)), &key);
    }
    world
}

fn port_list(numbers: &[u16]) -> Value {
    numbers.iter().map(|port| json!({"name": format!("p{port}"), "port": port})).collect()
}

fn create(world: &mut ControllerTestHarness, name: &str, numbers: &[u16]) -> Key {
    let key = world.create(SERVICES, named(name, json!({"type": "LoadBalancer", "ports": port_list(numbers)})));
    world.settle();
    key
}

fn create_site(world: &mut ControllerTestHarness) -> Key {
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend});
    let key = world.create(state::resource::INGRESSES, named("site", spec));
    world.settle();
    key
}

fn ports(world: &ControllerTestHarness, key: &Key) -> Vec<u16> {
    served_ports(&Service::from_json(&world.object(key)).expect("a Service")).iter().map(|port| port.number).collect()
}

fn addresses(world: &ControllerTestHarness, key: &Key) -> Vec<Value> {
    json::items(&world.object(key), "status.loadBalancer.ingress").iter().map(|point| point["ip"].clone()).collect()
}

#[test]
fn a_service_with_a_reserved_port_or_too_many_stays_pending() {
    let mut world = world();
    world.settings.pod_security_enforce = PodSecurityLevel::Baseline;
    let reserved = [22, 80, 443, 6443, 6444, 10250, 30080].map(|port| vec![port, 5432]);
    for numbers in reserved.into_iter().chain([Vec::from_iter(1000..1065)]) {
        let key = create(&mut world, &format!("port-{}", numbers[0]), &numbers);
        assert!(ports(&world, &key).is_empty() && addresses(&world, &key).is_empty(), "{key}");
        assert!(world.has_event(&key.name, "AllocationFailed"), "{key}");
    }
}

#[test]
fn only_a_service_on_a_port_of_the_edge_is_advised_to_release_it() {
    let mut world = world();
    create_site(&mut world);
    for (name, port, expected) in [("controller", 443, true), ("ssh", 22, false)] {
        create(&mut world, name, &[port]);
        let events = world.events_about(name);
        assert_eq!(events.iter().any(|(_, message)| message.contains("builtin-ingress-ports")), expected, "{events:?}");
    }
}

#[test]
fn a_service_keeps_the_ports_of_an_unused_edge_until_it_is_deleted() {
    let mut world = world();
    let controller = create(&mut world, "controller", &[443]);
    let rival = create(&mut world, "rival", &[443]);
    let site = create_site(&mut world);
    world.change(&controller, "spec.loadBalancerSourceRanges", json!(["192.0.2.0/24"]));
    world.settle_and_verify();
    assert_eq!(ports(&world, &controller), [443]);
    assert_eq!(addresses(&world, &controller), BOTH);
    for key in [&rival, &ingress::service_key(), &site] {
        assert!(addresses(&world, key).is_empty(), "{key}");
    }

    world.remove(&controller);
    world.settle_and_verify();
    assert_eq!(addresses(&world, &site), BOTH);
    assert!(ports(&world, &rival).is_empty());
}

#[test]
fn only_the_setting_takes_the_ports_from_an_edge_that_is_in_use() {
    let mut world = world();
    let site = create_site(&mut world);
    let controller = create(&mut world, "controller", &[80, 443]);
    world.remove(&ingress::service_key());
    world.settle_and_verify();
    assert!(ports(&world, &controller).is_empty());
    assert_eq!(addresses(&world, &site), BOTH);

    for is_on in [false, true] {
        world.settings.network.builtin_ingress_ports = is_on;
        world.become_leader();
        world.settle_and_verify();
        assert_eq!(ports(&world, &controller), [80, 443], "{is_on}");
        assert!(ports(&world, &ingress::service_key()).is_empty(), "{is_on}");
        assert!(addresses(&world, &site).is_empty(), "{is_on}");
    }
}

#[test]
fn no_edit_takes_the_port_of_another_service() {
    let mut world = world();
    let older = create(&mut world, "older", &[1000]);
    let newer = create(&mut world, "newer", &[2000]);
    world.change(&older, "spec.ports", port_list(&[1000, 2000]));
    assert_eq!(ports(&world, &older), [1000]);
    world.settle_and_verify();
    assert_eq!([&older, &newer].map(|key| ports(&world, key)), [[1000], [2000]]);

    world.change(&newer, "spec.type", json!("NodePort"));
    world.settle_and_verify();
    world.change(&newer, "spec.type", json!("LoadBalancer"));
    assert!(ports(&world, &newer).is_empty());
    assert_eq!(ports(&world, &older), [1000, 2000]);
}

#[test]
fn the_status_follows_the_public_addresses_of_ready_nodes() {
    let mut world = world();
    let key = create(&mut world, "db", &[5432]);
    assert_eq!(addresses(&world, &key), BOTH);

    let node = Key::node("node-1");
    world.put(&with(world.object(&node), "status.conditions", json!([{"type": "Ready", "status": "False"}])), &node);
    world.settle();
    assert_eq!(addresses(&world, &key), [BOTH[1]]);
}

#[test]
fn no_status_keeps_the_address_of_an_excluded_node() {
    let mut world = world();
    let service = create(&mut world, "db", &[5432]);
    let site = create_site(&mut world);

    for (node, expected) in [("node-3", &BOTH[..]), ("node-1", &BOTH[1..]), ("node-2", &[])] {
        world.edit(&Key::node(node), |node| node["metadata"]["labels"][node_addresses::EXCLUDED_LABEL] = "".into());
        world.settle_and_verify();
        assert_eq!(addresses(&world, &service), expected, "{node}");
        assert_eq!(addresses(&world, &site), expected, "{node}");
    }
}

#[test]
fn an_excluded_node_removes_no_address_of_another_from_a_status() {
    let mut world = world();
    let service = create(&mut world, "db", &[5432]);
    let liar = Key::node("node-3");
    world.edit(&liar, |node| node["metadata"]["labels"][node_addresses::EXCLUDED_LABEL] = "".into());
    let claimed = json!(BOTH.map(|address| json!({"type": "ExternalIP", "address": address})));
    world.put(&with(world.object(&liar), "status.addresses", claimed), &liar);

    for node in ["node-1", "node-2"].map(Key::node) {
        let conditions = json!([{"type": "Ready", "status": "False"}]);
        world.put(&with(world.object(&node), "status.conditions", conditions), &node);
    }
    world.settle();
    assert_eq!(addresses(&world, &service), BOTH);
}

#[test]
fn a_local_service_lists_only_the_nodes_of_its_endpoints() {
    let mut world = world();
    let key = create(&mut world, "db", &[5432]);
    world.change(&key, "spec.externalTrafficPolicy", json!("Local"));
    world.settle();
    let slice = json!({
        "metadata": {"name": "db", "namespace": "default", "labels": {SERVICE_LABEL: "db"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": ["192.0.2.77"], "nodeName": "node-2"}],
    });
    world.create(ENDPOINT_SLICES, slice);
    world.settle();
    assert_eq!(addresses(&world, &key), [BOTH[1]]);
}

#[test]
fn a_later_pool_closes_no_port_and_assigns_no_address_of_a_node() {
    let mut world = world();
    let key = create(&mut world, "db", &[5432]);
    world.settings.network.load_balancer_pool = "198.51.100.1-9".parse().expect("a pool");
    world.become_leader();
    world.settle_and_verify();
    assert_eq!(addresses(&world, &key), ["198.51.100.4"]);
    assert_eq!(ports(&world, &key), [5432]);
}

#[test]
fn a_service_for_which_a_later_pool_has_no_address_follows_the_nodes() {
    let mut world = world();
    let first = create(&mut world, "db", &[5432]);
    let second = create(&mut world, "cache", &[6379]);
    world.settings.network.load_balancer_pool = "192.0.2.9".parse().expect("a pool");
    world.become_leader();
    world.settle_and_verify();
    assert_eq!(addresses(&world, &first), ["192.0.2.9"]);
    assert_eq!(addresses(&world, &second), BOTH);

    let node = Key::node("node-1");
    world.put(&with(world.object(&node), "status.conditions", json!([{"type": "Ready", "status": "False"}])), &node);
    world.settle();
    assert_eq!(addresses(&world, &second), [BOTH[1]]);
}

#[test]
fn another_load_balancer_takes_over() {
    let mut world = world();
    let key = create(&mut world, "db", &[5432]);
    world.put(&with(world.object(&key), "status.loadBalancer.ingress", json!([{"ip": "192.0.2.7"}])), &key);
    world.settle();
    assert_eq!(addresses(&world, &key), ["192.0.2.7"]);
    assert!(ports(&world, &key).is_empty());
}

#[test]
fn gateways_share_port_80_unless_they_restrict_their_clients() {
    let mut world = world();
    world.enable_gateway_api();
    let spec = json!({"gatewayClassName": "hactl", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]});
    let services =
        ["a", "b"].map(|name| service_key(&world.create(network::gateway::GATEWAYS, named(name, spec.clone()))));
    world.settle_and_verify();
    assert_eq!(addresses(&world, &ingress::service_key()), BOTH);
    for key in &services {
        assert_eq!(addresses(&world, key), BOTH);
    }

    world.change(&services[0], "spec.loadBalancerSourceRanges", json!(["192.0.2.0/24"]));
    assert!(ports(&world, &services[0]).is_empty());
    world.settle_and_verify();
    assert!(addresses(&world, &services[0]).is_empty());
}

#[test]
fn a_node_leaves_only_the_service_whose_port_it_has_lost() {
    let mut world = world();
    let lost = create(&mut world, "db", &[5432]);
    let kept = create(&mut world, "other", &[432]);
    let message = format!("{}432/UDP, 5432/TCP", problem::node::PORTS_PREFIX);
    let report = json!([problem::Problem::new(problem::Code::ServicePortInUse, message, "")]);
    let key = Key::node("node-1");
    let mut node = world.object(&key);
    node["metadata"]["annotations"][problem::node::ANNOTATION] = report.to_string().into();
    world.put(&node, &key);
    world.settle();
    assert_eq!(addresses(&world, &lost), [BOTH[1]]);
    assert_eq!(addresses(&world, &kept), BOTH);
}

#[test]
fn an_edit_to_the_wrong_protocol_is_reported_and_costs_only_that_port() {
    let mut world = world();
    world.enable_gateway_api();
    let http = |port: u16| json!({"name": format!("p{port}"), "port": port, "protocol": "HTTP"});
    let tls = json!({"name": "tls", "port": 443, "protocol": "TLS", "tls": {"mode": "Passthrough"}});
    let spec = json!({"gatewayClassName": "hactl", "listeners": [http(80), tls]});
    let key = world.create(network::gateway::GATEWAYS, named("a", spec));
    let service = service_key(&key);
    world.settle();
    assert_eq!(ports(&world, &service), [80, 443]);

    world.change(&key, "spec.listeners", json!([http(80), http(443)]));
    world.settle();
    assert_eq!(ports(&world, &service), [80]);
    assert!(world.has_event(&service.name, "AllocationFailed"));
}

#[test]
fn a_new_service_costs_the_same_beside_many_others() {
    let mut world = world();
    let mut costs = Vec::new();
    for port in 1000..1020 {
        world.visits.clear();
        let key = create(&mut world, &format!("port-{port}"), &[port]);
        assert_eq!(ports(&world, &key), [port]);
        costs.push(world.visits[CONTROLLER.name] + world.visits[load_balancer::CONTROLLER.name]);
    }
    assert!(costs[19] < costs[1] + 18, "{costs:?}");
}

#[test]
fn a_change_of_a_node_visits_only_load_balancers() {
    let mut world = world();
    let services =
        Vec::from_iter((0..20).map(|index| {
            world.create(SERVICES, named(&format!("plain-{index}"), json!({"ports": port_list(&[5432])})))
        }));
    world.change(&services[0], "spec.type", json!("LoadBalancer"));
    world.settle();

    let before = state::visits::count();
    assert_eq!(Vec::from_iter(published(&world.state)), services[..1]);
    assert!(state::visits::count() - before < 10);
}

#[test]
fn a_nodes_report_does_not_displace_the_addresses_of_others() {
    let mut world = world();
    world.settings.master_names = vec!["node-3".to_owned()];
    let key = create(&mut world, "database", &[5432]);
    let honest = addresses(&world, &key);
    assert_eq!(honest, ["198.51.100.3", BOTH[0], BOTH[1]]);

    for index in 1..=40 {
        let external = json!([{"type": "ExternalIP", "address": format!("192.0.2.{index}")}]);
        let liar = world.create(state::resource::NODES, crate::harness::node(&format!("a{index}")));
        world.settle();
        world.put(&with(world.object(&liar), "status.addresses", external), &liar);
    }
    world.settle();
    let listed = addresses(&world, &key);
    assert_eq!(listed.len(), 8);
    assert!(honest.iter().all(|address| listed.contains(address)), "{listed:?}");
}
