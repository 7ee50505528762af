//! Tests that the controllers and the scheduler neither change an unreadable object nor harm others because of it.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use state::resource::{CONFIG_MAPS, CRDS, DEPLOYMENTS, DISRUPTION_BUDGETS, NAMESPACES, NODES, PODS, SERVICES};
use state::{Command, Key, PutObjectOp, Record, Resource, StoreTransactionOp};

use super::{ControllerTestHarness, deployment, named, node, pod};
use crate::object::{quarantine, record, write};

/// Returns a cluster with an application. Its UIDs are unique to `id`, because all tests share the quarantine.
fn cluster(id: u64) -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    world.seed = (id + 1) << 32;
    for name in ["a", "b"] {
        world.create(NODES, node(name));
    }
    world.create(DEPLOYMENTS, deployment("web", 4));
    let selector = json!({"app": "web"});
    world.create(SERVICES, named("web", json!({"selector": selector, "ports": [{"port": 80}]})));
    let budget = json!({"selector": {"matchLabels": selector}, "minAvailable": 1});
    world.create(DISRUPTION_BUDGETS, named("web", budget));
    world.settle();
    world
}

fn restart_with_quarantine(world: &mut ControllerTestHarness, key: &Key) {
    let suspect = quarantine::suspect_at(&world.state, key);
    objects::quarantine::load(&String::from_utf8_lossy(suspect.line()).repeat(2));
    assert_eq!(Vec::from_iter(&quarantine::list(&world.state)), [key]);
    world.services.kind_registry = Arc::default();
    world.become_leader();
}

/// Cuts the last byte off a stored body, and returns the damaged record.
fn damage(world: &mut ControllerTestHarness, key: &Key) -> Arc<Record> {
    let Record { header, mut body, split, managed_fields, .. } = Record::clone(world.state.get(key).expect("stored"));
    body.truncate(body.len() - 1);
    let put = PutObjectOp { key: key.clone(), header, body, split, managed_fields };
    let outcome = world.apply(&Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() });
    assert_eq!(outcome.rejection, None);
    world.state.get(key).expect("stored").clone()
}

#[test]
fn parsing_a_damaged_or_quarantined_record_is_an_error() {
    let mut world = cluster(2);
    let key = world.create(CONFIG_MAPS, json!({"metadata": {"namespace": "default", "name": "map"}}));

    let damaged = damage(&mut world, &key);
    let error = record::parse(&damaged).expect_err("damaged");
    assert!(error.reason.starts_with("map is damaged"), "{error}");

    restart_with_quarantine(&mut world, &key);
    let error = record::parse(&damaged).expect_err("quarantined");
    assert!(error.reason.starts_with("map is quarantined"), "{error}");
}

#[test]
fn an_unreadable_namespace_is_not_removed_before_its_content() {
    let mut world = cluster(3);
    let key = world.create(NAMESPACES, json!({"metadata": {"name": "shop"}}));
    let damaged = damage(&mut world, &key);

    let deletion = write::delete(&key, &damaged, &world.cx()).expect("an intent");

    let error = world.admit(deletion).expect_err("rejected").to_string();
    assert!(error.contains("shop is damaged"), "{error}");
}

#[test]
fn damaged_pods_delay_neither_scheduling_nor_failover() {
    let mut world = cluster(4);
    let running = world.create(PODS, pod("running", json!({"nodeName": "a"})));
    world.settle();
    let pending = world.create(PODS, pod("pending", json!({})));
    let damaged = [&running, &pending].map(|key| (key, damage(&mut world, key)));

    world.silence("a", true);
    world.advance(Duration::from_secs(600));

    assert_eq!(world.state.on_node("b").count(), 4);
    for (key, record) in damaged {
        assert_eq!(world.state.get(key), Some(&record), "{key}");
    }
}

#[test]
fn no_quarantined_object_changes_a_running_pod() {
    let resources = [
        "nodes",
        "deployments",
        "replicasets",
        "pods",
        "services",
        "endpoints",
        "endpointslices",
        "poddisruptionbudgets",
    ];
    for (id, resource) in (100..).zip(resources) {
        let mut world = cluster(id);
        let before = world.state.clone();
        // The objects that a cluster starts with have the same UIDs in all tests, and must not be quarantined.
        let is_own = |key: &Key| key.name == "a" || key.name.starts_with("web");
        let (key, record) = before.iter().find(|(key, _)| key.resource == resource && is_own(key)).expect("an object");
        let pods = world.pods();

        restart_with_quarantine(&mut world, key);
        world.advance(Duration::from_secs(600));

        assert_eq!(world.state.get(key), Some(record), "{key}");
        assert_eq!(world.pods(), pods, "{key}");
    }
}

#[test]
fn a_quarantined_pod_does_not_delay_the_failover_of_its_node() {
    let mut world = cluster(0);
    let running = world.create(PODS, pod("running", json!({"nodeName": "a"})));
    world.settle();
    restart_with_quarantine(&mut world, &running);
    assert_eq!(world.state.on_node("a").count(), 3);

    world.silence("a", true);
    world.advance(Duration::from_secs(600));

    assert_eq!(world.state.on_node("b").count(), 4);
}

#[test]
fn a_deleted_namespace_leaves_no_object_of_a_quarantined_definition() {
    let mut world = cluster(1);
    let version =
        json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let names = json!({"plural": "widgets", "kind": "Widget"});
    let spec = json!({"group": "quarantine.io", "scope": "Namespaced", "names": names, "versions": [version]});
    let definition = world.create(CRDS, json!({"metadata": {"name": "widgets.quarantine.io"}, "spec": spec}));
    let namespace = world.create(NAMESPACES, json!({"metadata": {"name": "a"}}));
    world.settle();
    let widget =
        world.create(Resource::new("quarantine.io", "widgets"), json!({"metadata": {"namespace": "a", "name": "w"}}));

    restart_with_quarantine(&mut world, &definition);
    assert!(world.cx().kinds.by_resource("quarantine.io", "widgets").is_none());
    world.delete(&namespace);
    world.settle();

    assert_eq!([&namespace, &widget].map(|key| world.state.get(key)), [None, None]);
}
