//! Tests that the workload controllers keep template hashes stable, preserve the fields of newer versions, and report
//! damaged records.

use serde_json::{Value, json};
use state::Resource;
use state::resource::{CONTROLLER_REVISIONS, DEPLOYMENTS, REPLICA_SETS};

use super::{replicaset, template_hash, workload};
use crate::harness::{ControllerTestHarness, deployment, named};
use crate::object::json;

#[test]
fn template_hashes_never_change() {
    let template = json!({
        "metadata": { "labels": { "app": "web", "pod-template-hash": "old" }, "creationTimestamp": null },
        "spec": { "containers": [{ "name": "c", "image": "image:1", "resources": {} }], "future": {"enabled": false} },
    });
    assert_eq!(template_hash::hash(&template, None), "66cc9bbb95");
    assert_eq!(template_hash::hash(&template, Some(1)), "d9c5496dd");
}

/// Creates a workload, adds fields of a newer version to it, and returns it after it has rolled out again.
fn with_unknown_fields(world: &mut ControllerTestHarness, resource: &str) -> Value {
    let mut object = deployment("web", 1);
    if resource == "daemonsets" {
        objects::meta::remove(&mut object, &["spec", "replicas"]);
    }
    let key = world.create(Resource::new("apps", resource), named("web", object["spec"].take()));
    world.settle();
    let mut object = world.object(&key);
    object["spec"]["template"]["spec"]["containers"][0]["future"] = 1.into();
    object["status"]["future"] = 2.into();
    world.put(&object, &key);
    world.settle();
    world.object(&key)
}

#[test]
fn unknown_fields_survive_status_updates_and_reach_pods() {
    for resource in ["deployments", "statefulsets", "daemonsets"] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let object = with_unknown_fields(&mut world, resource);
        assert_eq!(object["status"]["future"], 2, "{resource}");
        let [(pod, _)] = &world.pods()[..] else { panic!("{resource} must have one pod") };
        assert_eq!(world.object(pod)["spec"]["containers"][0]["future"], 1, "{resource}");
        let mut template = workload::raw_template(&object).clone();
        let hash = template_hash::hash(&template, object["status"]["collisionCount"].as_i64().map(|_| 0));
        if resource == "deployments" {
            assert!(world.state.get(&REPLICA_SETS.key("default", format!("web-{hash}"))).is_some());
        } else {
            let revision = world.object(&CONTROLLER_REVISIONS.key("default", format!("web-{hash}")));
            template["$patch"] = "replace".into();
            assert_eq!(revision["data"], json!({ "spec": { "template": template } }), "{resource}");
        }
    }
}

#[test]
fn a_damaged_workload_is_reported_and_keeps_its_pods() {
    let mut world = ControllerTestHarness::with_nodes(1);
    world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    let (key, mut set) = world.list(REPLICA_SETS, "default").remove(0);
    set["spec"]["replicas"] = "one".into();
    world.put(&set, &key);
    let mut cx = world.cx();
    let plan = replicaset::CONTROLLER.reconcile_within_budget(&world.state, &key, &mut cx);
    assert!(plan.requeue_after.is_some());
    plan.writes.into_iter().for_each(|intent| drop(world.write(intent)));
    assert!(world.has_event(&key.name, "FailedReconcile"));
    assert_eq!(world.pods().len(), 1);
}

#[test]
fn a_rejection_before_naming_shows_the_prefix_of_the_pod_name() {
    for field in ["serviceAccountName", "priorityClassName", "runtimeClassName"] {
        let mut world = ControllerTestHarness::with_nodes(1);
        let mut object = deployment("web", 1);
        object["spec"]["template"]["spec"][field] = "missing".into();
        world.create(DEPLOYMENTS, object);
        world.settle();

        let (key, set) = world.list(REPLICA_SETS, "default").remove(0);
        let failure = json::condition(&set, replicaset::REPLICA_FAILURE).expect("the failure is reported");
        let start = format!("pods \"{}-\" is forbidden: ", key.name);
        assert!(json::text(failure, "message").starts_with(&start), "{field}: {failure}");
    }
}
