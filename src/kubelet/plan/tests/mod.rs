//! Table tests for pod planning: each case lists the observed containers and the expected actions.

use super::*;
use crate::store::checkpoint::PodCheckpoint;
use serde_json::{Value, json};

mod drain;
mod housekeeping;
mod init;
mod termination;

const NOW: i64 = 1_000_000;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

/// Builds a pod from a partial spec. By default it has one container named `web`.
fn pod(spec: Value) -> core::Pod {
    let mut whole = json!({"terminationGracePeriodSeconds": 30, "containers": [{"name": "web"}]});
    for (field, value) in spec.as_object().into_iter().flatten() {
        whole[field] = value.clone();
    }
    for list in ["containers", "initContainers"] {
        for container in whole[list].as_array_mut().into_iter().flatten() {
            container["image"] = json!("i:1");
        }
    }
    let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "u"}, "spec": whole});
    serde_json::from_value(pod).expect("a pod")
}

/// Builds a main container, or the sandbox if `name` is `S`. Its ID is the name followed by the attempt number.
fn container(name: &str, attempt: u32, state: RuntimeContainerState) -> RuntimeContainer {
    let label_name = if name == "S" { label::SANDBOX } else { name };
    let spec = core::Container { name: name.to_owned(), image: Some("i:1".to_owned()), ..core::Container::default() };
    let labels = [
        (label::CONTAINER, label_name.to_owned()),
        (label::ATTEMPT, attempt.to_string()),
        (label::BACK_OFF_STEP, attempt.to_string()),
        (label::SPEC_HASH, spec_hash(&spec)),
        (label::SANDBOX_ID, "S0".to_owned()),
    ];
    RuntimeContainer {
        id: format!("{name}{attempt}"),
        name: String::new(),
        labels: labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        state,
        exit_code: 1,
        oom_killed: false,
        error: String::new(),
        created: at(NOW - 100),
        started: Some(at(NOW - 50)),
        finished: (state == RuntimeContainerState::Exited).then(|| at(NOW - 5)),
        image: "i:1".to_owned(),
        image_id: String::new(),
        stop_signal: String::new(),
    }
}

fn labelled(mut container: RuntimeContainer, name: &str, value: &str) -> RuntimeContainer {
    container.labels.insert(name.to_owned(), value.to_owned());
    container
}

fn exited(name: &str, attempt: u32, code: i32) -> RuntimeContainer {
    RuntimeContainer { exit_code: code, ..container(name, attempt, RuntimeContainerState::Exited) }
}

struct TestCase {
    pod: core::Pod,
    desired_state: PodGoal,
    containers: Vec<RuntimeContainer>,
    worker_state: PodWorkerState,
    checkpoint: PodCheckpoint,
}

impl TestCase {
    fn new(containers: Vec<RuntimeContainer>) -> TestCase {
        TestCase {
            pod: pod(json!({})),
            desired_state: PodGoal::Run,
            containers,
            worker_state: PodWorkerState::default(),
            checkpoint: PodCheckpoint::default(),
        }
    }
    /// Creates a case with a running sandbox and these containers.
    fn with_sandbox(containers: Vec<RuntimeContainer>) -> TestCase {
        TestCase::new([vec![container("S", 0, Running)], containers].concat())
    }
    fn spec(mut self, spec: Value) -> TestCase {
        self.pod = pod(spec);
        self
    }
    fn policy(self, policy: &str) -> TestCase {
        self.spec(json!({"restartPolicy": policy}))
    }
    fn stopping(mut self, grace_seconds: i64, since: i64) -> TestCase {
        let since = at(since);
        self.desired_state = PodGoal::Stop { grace_seconds, since };
        self
    }
    fn image(mut self, state: ImagePullState) -> TestCase {
        for desired in roles::init_containers(&self.pod).iter().chain(roles::main_containers(&self.pod)) {
            self.worker_state.images.insert(desired.name.clone(), state.clone());
        }
        self
    }
    fn with_state(mut self, change: impl FnOnce(&mut PodWorkerState)) -> TestCase {
        change(&mut self.worker_state);
        self
    }
    fn with_checkpoint(mut self, change: impl FnOnce(&mut PodCheckpoint)) -> TestCase {
        change(&mut self.checkpoint);
        self
    }
    fn plan(&self) -> PodSyncPlan {
        compute_pod_actions(&PlanInputs {
            pod: Some(&self.pod),
            desired_state: self.desired_state,
            containers: &self.containers,
            worker_state: &self.worker_state,
            progress: self.checkpoint.progress(),
            start_time: at(NOW - 100),
            now: at(NOW),
        })
    }
    fn check(self, expect: &str) {
        let plan = self.plan();
        let mut words: Vec<String> = plan
            .actions
            .iter()
            .map(|action| match action {
                PodSyncAction::CreateSandbox { attempt } => format!("sandbox{attempt}"),
                PodSyncAction::Pull { container } => format!("pull {container}"),
                PodSyncAction::Run { container, attempt, step } => format!("run {container}{attempt}/{step}"),
                PodSyncAction::Resize { id } => format!("resize {id}"),
                PodSyncAction::PostStart { id } => format!("post-start {id}"),
                PodSyncAction::BeginTermination { id, termination: ending, message } => {
                    format!("end {id} ({}s: {message})", ending.grace_seconds)
                }
                PodSyncAction::PreStop { id, seconds } => format!("pre-stop {id} {seconds}s"),
                PodSyncAction::Signal { id } => format!("signal {id}"),
                PodSyncAction::Kill { id } => format!("kill {id}"),
                PodSyncAction::Remove { id } => format!("remove {id}"),
                PodSyncAction::Release => "release".to_owned(),
            })
            .collect();
        if let Some(again) = plan.requeue_at {
            words.push(format!("+{}s", again.duration_since(at(NOW)).as_secs()));
        }
        for (word, reported) in [("finished", plan.finished), ("exceeded", plan.deadline_exceeded)] {
            words.extend(reported.then(|| word.to_owned()));
        }
        assert_eq!(words.join(", "), expect);
    }
}

use RuntimeContainerState::{Created, Exited, Running};

#[test]
fn new_pod_gets_a_sandbox_an_image_and_a_container() {
    TestCase::new(vec![]).check("sandbox0");
    TestCase::with_sandbox(vec![]).check("pull web");
    TestCase::with_sandbox(vec![]).image(ImagePullState::Pulling).check("");
    TestCase::with_sandbox(vec![]).image(ImagePullState::Ready).check("run web0/0");
    TestCase::with_sandbox(vec![container("web", 0, Created)]).check("remove web0");
    TestCase::with_sandbox(vec![container("web", 0, Running)]).check("");
}

#[test]
fn failures_back_off() {
    let failed = |ago: i64, tries| ImagePullState::Failed {
        reason: "ErrImagePull",
        message: String::new(),
        at: at(NOW - ago),
        tries,
    };
    TestCase::with_sandbox(vec![]).image(failed(1, 1)).check("+1s");
    TestCase::with_sandbox(vec![]).image(failed(5, 1)).check("+5s");
    TestCase::with_sandbox(vec![]).image(failed(10, 1)).check("pull web");
    TestCase::with_sandbox(vec![]).image(failed(10, 2)).check("+10s");
    TestCase::with_sandbox(vec![]).image(failed(299, 60)).check("+1s");
    let broken = |tries| {
        let failure =
            PodSyncFailure { reason: "FailedMount", message: String::new(), at: at(NOW - 1), attempts: tries };
        TestCase::new(vec![]).with_state(|memory| drop(memory.failures.insert(label::SANDBOX.to_owned(), failure)))
    };
    broken(3).check("+3s");
    broken(1).check("sandbox0");
}

#[test]
fn exited_containers_restart_by_policy_and_back_off() {
    let ended = |attempt, code| TestCase::with_sandbox(vec![exited("web", attempt, code)]).image(ImagePullState::Ready);
    ended(0, 0).check("run web1/1");
    TestCase::with_sandbox(vec![container("web", 0, Exited)]).check("pull web");
    ended(1, 1).check("+5s");
    ended(3, 1).check("+35s");
    ended(30, 1).check("+295s");
    ended(0, 1).policy("OnFailure").check("run web1/1");
    ended(0, 0).policy("OnFailure").check("kill S0, finished");
    ended(0, 1).policy("Never").check("kill S0, finished");
    let mut long = container("web", 5, Exited);
    long.started = Some(at(NOW - 700));
    TestCase::with_sandbox(vec![long]).image(ImagePullState::Ready).check("run web6/1");
}

#[test]
fn container_restart_policy_overrides_the_pod_policy() {
    let own = |policy: &str, code: i32| {
        let rule = |operator: &str, values: &[i32]| json!({"action": "Restart", "exitCodes": {"operator": operator, "values": values}});
        let rules = [rule("In", &[42]), rule("NotIn", &[0, 1, 2])];
        let web = json!({"name": "web", "restartPolicy": policy, "restartPolicyRules": rules});
        let spec = json!({"restartPolicy": "Never", "containers": [web]});
        TestCase::with_sandbox(vec![exited("web", 0, code)]).spec(spec).image(ImagePullState::Ready)
    };
    own("Never", 42).check("run web1/1");
    own("Never", 3).check("run web1/1");
    own("Never", 1).check("kill S0, finished");
    own("OnFailure", 2).check("run web1/1");
    own("OnFailure", 0).check("kill S0, finished");
    own("Always", 0).check("run web1/1");
}

#[test]
fn only_the_current_and_previous_container_are_kept() {
    let all = vec![container("web", 1, Exited), container("web", 2, Exited), container("web", 3, Running)];
    TestCase::with_sandbox(all).check("remove web1");
}

#[test]
fn containers_are_stopped_when_the_sandbox_is_lost() {
    let end = "end web0 (30s: Stopping container web), signal web0, +30s";
    TestCase::new(vec![container("S", 0, Exited), container("web", 0, Running)]).check(end);
    TestCase::new(vec![container("S", 0, Exited), container("web", 0, Exited)]).check("remove S0, sandbox1");
    TestCase::new(vec![container("web", 0, Running)]).check(end);
    TestCase::new(vec![container("S", 0, Created)]).check("remove S0, sandbox1");
}

#[test]
fn after_a_reboot_ordinary_pods_start_and_finished_ones_do_not() {
    let killed = || vec![container("S", 0, Exited), exited("web", 0, 255)];
    TestCase::new(killed()).check("remove S0, sandbox1");
    TestCase::new(killed()).policy("Never").check("finished");
    TestCase::new(vec![]).policy("Never").with_checkpoint(|checkpoint| checkpoint.finished = true).check("finished");
}

#[test]
fn a_finished_pod_loses_a_container_that_has_not_started() {
    let containers = vec![exited("web", 0, 1), container("web", 1, Created)];
    let case = TestCase::with_sandbox(containers).with_checkpoint(|checkpoint| checkpoint.finished = true);
    case.check("kill S0, remove web1, finished");
}

#[test]
fn containers_without_a_pod_object_are_left_alone() {
    let containers = [container("S", 0, Running), container("web", 0, Running)];
    let memory = &PodWorkerState::default();
    let checkpoint = PodCheckpoint::default();
    let given = PlanInputs {
        pod: None,
        desired_state: PodGoal::Run,
        containers: &containers,
        worker_state: memory,
        progress: checkpoint.progress(),
        start_time: at(NOW),
        now: at(NOW),
    };
    assert_eq!(compute_pod_actions(&given), PodSyncPlan::default());
}

#[test]
fn an_ephemeral_container_runs_once() {
    let spec = json!({"ephemeralContainers": [{"name": "debugger", "image": "i:1"}]});
    let planned = |more: &[RuntimeContainer]| {
        let up = TestCase::with_sandbox([&[container("web", 0, Running)], more].concat()).spec(spec.clone());
        up.with_state(|memory| drop(memory.images.insert("debugger".to_owned(), ImagePullState::Ready)))
    };
    TestCase::with_sandbox(vec![container("web", 0, Running)]).spec(spec.clone()).check("pull debugger");
    planned(&[]).check("run debugger0/0");
    planned(&[container("debugger", 0, Created)]).check("remove debugger0");
    planned(&[container("debugger", 0, Running)]).check("");
    planned(&[container("debugger", 0, Exited)]).check("");
    // It is not restarted after another program removed it either.
    planned(&[])
        .with_checkpoint(|checkpoint| {
            checkpoint.attempts.insert("debugger".to_owned(), 0);
        })
        .check("");
}

#[test]
fn pod_is_terminated_at_its_active_deadline() {
    let limited = |seconds: i64| json!({"activeDeadlineSeconds": seconds});
    let up = || TestCase::with_sandbox(vec![container("web", 0, Running)]);
    up().spec(limited(130)).check("+30s");
    let end = "end web0 (30s: Stopping container web), signal web0, +30s, finished, exceeded";
    up().spec(limited(100)).check(end);
    // A pod that finished before its deadline has not exceeded it.
    let done = json!({"activeDeadlineSeconds": 1, "restartPolicy": "Never"});
    TestCase::with_sandbox(vec![exited("web", 0, 0)]).spec(done).check("kill S0, finished");
}

#[test]
fn a_replaced_container_that_was_started_from_outside_is_killed() {
    TestCase::with_sandbox(vec![container("web", 0, Running), container("web", 1, Running)]).check("kill web0");
}

#[test]
fn a_container_that_the_kubelet_stopped_for_a_restart_has_not_completed() {
    let stopped = |checkpoint: &mut PodCheckpoint| {
        checkpoint.terminations.insert("web0".to_owned(), StopProgress::new(at(NOW - 6), 30));
    };
    let old_image = labelled(exited("web", 0, 0), label::SPEC_HASH, "old");
    TestCase::with_sandbox(vec![old_image])
        .policy("Never")
        .image(ImagePullState::Ready)
        .with_checkpoint(stopped)
        .check("run web1/0");
    let case = TestCase::with_sandbox(vec![exited("web", 0, 0)]).policy("OnFailure").image(ImagePullState::Ready);
    case.with_checkpoint(stopped).check("run web1/1");
}

#[test]
fn an_orphan_gets_at_most_its_own_grace_period() {
    let stop = |grace_seconds| PodGoal::Stop { grace_seconds, since: at(NOW) };
    for (own, requested, expected) in [("10", 60, 10), ("90", 60, 60), ("", 60, 30), ("", 5, 5)] {
        let containers = [labelled(container("web", 0, Running), label::GRACE, own)];
        assert_eq!(stop(requested).for_orphan(&containers), stop(expected), "{own:?} of {requested}");
    }
    assert_eq!(PodGoal::Run.for_orphan(&[]), PodGoal::Run);
}

#[test]
fn a_terminal_phase_from_the_masters_finishes_a_pod_that_should_run() {
    let stop = PodGoal::Stop { grace_seconds: 30, since: at(NOW) };
    for (phase, goal, expected) in [
        ("Running", PodGoal::Run, false),
        ("Succeeded", PodGoal::Run, true),
        ("Failed", PodGoal::Run, true),
        ("Failed", stop, false),
    ] {
        let mut pod = pod(json!({}));
        pod.status.get_or_insert_default().phase = Some(phase.to_owned());
        assert_eq!(is_reported_finished(&pod, goal), expected, "{phase}, {goal:?}");
    }
}
