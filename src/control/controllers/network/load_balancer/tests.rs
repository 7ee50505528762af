//! Tests of the allocation and sharing of load balancer addresses.

use objects::typed::TypedJson as _;
use serde_json::{Value, json};
use state::resource::SERVICES;

use super::*;
use crate::harness::{ControllerTestHarness, with};

fn address_of(world: &ControllerTestHarness, key: &Key) -> String {
    address(&Service::from_json(&world.object(key)).expect("a Service")).to_owned()
}

#[test]
fn each_address_goes_to_one_service_and_then_to_the_next() {
    let mut world = ControllerTestHarness::new();
    world.settings.network.load_balancer_pool = "192.0.2.10-11".parse().expect("a pool");
    let services = [("a", ""), ("b", "192.0.2.10"), ("c", ""), ("d", "192.0.2.99")].map(|(name, requested)| {
        let spec = json!({"type": "LoadBalancer", "loadBalancerIP": requested, "ports": [{"port": 80}]});
        world.create(SERVICES, json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec}))
    });
    world.settle_and_verify();
    let given = services.each_ref().map(|key| address_of(&world, key));
    assert_eq!(given, ["192.0.2.11", "192.0.2.10", "", ""]);
    assert!(world.events_about("c")[0].1.contains("is taken") && world.events_about("d")[0].1.contains("is not in"));
    world.remove(&services[0]);
    world.settle_and_verify();
    assert_eq!(address_of(&world, &services[2]), "192.0.2.11");
}

const SHARED: &str = "192.0.2.12";

fn world() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    world.settings.network.load_balancer_pool = "192.0.2.10-12".parse().expect("a pool");
    world
}

/// Returns a Service for port 53 of [`SHARED`].
fn dns(name: &str, protocol: &str) -> Value {
    let ports = json!([{"port": 53, "protocol": protocol}]);
    json!({
        "metadata": {"name": name, "namespace": "default", "annotations": {"metallb.io/allow-shared-ip": "dns"}},
        "spec": {"type": "LoadBalancer", "loadBalancerIP": SHARED, "selector": {"app": "dns"}, "ports": ports},
    })
}

#[test]
fn services_that_are_created_together_share_by_the_rules_of_metallb() {
    let annotations = |all| ("metadata.annotations", all);
    let local = || ("spec.externalTrafficPolicy", json!("Local"));
    let other_pods = || ("spec.selector", json!({"app": "other"}));
    let other_namespace = || ("metadata.namespace", json!("kube-public"));
    let any_address = || ("spec.loadBalancerIP", json!(""));
    let request = |list: &str| annotations(json!({"metallb.io/loadBalancerIPs": list}));
    for (changes, expected) in [
        (vec![], SHARED),
        (vec![annotations(json!({"metallb.universe.tf/allow-shared-ip": "dns"}))], SHARED),
        (vec![annotations(json!({"metallb.io/allow-shared-ip": "other"}))], ""),
        (vec![annotations(json!({}))], ""),
        (vec![("spec.ports", json!([{"port": 53}]))], ""),
        (vec![other_pods()], SHARED),
        (vec![local()], SHARED),
        (vec![local(), other_pods()], ""),
        (vec![local(), other_namespace()], ""),
        (vec![other_namespace()], SHARED),
        (vec![any_address()], SHARED),
        (vec![any_address(), other_namespace()], "192.0.2.10"),
        (vec![any_address(), request("fd00::1, 192.0.2.11")], "192.0.2.11"),
        (vec![any_address(), request("192.0.2.10,192.0.2.11")], ""),
        (vec![any_address(), request("wrong")], ""),
        (vec![request("192.0.2.11")], ""),
    ] {
        let mut world = world();
        let first = world.create(SERVICES, dns("tcp", "TCP"));
        let second = changes.iter().fold(dns("udp", "UDP"), |service, (path, new)| with(service, path, new.clone()));
        let second = world.create(SERVICES, second);
        world.settle_and_verify();

        assert_eq!([address_of(&world, &first), address_of(&world, &second)], [SHARED, expected], "{changes:?}");
        assert_eq!(world.has_event("udp", "AllocationFailed"), expected.is_empty(), "{changes:?}");
    }
}

#[test]
fn the_annotations_of_other_load_balancers_request_an_address() {
    for (name, value) in [
        ("metallb.io/loadBalancerIPs", SHARED),
        ("metallb.universe.tf/loadBalancerIPs", SHARED),
        ("lbipam.cilium.io/ips", "192.0.2.12, fd00::1"),
        ("io.cilium/lb-ipam-ips", SHARED),
        ("kube-vip.io/loadbalancerIPs", SHARED),
        ("purelb.io/addresses", SHARED),
        ("projectcalico.org/loadBalancerIPs", r#"["192.0.2.12", "fd00::1"]"#),
    ] {
        let mut world = world();
        let service = with(dns("tcp", "TCP"), "spec.loadBalancerIP", json!(""));
        let key = world.create(SERVICES, with(service, "metadata.annotations", json!({name: value})));
        world.settle_and_verify();
        assert_eq!(address_of(&world, &key), SHARED, "{name}");
    }
}

#[test]
fn a_key_of_cilium_crosses_namespaces_only_on_request() {
    let private = json!({"lbipam.cilium.io/sharing-key": "k"});
    let public = json!({"io.cilium/lb-ipam-sharing-key": "k", "lbipam.cilium.io/sharing-cross-namespace": "*"});
    let forged = json!({"metallb.io/allow-shared-ip": r#"["default","k"]"#});
    for (first, second, namespace, expected) in [
        (&private, &private, "default", SHARED),
        (&private, &private, "kube-public", ""),
        (&private, &public, "kube-public", ""),
        (&private, &forged, "kube-public", ""),
        (&public, &public, "kube-public", SHARED),
    ] {
        let mut world = world();
        world.create(SERVICES, with(dns("tcp", "TCP"), "metadata.annotations", first.clone()));
        let service = with(dns("udp", "UDP"), "metadata.annotations", second.clone());
        let key = world.create(SERVICES, with(service, "metadata.namespace", json!(namespace)));
        world.settle_and_verify();
        assert_eq!(address_of(&world, &key), expected, "{first} {second} {namespace}");
    }
}

#[test]
fn an_edit_that_causes_a_conflict_takes_the_address_only_from_the_edited_service() {
    for (path, value) in [
        ("spec.ports", json!([{"name": "a", "port": 53}, {"name": "b", "port": 53, "protocol": "UDP"}])),
        ("metadata.annotations", json!({"metallb.io/allow-shared-ip": "other"})),
        ("metadata.annotations", json!({})),
        ("spec.externalTrafficPolicy", json!("Local")),
    ] {
        for [edited, other] in [[0, 1], [1, 0]] {
            let mut world = world();
            let services = [dns("tcp", "TCP"), with(dns("udp", "UDP"), "spec.selector.app", json!("other"))];
            let keys = services.map(|service| world.create(SERVICES, service));
            world.settle_and_verify();

            world.change(&keys[edited], path, value.clone());
            world.become_leader();
            world.settle_and_verify();
            assert_eq!([edited, other].map(|index| address_of(&world, &keys[index])), ["", SHARED], "{value}");

            world.remove(&keys[other]);
            world.settle_and_verify();
            assert_eq!(address_of(&world, &keys[edited]), SHARED);
        }
    }
}

#[test]
fn an_unusable_annotation_leaves_a_service_its_address() {
    let mut world = world();
    let key = world.create(SERVICES, with(dns("tcp", "TCP"), "spec.loadBalancerIP", json!("")));
    world.create(SERVICES, with(dns("other", "TCP"), "spec.loadBalancerIP", json!("192.0.2.11")));
    world.settle_and_verify();
    for (requested, expected) in [("203.0.113.1", "192.0.2.10"), ("192.0.2.11", "192.0.2.10"), (SHARED, SHARED)] {
        world.change(&key, "metadata.annotations", json!({"metallb.universe.tf/loadBalancerIPs": requested}));
        world.settle_and_verify();
        assert_eq!(address_of(&world, &key), expected);
    }
    assert!(world.has_event("tcp", "AllocationFailed"));
}

/// See MetalLB's issues 1591, 1929 and 2449.
#[test]
fn assigned_addresses_outlast_the_pool_and_go_to_nobody_else() {
    let unshared = |name: &str| {
        let spec = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        json!({"metadata": {"name": name, "namespace": "default"}, "spec": spec})
    };
    let mut world = world();
    let keys = [unshared("any"), dns("tcp", "TCP"), dns("udp", "UDP")].map(|one| world.create(SERVICES, one));
    world.settle_and_verify();
    for pool in ["192.0.2.11", "", "198.51.100.1-2"] {
        world.settings.network.load_balancer_pool = pool.parse().expect("a pool");
        world.become_leader();
        world.settle_and_verify();
        assert_eq!(keys.each_ref().map(|key| address_of(&world, key)), ["192.0.2.10", SHARED, SHARED], "{pool}");
    }
    assert!(!world.has_event("any", "AllocationFailed"));

    world.change(&keys[0], "spec.loadBalancerIP", json!("198.51.100.2"));
    let new = world.create(SERVICES, unshared("new"));
    world.settle_and_verify();
    assert_eq!([&keys[0], &new].map(|key| address_of(&world, key)), ["198.51.100.2", "198.51.100.1"]);
}
