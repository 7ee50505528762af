//! The controllers treat a custom resource like a built-in one, and delete it with its definition.

use objects::example_definition;
use serde_json::{Value, json};
use state::resource::{API_SERVICES, AUTOSCALERS, CONFIG_MAPS, CRDS, NAMESPACES, PODS, RESOURCE_QUOTAS};
use state::{Key, Resource};

use crate::autoscaler::{HpaController, HpaMetricSamples};
use crate::harness::{ControllerTestHarness, named};
use crate::registry::definition_key;

const GROUP: &str = "example.com";

/// Returns a cluster that serves Widgets, which are scaled by `spec.size`.
fn cluster() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    let mut definition = example_definition(GROUP, "Widget", "widgets");
    let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"});
    definition["spec"]["versions"][0]["subresources"] = json!({"scale": scale});
    world.create(CRDS, definition);
    world.settle();
    world
}

fn object(namespace: &str, name: &str) -> Value {
    json!({"metadata": {"namespace": namespace, "name": name}})
}

fn owned_by(world: &ControllerTestHarness, name: &str, (api_version, kind): (&str, &str), owner: &Key) -> Value {
    let uid = &world.state.get(owner).expect("an owner").header.uid;
    let mut dependent = object("default", name);
    dependent["metadata"]["ownerReferences"] =
        json!([{"apiVersion": api_version, "kind": kind, "name": owner.name, "uid": uid}]);
    dependent
}

#[test]
fn a_custom_object_is_collected_as_a_dependent_and_as_an_owner() {
    let mut world = cluster();
    let root = world.create(CONFIG_MAPS, object("default", "root"));
    let widget = world.create(Resource::new(GROUP, "widgets"), owned_by(&world, "widget", ("v1", "ConfigMap"), &root));
    let leaf = world.create(CONFIG_MAPS, owned_by(&world, "leaf", ("example.com/v1", "Widget"), &widget));
    world.settle();
    assert!(world.state.get(&widget).is_some() && world.state.get(&leaf).is_some());
    world.delete(&root);
    // A new leader must find the orphaned Widget without an event.
    world.become_leader();
    world.settle();
    assert!(world.state.get(&widget).is_none() && world.state.get(&leaf).is_none());
}

#[test]
fn a_custom_object_is_deleted_with_its_namespace() {
    let mut world = cluster();
    let namespace = world.create(NAMESPACES, json!({"metadata": {"name": "x"}}));
    let widget = world.create(Resource::new(GROUP, "widgets"), object("x", "widget"));
    world.settle();
    world.delete(&namespace);
    world.settle();
    assert!(world.state.get(&widget).is_none() && world.state.get(&namespace).is_none());
}

#[test]
fn a_quota_counts_custom_objects() {
    let mut world = cluster();
    let quota = world.create(RESOURCE_QUOTAS, named("q", json!({"hard": {"count/widgets.example.com": "2"}})));
    world.settle();
    world.create(Resource::new(GROUP, "widgets"), object("default", "widget"));
    world.settle();
    assert_eq!(world.object(&quota)["status"]["used"]["count/widgets.example.com"], "1");
}

#[test]
fn an_autoscaler_scales_a_custom_object_by_its_own_path() {
    let mut world = cluster();
    let widget = world.create(Resource::new(GROUP, "widgets"), named("widget", json!({"size": 9})));
    let target = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "widget"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3});
    let key = world.create(AUTOSCALERS, named("widget", spec));
    let mut cx = world.cx();
    let intent = HpaController::default().reconcile(&world.state, &key, &HpaMetricSamples::default(), &mut cx);
    world.write(intent.expect("decoded").expect("a change"));
    assert_eq!(world.object(&widget)["spec"], json!({"size": 3}));
}

#[test]
fn the_dependents_of_a_custom_object_are_collected_after_its_definition_is_gone() {
    let mut world = cluster();
    let definition = definition_key("widgets.example.com");
    let widget = world.create(Resource::new(GROUP, "widgets"), object("default", "widget"));
    let leaf = world.create(CONFIG_MAPS, owned_by(&world, "leaf", ("example.com/v1", "Widget"), &widget));
    world.settle();
    // Both are gone before the garbage collector runs.
    world.remove(&widget);
    world.remove(&definition);
    world.settle_and_verify();
    assert!(world.state.get(&leaf).is_none());
}

#[test]
fn a_finalizer_of_a_custom_object_keeps_its_definition_until_either_is_released() {
    for releases_definition in [false, true] {
        let mut world = cluster();
        let definition = definition_key("widgets.example.com");
        let mut held = object("default", "held");
        held["metadata"]["finalizers"] = json!(["example.com/hold"]);
        let held = world.create(Resource::new(GROUP, "widgets"), held);
        let plain = world.create(Resource::new(GROUP, "widgets"), object("default", "plain"));
        world.delete(&definition);
        world.settle_and_verify();
        assert!(world.state.get(&plain).is_none() && objects::meta::is_deleting(&world.object(&held)));
        assert_eq!(world.object(&definition)["status"]["conditions"][2]["reason"], "InstanceDeletionInProgress");
        if releases_definition {
            world.edit(&definition, |definition| definition["metadata"]["finalizers"] = json!([]));
        } else {
            world.remove(&held);
        }
        world.settle_and_verify();
        assert!(world.state.get(&held).is_none() && world.state.get(&definition).is_none());
    }
}

#[test]
fn a_custom_resource_with_a_built_in_name_is_not_reconciled() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(CRDS, example_definition(GROUP, "StatefulSet", "statefulsets"));
    world.settle();
    let set = world.create(Resource::new(GROUP, "statefulsets"), named("set", json!({"replicas": 0})));
    let mut pod = owned_by(&world, "set-0", ("example.com/v1", "StatefulSet"), &set);
    pod["metadata"]["ownerReferences"][0]["controller"] = true.into();
    pod["spec"] = json!({"containers": [{"name": "c", "image": "i"}]});
    let pod = world.create(PODS, pod);
    let before = world.object(&set);
    world.settle_and_verify();
    assert!(world.state.get(&pod).is_some() && world.object(&set) == before);
}

#[test]
fn an_owner_of_an_aggregated_api_that_hides_a_definition_keeps_its_dependents() {
    let mut world = cluster();
    let widget = world.create(Resource::new(GROUP, "widgets"), object("default", "widget"));
    let leaf = world.create(CONFIG_MAPS, owned_by(&world, "leaf", ("example.com/v1", "Widget"), &widget));

    let name = "v1.example.com";
    let service = json!({"namespace": "default", "name": "widgets", "port": 443});
    let spec = json!({"group": GROUP, "version": "v1", "service": service});
    world.remove(&API_SERVICES.key("", name));
    world.create(API_SERVICES, json!({"metadata": {"name": name}, "spec": spec}));
    world.remove(&widget);
    world.settle();
    assert!(world.state.get(&leaf).is_some());
}
