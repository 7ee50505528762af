//! Tests that the statuses and Events of workloads are those that Kubernetes' controllers leave.

use std::time::Duration;

use serde_json::{Value, json};
use state::resource::{CRON_JOBS, DEPLOYMENTS, JOBS, PODS, REPLICA_SETS, RESOURCE_QUOTAS};
use state::{Key, Resource};

use crate::harness::{ControllerTestHarness, deployment, job_spec, named, pod, with};
use crate::object::json;

/// Returns a cluster with one node and a settled workload `web` of one pod.
fn running(resource: &str) -> (ControllerTestHarness, Key) {
    let mut world = ControllerTestHarness::with_nodes(1);
    let mut spec = deployment("web", 1)["spec"].take();
    if resource == "daemonsets" {
        json::remove(&mut spec, "replicas");
    }
    let key = world.create(Resource::new("apps", resource), named("web", spec));
    world.settle();
    (world, key)
}

fn messages(world: &ControllerTestHarness, name: &str) -> Vec<String> {
    let mut all = Vec::from_iter(world.events_about(name).into_iter().map(|(_, message)| message));
    all.sort_unstable();
    all
}

#[test]
fn a_terminating_pod_counts_as_in_kubernetes() {
    for (resource, field, count) in [
        ("deployments", "terminatingReplicas", 1),
        ("replicasets", "terminatingReplicas", 1),
        ("statefulsets", "readyReplicas", 1),
        ("statefulsets", "currentReplicas", 0),
        ("daemonsets", "numberAvailable", 1),
    ] {
        let (mut world, key) = running(resource);
        world.dead_nodes.insert("node-1".into());
        world.delete(&world.pods()[0].0);
        world.settle();
        assert_eq!(json::count(&world.object(&key)["status"], field), count, "{resource} {field}");
    }
}

#[test]
fn a_stateful_set_reports_only_its_pods() {
    let (mut world, key) = running("statefulsets");
    world.change(&key, "spec.replicas", 0.into());
    let expected = ["create", "delete"].map(|verb| format!("{verb} Pod web-0 in StatefulSet web successful"));
    assert_eq!(messages(&world, "web"), expected);
}

#[test]
fn a_daemon_set_reports_a_failed_pod() {
    let (mut world, _) = running("daemonsets");
    world.exit(&world.pods()[0].0, 1);
    world.settle();
    world.advance(Duration::from_secs(5));
    assert!(world.has_event("web", "FailedDaemonPod"));
    world.settle_and_verify();
}

#[test]
fn a_failed_pod_is_replaced_after_the_clock_is_set_back() {
    for resource in ["daemonsets", "statefulsets"] {
        let (mut world, web) = running(resource);
        world.exit(&world.pods()[0].0, 1);
        world.settle();
        assert_eq!(world.pods().len(), 0, "{resource}: the replacement waits");

        world.now -= Duration::from_secs(3600);
        // This stands for the requeue, which a master times on the monotonic clock.
        world.change(&web, "metadata.labels.requeued", "true".into());
        world.settle();
        assert_eq!(world.pods().len(), 1, "{resource}");
    }
}

#[test]
fn a_deployment_adopts_a_replica_set_of_its_template_and_creates_no_other() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let set = with(named("old", deployment("web", 1)["spec"].take()), "metadata.labels.app", "web".into());
    world.create(REPLICA_SETS, set);
    world.create(DEPLOYMENTS, deployment("web", 2));
    world.settle_and_verify();
    assert_eq!((world.list(REPLICA_SETS, "default").len(), world.pods().len()), (1, 2));
}

#[test]
fn a_deployment_reports_a_rejected_replica_set() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let quota = world.create(RESOURCE_QUOTAS, named("q", json!({"hard": {"count/replicasets.apps": "0"}})));
    let web = world.create(DEPLOYMENTS, deployment("web", 1));
    world.settle();
    assert_eq!(world.condition(&web, "Progressing"), "False: ReplicaSetCreateError");
    world.remove(&quota);
    world.advance(Duration::from_secs(11));
    world.settle_and_verify();
}

#[test]
fn a_cron_job_reports_how_its_jobs_end() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let spec = with(json!({"schedule": "* * * * *"}), "jobTemplate.spec", job_spec(json!({})));
    world.create(CRON_JOBS, named("c", spec));
    world.settle();
    world.advance(Duration::from_secs(120));
    world.exit(&world.pods()[0].0, 0);
    world.delete(&JOBS.key("default", "c-29455386"));
    world.settle_and_verify();
    let expected = [
        "Active job went missing: c-29455386",
        "Created job c-29455385",
        "Created job c-29455386",
        "Saw completed job: c-29455385, condition: Complete",
    ];
    assert_eq!(messages(&world, "c"), expected);
}

#[test]
fn the_finalizer_of_a_pod_holds_when_its_node_is_deleted() {
    let mut world = ControllerTestHarness::with_nodes(1);
    let key = world.create(PODS, with(pod("p", json!({})), "metadata.finalizers", json!(["example.com/f"])));
    world.settle();
    world.remove(&Key::node("node-1"));
    world.settle_and_verify();
    assert_eq!(world.condition(&key, "DisruptionTarget"), "True: DeletionByPodGC");
    world.change(&key, "metadata.finalizers", Value::Null);
    assert!(world.state.get(&key).is_none());
}
