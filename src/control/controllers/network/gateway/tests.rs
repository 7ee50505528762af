use state::resource::{RESOURCE_QUOTAS, SERVICES};

use super::*;
use crate::harness::{ControllerTestHarness, named, with};

fn cluster() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    world.settings.network.load_balancer_pool = "192.0.2.10-12".parse().expect("a range");
    world.enable_gateway_api();
    world.settle();
    world
}

fn listener(port: u16, protocol: &str) -> Value {
    json!([{"name": "web", "port": port, "protocol": protocol}])
}

fn create(world: &mut ControllerTestHarness, name: &str) -> Key {
    let spec = json!({"gatewayClassName": CLASS, "listeners": listener(80, "HTTP")});
    let key = world.create(GATEWAYS, named(name, spec));
    world.settle();
    key
}

fn address(service: &Value) -> &Value {
    &service["status"]["loadBalancer"]["ingress"][0]["ip"]
}

#[test]
fn the_class_exists_as_long_as_its_definition() {
    let mut world = cluster();
    let service = service_key(&create(&mut world, "web"));
    let before = world.object(&service);
    let key = CLASSES.key("", CLASS);
    world.delete(&key);
    world.settle();
    assert!(class::is_builtin(&world.object(&key)));
    assert_eq!(world.object(&service), before);

    world.delete(&class::definition());
    world.settle();
    assert!(world.state.get(&key).is_none() && world.state.get(&class::definition()).is_none());
}

#[test]
fn the_service_keeps_its_address_until_the_class_changes() {
    let mut world = cluster();
    let key = create(&mut world, &["1-long"; 30].join("."));
    let first = world.object(&service_key(&key));
    assert_eq!(address(&first), "192.0.2.10");

    for (listeners, port) in [(listener(53, "UDP"), 80), (listener(8080, "HTTP"), 8080)] {
        world.change(&key, "spec.listeners", listeners);
        let service = world.object(&service_key(&key));
        assert_eq!(service["spec"]["ports"][0]["port"], port);
        assert_eq!((meta::uid(&service), address(&service)), (meta::uid(&first), address(&first)));
    }

    world.change(&key, "spec.addresses", json!([{"value": "192.0.2.12"}]));
    assert_eq!(address(&world.object(&service_key(&key))), "192.0.2.12");
    world.assert_converged();

    world.put(&with(world.object(&key), "status.addresses", json!([{"value": "192.0.2.12"}])), &key);
    world.change(&key, "spec.gatewayClassName", "other".into());
    assert!(world.object(&key)["status"].is_null());
    assert!(world.state.get(&service_key(&key)).is_none());
}

#[test]
fn infrastructure_metadata_comes_and_goes_beside_that_of_other_writers() {
    let mut world = cluster();
    let key = create(&mut world, "web");
    world.change(&service_key(&key), "metadata.annotations", json!({"other": "kept"}));
    let annotations = json!({"note": "b", "metallb.io/allow-shared-ip": "x", "lbipam.cilium.io/sharing-key": "x"});
    let labels = json!({"team": "a", NAME_LABEL: "forged"});
    world.change(&key, "spec.infrastructure", json!({"labels": labels, "annotations": annotations}));
    let service = world.object(&service_key(&key));
    assert_eq!(service["metadata"]["labels"], json!({"team": "a", NAME_LABEL: "web"}));
    assert_eq!(Vec::from_iter(meta::annotations(&service).into_keys()), [COPIED_ANNOTATION, "note", "other"]);

    world.change(&key, "spec.infrastructure", json!({}));
    let service = world.object(&service_key(&key));
    assert_eq!(service["metadata"]["labels"], json!({NAME_LABEL: "web"}));
    assert_eq!(service["metadata"]["annotations"], json!({"other": "kept"}));
}

#[test]
fn a_service_of_a_user_is_never_adopted() {
    let mut world = cluster();
    let other = world.create(SERVICES, named(&gateway::service_name("web"), json!({"ports": [{"port": 1}]})));
    let before = world.object(&other);
    let key = create(&mut world, "web");
    assert_eq!(world.object(&other), before);
    assert!(world.has_event("web", "FailedCreate") && service_of(&world.state, &key).is_none());

    world.delete(&other);
    world.advance(CONFLICT_RETRY_DELAY);
    assert_eq!(gateway_of(&world.state, &other), Some(&key));
}

#[test]
fn a_quota_rejects_the_service_with_an_event() {
    let mut world = cluster();
    world.create(RESOURCE_QUOTAS, named("q", json!({"hard": {"services.loadbalancers": "0"}})));
    world.settle();
    let key = create(&mut world, "web");
    assert!(world.has_event("web", "FailedCreate") && service_of(&world.state, &key).is_none());
}

#[test]
fn a_gateway_gains_ipv6_and_may_request_an_address_in_each_family() {
    let mut world = cluster();
    let key = create(&mut world, "web");
    let addresses = |world: &ControllerTestHarness| {
        let service = world.object(&service_key(&key));
        Vec::from_iter(json::items(&service, "status.loadBalancer.ingress").iter().map(|point| point["ip"].clone()))
    };
    world.settings.network.load_balancer_pool = "192.0.2.10-12,2001:db8::/64".parse().expect("ranges");
    world.add_ipv6();
    assert_eq!(addresses(&world), ["192.0.2.10", "2001:db8::1"]);

    world.change(&key, "spec.addresses", json!([{"value": "2001:db8::7"}, {"value": "192.0.2.12"}]));
    assert_eq!(addresses(&world), ["192.0.2.12", "2001:db8::7"]);
    world.change(&key, "spec.addresses", json!([{"value": "2001:db8::8"}]));
    assert_eq!(addresses(&world), ["192.0.2.12", "2001:db8::8"]);
}
