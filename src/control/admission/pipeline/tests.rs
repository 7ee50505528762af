//! Tests of the write path for the control plane: webhooks, rejections, and objects that are stored but invalid.

use std::time::Duration;

use objects::meta;
use serde_json::json;
use state::Key;
use state::resource::{
    CONFIG_MAPS, DEPLOYMENTS, NODES, PODS, REPLICA_SETS, SERVICE_ACCOUNTS, SERVICES, VALIDATING_WEBHOOKS,
};

use super::*;
use crate::admission::WriteAdmissionError;
use crate::harness::{ControllerTestHarness, deployment, named, pod, with};
use crate::object::write;
use crate::scheduler::{Scheduler, SchedulingDecision};
use crate::test_webhooks::{self, PodWebhooks};
use crate::{ReconcilePlan, WriteBatch};

fn with_webhooks() -> ControllerTestHarness {
    let mut world = ControllerTestHarness::new();
    world.services.webhook_client = PodWebhooks { waits: false }.services().webhook_client;
    world.apply(&test_webhooks::configurations());
    world
}

#[test]
fn a_mutating_webhook_sees_the_pod_of_a_replica_set() {
    let mut world = with_webhooks();
    world.create(REPLICA_SETS, deployment("web", 1));
    world.settle();
    let pod = world.object(&world.pods()[0].0);
    assert_eq!(meta::annotation(&pod, "seen"), controller_user().name);
}

#[test]
fn webhooks_see_the_binding_of_the_scheduler() {
    let mut world = with_webhooks();
    world.create(NODES, crate::harness::node("node-1"));
    let key = world.create(PODS, pod("web", json!({})));
    world.schedule();
    let pod = world.object(&key);
    assert_eq!(meta::text(&pod, &["spec", "nodeName"]), "node-1");
    assert_eq!(meta::annotation(&pod, "seen"), "system:kube-scheduler");
}

#[test]
fn a_denied_pod_becomes_a_condition_and_an_event_and_is_retried() {
    let mut world = with_webhooks();
    let key = world.create(REPLICA_SETS, deployment("forbidden", 3));
    world.settle();
    world.assert_converged();
    assert_eq!(world.condition(&key, "ReplicaFailure"), "True: FailedCreate");
    let message = r#"Error creating: admission webhook "pods.example.com" denied the request: not this pod"#;
    assert_eq!(world.events_about("forbidden"), [("FailedCreate".to_owned(), message.to_owned())]);

    world.delete(&VALIDATING_WEBHOOKS.key("", "pods"));
    world.advance(Duration::from_secs(10));
    assert_eq!((world.pods().len(), world.condition(&key, "ReplicaFailure")), (3, String::new()));
}

#[test]
fn a_rejection_that_its_controller_ignores_is_reported_by_the_write_path() {
    let mut world = ControllerTestHarness::new();
    let key = world.create(CONFIG_MAPS, json!({"metadata": {"name": "owner", "namespace": "default"}}));
    let mut admit = |rejection| {
        let mut plan = ReconcilePlan::default();
        let mut cx = crate::ReconcileContext { rejection, ..world.cx() };
        for name in ["first", "Not A Name", "skipped"] {
            plan.create(SERVICE_ACCOUNTS, json!({"metadata": {"name": name, "namespace": "default"}}), &mut cx);
        }
        poll_once(admit_plan(plan, "test", &key, &world.state, &mut cx, &world.services)).expect("no webhooks")
    };
    let first = admit(None);
    assert_eq!(first.commands.len(), 1);
    assert_eq!(first.rejection.as_ref().map(|rejection| rejection.key.name.as_str()), Some("Not A Name"));

    let second = admit(first.rejection);
    assert_eq!((second.commands.len(), second.requeue_after), (2, Some(Duration::from_secs(10))));
    second.commands.iter().for_each(|command| assert_eq!(world.apply(command).rejection, None));
    assert!(world.has_event("owner", "FailedCreate"));
}

#[test]
fn a_stored_invalid_object_can_be_scaled_reported_on_and_deleted() {
    let mut world = ControllerTestHarness::new();
    let mut invalid = with(deployment("old", 1), "spec.minReadySeconds", (-1).into());
    invalid["metadata"]["finalizers"] = json!(["example.com/first", "not a finalizer"]);
    let key = world.create(DEPLOYMENTS, invalid);
    let cx = world.cx();
    let current = world.state.get(&key).expect("stored").clone();
    let stored = world.object(&key);
    let set = |path, value: i32| with(stored.clone(), path, value.into());
    let admit = |intent: Option<WriteBatch>| world.admit(intent.expect("a change"));
    for intent in [
        write::update_spec(&key, &current, &mut set("spec.replicas", 2), &cx),
        write::update_status(&key, &current, &set("status.replicas", 1), &cx),
        write::remove_finalizer(&key, &current, "example.com/first", &cx),
        write::delete(&key, &current, &cx),
    ] {
        assert_eq!(admit(intent).err(), None);
    }
    let new_error = admit(write::update_spec(&key, &current, &mut set("spec.replicas", -1), &cx));
    assert!(matches!(new_error, Err(WriteAdmissionError::Invalid(errors)) if errors[0].field == "spec.replicas"));
}

#[test]
fn a_node_with_full_annotations_is_still_marked_unreachable() {
    let mut world = ControllerTestHarness::new();
    let mut full = crate::harness::node("full");
    full["metadata"]["annotations"] = json!({"a": "x".repeat(256 * 1024 - 1)});
    let key = world.create(NODES, full);
    world.observe("full", 600_000, Some(false));
    assert!(crate::object::header::NodeHeader::new(world.state.get(&key).expect("stored")).is_unknown());
}

#[test]
fn a_loop_without_a_queue_gets_an_event_about_the_rejected_object() {
    let mut world = with_webhooks();
    let key = world.create(PODS, pod("forbidden-later", json!({})));
    let mut cx = world.cx();
    let intent = write::remove(&key, world.state.get(&key).expect("stored"));
    let admitted =
        poll_once(admit_all(vec![intent], "test", &world.state, &mut cx, &world.services)).expect("no waiting");
    assert_eq!(admitted.rejections.len(), 1);
    admitted.commands.iter().for_each(|command| drop(world.apply(command)));
    assert!(world.has_event("forbidden-later", "FailedDelete") && world.state.get(&key).is_some());
}

#[test]
fn nothing_waits_unless_a_webhook_matches() {
    let mut world = with_webhooks();
    world.services.webhook_client = PodWebhooks { waits: true }.services().webhook_client;
    let mut cx = world.cx();
    let service = write::create(SERVICES, named("web", json!({"ports": [{"port": 80}]})), &mut cx);
    assert_eq!(world.write(service).rejection, None);
    assert!(world.state.get(&SERVICES.key("default", "web")).is_some());
    let pod = write::create(PODS, pod("web", json!({})), &mut cx);
    assert_eq!(world.admit(pod), Err(WriteAdmissionError::WebhookPending));
}

#[test]
fn a_pod_whose_binding_waits_keeps_its_capacity_until_it_is_released() {
    let mut world = ControllerTestHarness::new();
    world.create(NODES, crate::harness::node("node-1"));
    let container = json!({"name": "c", "image": "i", "resources": {"requests": {"cpu": "3"}}});
    let [waiting, other] = ["a", "b"].map(|name| world.create(PODS, named(name, json!({"containers": [container]}))));
    let mut scheduler = Scheduler::default();
    let mut cx = world.cx();
    let mut bound = |held: &[(Key, Option<String>)]| {
        let outcomes = scheduler.schedule_except(&world.state, &held.iter().cloned().collect(), &mut cx).into_iter();
        Vec::from_iter(outcomes.filter(|one| matches!(one.decision, SchedulingDecision::Bind(_))).map(|one| one.pod))
    };
    assert!(bound(&[(waiting.clone(), Some("node-1".into()))]).is_empty());
    assert_eq!(bound(&[(waiting.clone(), None)]), std::slice::from_ref(&other));
    assert_eq!(bound(&[(other, None)]), [waiting]);
}
