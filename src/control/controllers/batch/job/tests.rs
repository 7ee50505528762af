use serde_json::json;
use state::resource::{JOBS, PODS};

use super::*;
use crate::harness::{ControllerTestHarness, job_spec, named, pick};
use crate::object::json;

/// Longer than any back-off of a Job.
const LONG: Duration = Duration::from_secs(700);

fn started(spec: Value) -> (ControllerTestHarness, Key) {
    let mut world = ControllerTestHarness::with_nodes(2);
    let key = world.create(JOBS, named("j", job_spec(spec)));
    world.settle();
    (world, key)
}

fn index(pod: &Record) -> &str {
    pod.header.labels.get(COMPLETION_INDEX).unwrap_or("")
}

/// Repeatedly terminates pods with the exit code for their index, and returns how many were terminated.
fn run_pods(world: &mut ControllerTestHarness, code: impl Fn(&str) -> Option<i32>) -> usize {
    let mut terminated = 0;
    for _ in 0..10 {
        let ending = Vec::from_iter(world.pods().into_iter().filter_map(|(key, pod)| Some((key, code(index(&pod))?))));
        ending.iter().for_each(|(key, code)| world.exit(key, *code));
        world.settle();
        world.advance(LONG);

        terminated += ending.len();
        if ending.is_empty() && world.pods().is_empty() {
            break;
        }
    }
    terminated
}

#[test]
fn jobs_end_with_the_expected_reason() {
    type ExitCodeFn = fn(&str) -> Option<i32>;
    let on_7 = |action| json!({"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [7]}}]});
    let indexed = |mut spec: Value| {
        (spec["completionMode"], spec["completions"], spec["parallelism"]) = ("Indexed".into(), 3.into(), 3.into());
        spec
    };
    let [good, bad, one_bad]: [ExitCodeFn; 3] =
        [|_| Some(0), |_| Some(7), |index| Some(if index == "1" { 7 } else { 0 })];
    let cases: [(Value, ExitCodeFn, _, _); _] = [
        (json!({"completions": 5, "parallelism": 2}), good, 5, "CompletionsReached"),
        (json!({"parallelism": 3}), good, 3, "CompletionsReached"),
        (json!({}), bad, 7, "BackoffLimitExceeded"),
        (json!({"activeDeadlineSeconds": 60}), |_| None, 0, "DeadlineExceeded"),
        (json!({"podFailurePolicy": on_7("FailJob")}), bad, 1, "PodFailurePolicy"),
        (json!({"podFailurePolicy": on_7("Ignore"), "backoffLimit": 0}), bad, 10, ""),
        (indexed(json!({"backoffLimitPerIndex": 2})), one_bad, 5, "FailedIndexes"),
        (
            indexed(json!({"backoffLimitPerIndex": 2, "podFailurePolicy": on_7("FailIndex")})),
            one_bad,
            3,
            "FailedIndexes",
        ),
        (indexed(json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 0})), one_bad, 3, "MaxFailedIndexesExceeded"),
        (
            indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "2"}]}})),
            |index| (index == "2").then_some(0),
            1,
            "SuccessPolicy",
        ),
    ];
    for (spec, code, runs, reason) in cases {
        let (mut world, job) = started(spec.clone());
        assert_eq!(run_pods(&mut world, code), runs, "{spec}");
        let end = world.condition(&job, "Complete") + &world.condition(&job, "Failed");
        assert_eq!((end.trim_start_matches("True: "), world.pods().is_empty()), (reason, !reason.is_empty()), "{spec}");
        world.settle_and_verify();
    }
}

#[test]
fn a_job_backs_off_suspends_and_is_deleted_after_its_ttl() {
    let (mut world, job) = started(json!({"ttlSecondsAfterFinished": 60}));
    for wait in [10, 20] {
        world.exit(&world.pods()[0].0, 1);
        world.advance(Duration::from_secs(wait - 1));
        assert_eq!(world.pods().len(), 0);
        world.advance(Duration::from_secs(2));
    }
    for suspend in [true, false] {
        world.change(&job, "spec.suspend", suspend.into());
        assert_eq!((world.pods().is_empty(), json::count(&world.object(&job), "status.failed")), (suspend, 2));
    }
    run_pods(&mut world, |_| Some(0));
    assert!(world.state.get(&job).is_none() && world.list(PODS, "default").is_empty());
}

#[test]
fn the_pods_of_a_deleted_job_lose_their_finalizer() {
    let (mut world, job) = started(json!({"parallelism": 3}));
    world.delete(&job);
    world.settle_and_verify();
    assert_eq!(world.list(PODS, "default"), []);
}

proptest::proptest! {
    #![proptest_config(proptest::test_runner::Config::with_cases(12))]
    #[test]
    fn each_index_succeeds_once_and_each_pod_is_counted_whoever_dies(
        per_index: bool,
        steps in proptest::collection::vec(0..usize::MAX, 80)
    ) {
        let limit = if per_index { "backoffLimitPerIndex" } else { "backoffLimit" };
        let spec = json!({"completionMode": "Indexed", "completions": 8, "parallelism": 3, limit: 99});
        let (mut world, job) = started(spec);
        let mut done = BTreeSet::new();
        let mut failed = 0;
        for dice in steps {
            match (dice % 11, pick(world.pods(), dice / 11).filter(|(_, pod)| PodHeader::new(pod).is_ready())) {
                (0, Some((key, pod))) => {
                    assert!(done.insert(index(&pod).to_owned()));
                    world.exit(&key, 0);
                    world.delete(&key);
                }
                (how @ (1 | 2), Some((key, _))) => {
                    failed += 1;
                    if how == 1 { world.exit(&key, 1) } else { world.delete(&key) }
                }
                (3, _) => world.now += LONG,
                _ => world.random_step(dice / 11),
            }
            let mut seen = done.clone();
            assert!(world.pods().len() <= 3 && world.pods().iter().all(|(_, pod)| seen.insert(index(pod).to_owned())));
        }
        world.settle();
        assert_eq!(done.len() + run_pods(&mut world, |_| Some(0)), 8);
        let status = &world.object(&job)["status"];
        assert_eq!((json::text(status, "completedIndexes"), json::count(status, "failed")), ("0-7", failed));
        world.settle_and_verify();
    }
}
