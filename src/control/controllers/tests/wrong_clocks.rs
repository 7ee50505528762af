//! Tests that the controllers' timers recover from a wrong clock.

use std::time::Duration;

use jiff::SignedDuration;
use serde_json::{Value, json};
use state::resource::{CRON_JOBS, DEPLOYMENTS, JOBS};
use state::{Key, Resource};

use crate::harness::{ControllerTestHarness, deployment, job_spec, named, with};
use crate::object::json;

const MINUTE: Duration = Duration::from_secs(60);

/// Steps the clock, and reconciles every key as the leader then does.
fn step(world: &mut ControllerTestHarness, hours: i64) {
    world.now += SignedDuration::from_hours(hours);
    world.become_leader();
    world.settle();
}

fn running(resource: Resource<'_>, spec: Value) -> (ControllerTestHarness, Key) {
    let mut world = ControllerTestHarness::with_nodes(1);
    let key = world.create(resource, named("web", spec));
    world.settle();
    (world, key)
}

#[test]
fn a_cron_job_from_the_future_keeps_its_schedule() {
    for schedule in ["*/10 * * * *", "@every 10m"] {
        for earlier_runs in [0, 1] {
            let spec = json!({"schedule": schedule, "jobTemplate": {"spec": job_spec(json!({}))}});
            let (mut world, _) = running(CRON_JOBS, spec);
            let runs = |world: &ControllerTestHarness| world.list(JOBS, "default").len() as u32;
            world.advance(MINUTE * 10 * earlier_runs);

            step(&mut world, -24);
            assert_eq!(runs(&world), earlier_runs, "{schedule}");
            world.advance(MINUTE * 20);
            assert_eq!(runs(&world), earlier_runs + 2, "{schedule}");
        }
    }
}

#[test]
fn a_pod_that_became_ready_in_the_future_is_available() {
    for (resource, field) in
        [("replicasets", "availableReplicas"), ("statefulsets", "availableReplicas"), ("daemonsets", "numberAvailable")]
    {
        let mut spec = with(deployment("web", 1)["spec"].take(), "minReadySeconds", 60.into());
        json::remove(&mut spec, "replicas");
        let (mut world, key) = running(Resource::new("apps", resource), spec);
        assert_eq!(json::count(&world.object(&key)["status"], field), 0, "{resource}");

        step(&mut world, -24);
        assert_eq!(json::count(&world.object(&key)["status"], field), 1, "{resource}");
    }
}

#[test]
fn a_failure_in_the_future_does_not_hold_a_job_back() {
    let (mut world, _) = running(JOBS, job_spec(json!({})));
    world.exit(&world.pods()[0].0, 1);
    world.settle();
    assert!(world.pods().is_empty());

    step(&mut world, -24);
    assert_eq!(world.pods().len(), 1);
}

/// Checks that a deadline of two minutes is neither early nor late, after a clock that was ahead or briefly behind.
fn check_deadline(
    start: impl Fn() -> (ControllerTestHarness, Key),
    has_passed: impl Fn(&ControllerTestHarness, &Key) -> bool,
) {
    for steps in [vec![-24], vec![-24, 24]] {
        let (mut world, key) = start();
        for hours in &steps {
            step(&mut world, *hours);
        }

        world.advance(MINUTE);
        assert!(!has_passed(&world, &key), "{steps:?}");
        world.advance(MINUTE * 2);
        assert!(has_passed(&world, &key), "{steps:?}");
    }
}

#[test]
fn the_deadline_of_a_job_restarts() {
    let start = || running(JOBS, job_spec(json!({"activeDeadlineSeconds": 120})));
    check_deadline(start, |world, job| world.condition(job, "FailureTarget") == "True: DeadlineExceeded");
}

#[test]
fn the_ttl_of_a_job_restarts() {
    let start = || {
        let (mut world, job) = running(JOBS, job_spec(json!({"ttlSecondsAfterFinished": 120})));
        world.exit(&world.pods()[0].0, 0);
        world.settle();
        (world, job)
    };
    check_deadline(start, |world, job| world.state.get(job).is_none());
}

#[test]
fn the_progress_deadline_restarts() {
    let spec = with(deployment("web", 1)["spec"].take(), "progressDeadlineSeconds", 120.into());
    let spec = with(spec, "template.spec.nodeSelector", json!({"absent": "label"}));
    let start = || running(DEPLOYMENTS, spec.clone());
    check_deadline(start, |world, web| world.condition(web, "Progressing") == "False: ProgressDeadlineExceeded");
}

#[test]
fn events_from_the_future_expire_with_later_ones() {
    let (mut world, web) = running(DEPLOYMENTS, deployment("web", 1)["spec"].take());
    step(&mut world, -24);
    assert!(world.has_event("web", "ScalingReplicaSet"));

    world.change(&web, "spec.replicas", 2.into());
    world.settle();
    world.advance(MINUTE * 65);
    assert!(!world.has_event("web", "ScalingReplicaSet"));
}
