//! The controllers treat a kind that is registered at run time like a built-in one.

use objects::Kind;
use objects::kinds::ScaleSubresourceFieldPaths;
use serde_json::{Value, json};
use state::Key;

use crate::autoscaler::{AUTOSCALERS, HpaController, HpaMetricSamples};
use crate::harness::{ControllerTestHarness, named};

const GROUP: &str = "example.com";

/// Returns a cluster that serves Widgets, which are scaled by `spec.size`.
fn cluster() -> ControllerTestHarness {
    let world = ControllerTestHarness::new();
    let mut kind = Kind::custom(GROUP, "v1", "Widget", "widgets");
    kind.scale = Some(ScaleSubresourceFieldPaths {
        spec_replicas: vec!["spec".into(), "size".into()],
        ..ScaleSubresourceFieldPaths::default()
    });
    world.settings.kind_registry.register(kind).expect("new names");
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
    let root = world.create("", "configmaps", object("default", "root"));
    let widget = world.create(GROUP, "widgets", owned_by(&world, "widget", ("v1", "ConfigMap"), &root));
    let leaf = world.create("", "configmaps", owned_by(&world, "leaf", ("example.com/v1", "Widget"), &widget));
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
    let namespace = world.create("", "namespaces", json!({"metadata": {"name": "x"}}));
    let widget = world.create(GROUP, "widgets", object("x", "widget"));
    world.settle();
    world.delete(&namespace);
    world.settle();
    assert!(world.state.get(&widget).is_none() && world.state.get(&namespace).is_none());
}

#[test]
fn a_quota_counts_custom_objects() {
    let mut world = cluster();
    let quota = world.create("", "resourcequotas", named("q", json!({"hard": {"count/widgets.example.com": "2"}})));
    world.settle();
    world.create(GROUP, "widgets", object("default", "widget"));
    world.settle();
    assert_eq!(world.object(&quota)["status"]["used"]["count/widgets.example.com"], "1");
}

#[test]
fn an_autoscaler_scales_a_custom_object_by_its_own_path() {
    let mut world = cluster();
    let widget = world.create(GROUP, "widgets", named("widget", json!({"size": 9})));
    let target = json!({"apiVersion": "example.com/v1", "kind": "Widget", "name": "widget"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 3});
    let key = world.create(AUTOSCALERS.0, AUTOSCALERS.1, named("widget", spec));
    let mut cx = world.cx();
    let intent = HpaController::default().reconcile(&world.state, &key, &HpaMetricSamples::default(), &mut cx);
    world.write(intent.expect("decoded").expect("a change"));
    assert_eq!(world.object(&widget)["spec"], json!({"size": 3}));
}
