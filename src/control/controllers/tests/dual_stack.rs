//! Tests of the controllers in a cluster that has both IP families, or gains the second one.

use serde_json::{Value, json};
use state::Key;
use state::resource::{DEPLOYMENTS, ENDPOINT_SLICES, ENDPOINTS, INGRESSES, NODES, PODS, SERVICES};

use crate::controllers::network::gateway::service_key;
use crate::harness::{ControllerTestHarness, deployment, named, node, pod, with};
use crate::network::{self, DNS_SERVICE, INGRESS_SERVICE, SERVICE_NAME, SYSTEM_NAMESPACE};
use crate::object::json;

const BOTH: &[&str] = &["IPv4", "IPv6"];

fn service(name: &str, families: &[&str]) -> Value {
    let policy = if families.len() == 1 { "SingleStack" } else { "PreferDualStack" };
    let ports = json!([{"port": 80}]);
    named(name, json!({"ipFamilies": families, "ipFamilyPolicy": policy, "selector": {"app": "web"}, "ports": ports}))
}

fn load_balancer(name: &str, families: &[&str], annotations: Value) -> Value {
    with(with(service(name, families), "spec.type", json!("LoadBalancer")), "metadata.annotations", annotations)
}

fn set_pool(world: &mut ControllerTestHarness, pool: &str) {
    world.settings.network.load_balancer_pool = pool.parse().expect("a pool");
    world.add_ipv6();
}

fn addresses(world: &ControllerTestHarness, key: &Key) -> Vec<Value> {
    json::items(&world.object(key), "status.loadBalancer.ingress").iter().map(|point| point["ip"].clone()).collect()
}

/// Returns the address type and the size of each slice of a Service, sorted.
fn slices(world: &ControllerTestHarness, service: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (_, slice) in world.list(ENDPOINT_SLICES, "default") {
        if json::entry(&slice, "metadata.labels", SERVICE_NAME) == Some(service) {
            found.push(format!("{} {}", json::text(&slice, "addressType"), json::items(&slice, "endpoints").len()));
        }
    }
    found.sort();
    found
}

#[test]
fn nodes_gain_a_second_range_and_get_ipv4_when_ipv6_is_exhausted() {
    let cidrs = |world: &ControllerTestHarness, name: &str| world.object(&Key::node(name))["spec"]["podCIDRs"].clone();
    let mut world = ControllerTestHarness::with_nodes(16);
    world.settle();
    world.add_ipv6();
    assert_eq!(cidrs(&world, "node-1"), json!(["10.244.0.0/24", "fd00:244::/64"]));

    world.create(NODES, node("late"));
    world.settle_and_verify();
    assert_eq!(cidrs(&world, "late"), json!(["10.244.16.0/24"]));
    assert!(world.has_event("late", "SecondaryCIDRNotAvailable"));

    world.remove(&Key::node("node-1"));
    world.settle();
    assert_eq!(cidrs(&world, "late"), json!(["10.244.16.0/24", "fd00:244::/64"]));
}

#[test]
fn a_second_range_follows_the_first_and_not_the_order_of_the_nodes() {
    let mut world = ControllerTestHarness::new();
    for name in ["c", "b", "a"] {
        world.create(NODES, node(name));
        world.settle();
    }
    world.remove(&Key::node("b"));
    world.add_ipv6();

    assert_eq!(world.object(&Key::node("c"))["spec"]["podCIDRs"], json!(["10.244.0.0/24", "fd00:244::/64"]));
    assert_eq!(world.object(&Key::node("a"))["spec"]["podCIDRs"], json!(["10.244.2.0/24", "fd00:244:0:2::/64"]));
}

#[test]
fn a_narrow_range_gives_each_node_256_addresses() {
    let mut world = ControllerTestHarness::new();
    world.settings.cluster_cidr = "10.244.0.0/16,fd00::/64".parse().expect("ranges");
    let key = world.create(NODES, node("one"));
    world.settle();
    assert_eq!(world.object(&key)["spec"]["podCIDRs"][1], "fd00::/120");
}

#[test]
fn each_family_has_slices_with_the_pods_that_have_an_address_in_it() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let web = world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    world.add_ipv6();
    let both = world.create(SERVICES, service("both", &["IPv6", "IPv4"]));
    world.create(SERVICES, service("four", &["IPv4"]));
    world.settle();
    assert_eq!(slices(&world, "both"), ["IPv4 1", "IPv6 0"]);

    let older = world.pods().remove(0).0;
    world.change(&web, "spec.replicas", json!(3));
    assert_eq!(slices(&world, "both"), ["IPv4 3", "IPv6 2"]);
    assert_eq!(slices(&world, "four"), ["IPv4 3"]);
    let endpoints = world.object(&ENDPOINTS.key("default", "both"));
    assert!(json::text(&endpoints["subsets"][0]["addresses"][0], "ip").starts_with("fd00:"));

    // A running `hostNetwork` pod gains an address with its Node.
    let pod = world.object(&older);
    let ips = json!([{"ip": pod["status"]["podIP"]}, {"ip": "2001:DB8:0::1"}]);
    world.put(&with(pod, "status.podIPs", ips), &older);
    world.settle();
    assert_eq!(slices(&world, "both"), ["IPv4 3", "IPv6 3"]);

    world.put(&with(world.object(&both), "spec.ipFamilies", json!(["IPv6"])), &both);
    world.settle_and_verify();
    assert_eq!(slices(&world, "both"), ["IPv6 3"]);
}

#[test]
fn built_in_services_gain_ipv6_and_keep_it_under_a_leader_without_it() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let node = Key::node("node-1");
    let internal = ["192.0.2.1", "2001:db8::1"].map(|address| json!({"type": "InternalIP", "address": address}));
    world.put(&with(world.object(&node), "status.addresses", json!(internal)), &node);
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend});
    let ingress = world.create(INGRESSES, named("web", spec));
    world.settle();
    assert_eq!(addresses(&world, &ingress), ["192.0.2.1"]);

    let earlier = world.settings.clone();
    world.add_ipv6();
    world.settings = earlier;
    world.become_leader();
    world.settle_and_verify();

    assert_eq!(addresses(&world, &ingress), ["192.0.2.1", "2001:db8::1"]);
    assert_eq!(json::items(&world.object(&node), "spec.podCIDRs").len(), 2);
    for name in [DNS_SERVICE, INGRESS_SERVICE] {
        let service = world.object(&SERVICES.key(SYSTEM_NAMESPACE, name));
        assert_eq!(json::items(&service, "spec.clusterIPs").len(), 2, "{name}");
    }
}

#[test]
fn the_api_service_lists_masters_of_both_families() {
    let mut world = ControllerTestHarness::new();
    world.settings.masters.push("[2001:db8::1]:6443".parse().expect("an address"));
    world.become_leader();
    world.settle();
    assert_eq!(slices(&world, "kubernetes"), ["IPv4 1", "IPv6 1"]);

    world.settings.masters.remove(0);
    world.become_leader();
    world.settle_and_verify();
    assert_eq!(slices(&world, "kubernetes"), ["IPv6 1"]);
}

/// See MetalLB's issues 1339 and 2724.
#[test]
fn a_load_balancer_gets_the_families_that_both_it_and_the_pool_have() {
    let mut world = ControllerTestHarness::new();
    set_pool(&mut world, "192.0.2.10-12");
    let both = world.create(SERVICES, load_balancer("both", BOTH, json!({})));
    let four = world.create(SERVICES, load_balancer("four", &["IPv4"], json!({})));
    let six = world.create(SERVICES, load_balancer("six", &["IPv6"], json!({})));
    world.settle_and_verify();
    assert_eq!(addresses(&world, &both), ["192.0.2.10"]);
    assert_eq!(["both", "six"].map(|name| world.has_event(name, "AllocationFailed")), [false, true]);

    for pool in ["192.0.2.10-12,2001:db8::/32", "192.0.2.10-12"] {
        set_pool(&mut world, pool);
        assert_eq!(addresses(&world, &both), ["192.0.2.10", "2001:db8::1"]);
        assert_eq!(addresses(&world, &four), ["192.0.2.11"]);
        assert_eq!(addresses(&world, &six), ["2001:db8::2"]);
    }
}

#[test]
fn addresses_are_requested_and_shared_in_each_family() {
    let mut world = ControllerTestHarness::new();
    set_pool(&mut world, "192.0.2.10-19,2001:db8::/64");
    let request = |name: &str, list: &str| load_balancer(name, BOTH, json!({"metallb.io/loadBalancerIPs": list}));
    let share = |name: &str| load_balancer(name, BOTH, json!({"metallb.io/allow-shared-ip": "key"}));
    let cases = [
        (request("a", "192.0.2.19"), vec!["192.0.2.19", "2001:db8::2"]),
        (request("b", "2001:DB8:0::1, 192.0.2.18"), vec!["192.0.2.18", "2001:db8::1"]),
        (request("c", "2001:db8::1"), vec!["192.0.2.10"]),
        (share("d"), vec!["192.0.2.11", "2001:db8::3"]),
        (with(share("e"), "spec.ports", json!([{"port": 81}])), vec!["192.0.2.11", "2001:db8::3"]),
    ];
    let cases = cases.map(|(service, expected)| (world.create(SERVICES, service), expected));
    world.settle_and_verify();
    for (key, expected) in cases {
        assert_eq!(addresses(&world, &key), expected, "{key}");
        assert_eq!(world.has_event(&key.name, "AllocationFailed"), expected.len() == 1, "{key}");
    }
}

#[test]
fn host_ports_conflict_across_families_and_spellings() {
    for (hosts, bound) in [(["::", "192.0.2.1"], 1), (["fd00::1", "FD00:0::1"], 1), (["fd00::1", "192.0.2.1"], 2)] {
        let mut world = ControllerTestHarness::with_nodes(1);
        for (name, host) in ["a", "b"].into_iter().zip(hosts) {
            let mut pod = pod(name, json!({}));
            pod["spec"]["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80, "hostIP": host}]);
            world.create(PODS, pod);
        }
        world.settle();
        assert_eq!(world.state.on_node("node-1").count(), bound, "{hosts:?}");
    }
}

#[test]
fn an_ipv4_pool_is_enough_for_ingresses_and_gateways() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.enable_gateway_api();
    set_pool(&mut world, "192.0.2.10-12");
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let spec = json!({"ingressClassName": "hactl", "defaultBackend": backend});
    world.create(INGRESSES, named("web", spec));
    let spec = json!({"gatewayClassName": "hactl", "listeners": [{"name": "http", "port": 80, "protocol": "HTTP"}]});
    let gateway = world.create(network::gateway::GATEWAYS, named("public", spec));
    world.settle_and_verify();

    for key in [SERVICES.key(SYSTEM_NAMESPACE, INGRESS_SERVICE), service_key(&gateway)] {
        assert_eq!(json::items(&world.object(&key), "spec.clusterIPs").len(), 2, "{key}");
        assert_eq!(addresses(&world, &key).len(), 1, "{key}");
        assert!(!world.has_event(&key.name, "AllocationFailed"), "{key}");
    }
}
