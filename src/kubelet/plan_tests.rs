//! Tables for `plan`: what is there and what follows.

use super::*;
use serde_json::{Value, json};

#[path = "plan/ending_tests.rs"]
mod ending;
#[path = "plan/init_tests.rs"]
mod init;

const NOW: i64 = 1_000_000;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

/// A pod whose containers, unless told otherwise, are one named `web`.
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

/// `S` is the sandbox, others are named by themselves; the id is name and attempt. One of the pod's main containers.
fn container(name: &str, attempt: u32, state: State) -> Container {
    let label_name = if name == "S" { label::SANDBOX } else { name };
    let spec = core::Container { name: name.to_owned(), image: Some("i:1".to_owned()), ..core::Container::default() };
    let labels = [
        (label::CONTAINER, label_name.to_owned()),
        (label::ATTEMPT, attempt.to_string()),
        (label::STEP, attempt.to_string()),
        (label::SPEC_HASH, spec_hash(&spec)),
        (label::SANDBOX_ID, "S0".to_owned()),
    ];
    Container {
        id: format!("{name}{attempt}"),
        name: String::new(),
        labels: labels.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        state,
        exit_code: 1,
        oom_killed: false,
        error: String::new(),
        created: at(NOW - 100),
        started: Some(at(NOW - 50)),
        finished: (state == State::Exited).then(|| at(NOW - 5)),
        image: "i:1".to_owned(),
        image_id: String::new(),
        stop_signal: String::new(),
    }
}

fn labelled(mut container: Container, name: &str, value: &str) -> Container {
    container.labels.insert(name.to_owned(), value.to_owned());
    container
}

fn ended(name: &str, attempt: u32, code: i32) -> Container {
    Container { exit_code: code, ..container(name, attempt, State::Exited) }
}

struct Case {
    pod: core::Pod,
    order: Order,
    containers: Vec<Container>,
    memory: Memory,
}

impl Case {
    fn new(containers: Vec<Container>) -> Case {
        Case { pod: pod(json!({})), order: Order::Run, containers, memory: Memory::default() }
    }
    /// A sandbox that runs, and these.
    fn up(containers: Vec<Container>) -> Case {
        Case::new([vec![container("S", 0, Running)], containers].concat())
    }
    fn spec(mut self, spec: Value) -> Case {
        self.pod = pod(spec);
        self
    }
    fn policy(self, policy: &str) -> Case {
        self.spec(json!({"restartPolicy": policy}))
    }
    fn stopping(mut self, grace_seconds: i64, since: i64) -> Case {
        let since = at(since);
        self.order = Order::Stop { grace_seconds, since };
        self
    }
    fn image(mut self, state: ImageState) -> Case {
        for wanted in roles::inits(&self.pod).iter().chain(roles::mains(&self.pod)) {
            self.memory.images.insert(wanted.name.clone(), state.clone());
        }
        self
    }
    fn memory(mut self, change: impl FnOnce(&mut Memory)) -> Case {
        change(&mut self.memory);
        self
    }
    fn check(self, expect: &str) {
        let plan = plan(&Given {
            pod: Some(&self.pod),
            order: self.order,
            containers: &self.containers,
            memory: &self.memory,
            begun: at(NOW - 100),
            now: at(NOW),
        });
        let mut words: Vec<String> = plan
            .actions
            .iter()
            .map(|action| match action {
                Action::Sandbox { attempt } => format!("sandbox{attempt}"),
                Action::Pull { container } => format!("pull {container}"),
                Action::Run { container, attempt, step } => format!("run {container}{attempt}/{step}"),
                Action::Resize { id } => format!("resize {id}"),
                Action::PostStart { id } => format!("post-start {id}"),
                Action::End { id, ending, message } => format!("end {id} ({}s: {message})", ending.grace_seconds),
                Action::PreStop { id, seconds } => format!("pre-stop {id} {seconds}s"),
                Action::Signal { id } => format!("signal {id}"),
                Action::Kill { id } => format!("kill {id}"),
                Action::Remove { id } => format!("remove {id}"),
                Action::Release => "release".to_owned(),
            })
            .collect();
        if let Some(again) = plan.again {
            words.push(format!("+{}s", again.duration_since(at(NOW)).as_secs()));
        }
        for (word, said) in [("finished", plan.finished), ("exceeded", plan.exceeded)] {
            words.extend(said.then(|| word.to_owned()));
        }
        assert_eq!(words.join(", "), expect);
    }
}

use State::{Created, Exited, Running};

#[test]
fn a_pod_comes_up() {
    Case::new(vec![]).check("sandbox0");
    Case::up(vec![]).check("pull web");
    Case::up(vec![]).image(ImageState::Pulling).check("");
    Case::up(vec![]).image(ImageState::Ready).check("run web0/0");
    Case::up(vec![container("web", 0, Created)]).check("remove web0");
    Case::up(vec![container("web", 0, Running)]).check("");
}

#[test]
fn failures_back_off() {
    let failed = |ago: i64, tries| ImageState::Failed {
        reason: "ErrImagePull",
        message: String::new(),
        at: at(NOW - ago),
        tries,
    };
    Case::up(vec![]).image(failed(1, 1)).check("+1s");
    Case::up(vec![]).image(failed(5, 1)).check("+5s");
    Case::up(vec![]).image(failed(10, 1)).check("pull web");
    Case::up(vec![]).image(failed(10, 2)).check("+10s");
    Case::up(vec![]).image(failed(299, 60)).check("+1s");
    let broken = |tries| {
        let failure = Failure { reason: "FailedMount", message: String::new(), at: at(NOW - 1), tries };
        Case::new(vec![]).memory(|memory| drop(memory.failures.insert(label::SANDBOX.to_owned(), failure)))
    };
    broken(3).check("+3s");
    broken(1).check("sandbox0");
}

#[test]
fn ended_containers_restart_by_policy_and_back_off() {
    let ended = |attempt, code| Case::up(vec![ended("web", attempt, code)]).image(ImageState::Ready);
    ended(0, 0).check("run web1/1");
    Case::up(vec![container("web", 0, Exited)]).check("pull web");
    ended(1, 1).check("+5s");
    ended(3, 1).check("+35s");
    ended(30, 1).check("+295s");
    ended(0, 1).policy("OnFailure").check("run web1/1");
    ended(0, 0).policy("OnFailure").check("kill S0, finished");
    ended(0, 1).policy("Never").check("kill S0, finished");
    let mut long = container("web", 5, Exited);
    long.started = Some(at(NOW - 700));
    Case::up(vec![long]).image(ImageState::Ready).check("run web6/1");
}

#[test]
fn a_container_has_a_restart_policy_of_its_own() {
    let own = |policy: &str, code: i32| {
        let rule = |operator: &str, values: &[i32]| json!({"action": "Restart", "exitCodes": {"operator": operator, "values": values}});
        let rules = [rule("In", &[42]), rule("NotIn", &[0, 1, 2])];
        let web = json!({"name": "web", "restartPolicy": policy, "restartPolicyRules": rules});
        let spec = json!({"restartPolicy": "Never", "containers": [web]});
        Case::up(vec![ended("web", 0, code)]).spec(spec).image(ImageState::Ready)
    };
    own("Never", 42).check("run web1/1");
    own("Never", 3).check("run web1/1");
    own("Never", 1).check("kill S0, finished");
    own("OnFailure", 2).check("run web1/1");
    own("OnFailure", 0).check("kill S0, finished");
    own("Always", 0).check("run web1/1");
}

#[test]
fn older_containers_are_removed_but_the_last() {
    let all = vec![container("web", 1, Exited), container("web", 2, Exited), container("web", 3, Running)];
    Case::up(all).check("remove web1");
}

#[test]
fn a_lost_sandbox_takes_its_containers_along() {
    let end = "end web0 (30s: Stopping container web), signal web0, +30s";
    Case::new(vec![container("S", 0, Exited), container("web", 0, Running)]).check(end);
    Case::new(vec![container("S", 0, Exited), container("web", 0, Exited)]).check("remove S0, sandbox1");
    Case::new(vec![container("web", 0, Running)]).check(end);
    Case::new(vec![container("S", 0, Created)]).check("remove S0, sandbox1");
}

#[test]
fn after_a_reboot_ordinary_pods_start_and_finished_ones_do_not() {
    let killed = || vec![container("S", 0, Exited), ended("web", 0, 255)];
    Case::new(killed()).check("remove S0, sandbox1");
    Case::new(killed()).policy("Never").check("finished");
    Case::new(vec![]).policy("Never").memory(|memory| memory.finished = true).check("finished");
}

#[test]
fn containers_without_an_order_are_left_alone() {
    let containers = [container("S", 0, Running), container("web", 0, Running)];
    let memory = &Memory::default();
    let given = Given { pod: None, order: Order::Run, containers: &containers, memory, begun: at(NOW), now: at(NOW) };
    assert_eq!(plan(&given), Plan::default());
}

#[test]
fn an_ephemeral_container_runs_once() {
    let spec = json!({"ephemeralContainers": [{"name": "debugger", "image": "i:1"}]});
    let planned = |more: &[Container]| {
        let up = Case::up([&[container("web", 0, Running)], more].concat()).spec(spec.clone());
        up.memory(|memory| drop(memory.images.insert("debugger".to_owned(), ImageState::Ready)))
    };
    Case::up(vec![container("web", 0, Running)]).spec(spec.clone()).check("pull debugger");
    planned(&[]).check("run debugger0/0");
    planned(&[container("debugger", 0, Created)]).check("remove debugger0");
    planned(&[container("debugger", 0, Running)]).check("");
    planned(&[container("debugger", 0, Exited)]).check("");
    // Also when somebody removed it.
    planned(&[])
        .memory(|memory| {
            memory.attempts.insert("debugger".to_owned(), 0);
        })
        .check("");
}

#[test]
fn a_pod_has_its_time() {
    let limited = |seconds: i64| json!({"activeDeadlineSeconds": seconds});
    let up = || Case::up(vec![container("web", 0, Running)]);
    up().spec(limited(130)).check("+30s");
    let end = "end web0 (30s: Stopping container web), signal web0, +30s, finished, exceeded";
    up().spec(limited(100)).check(end);
    // It has ended before.
    let done = json!({"activeDeadlineSeconds": 1, "restartPolicy": "Never"});
    Case::up(vec![ended("web", 0, 0)]).spec(done).check("kill S0, finished");
}

#[test]
fn a_replaced_container_that_was_started_from_outside_is_killed() {
    Case::up(vec![container("web", 0, Running), container("web", 1, Running)]).check("kill web0");
}

#[test]
fn a_container_that_the_kubelet_stopped_for_a_restart_has_not_completed() {
    let stopped = |memory: &mut Memory| {
        memory.endings.insert("web0".to_owned(), Ending::new(at(NOW - 6), 30));
    };
    let old_image = labelled(ended("web", 0, 0), label::SPEC_HASH, "old");
    Case::up(vec![old_image]).policy("Never").image(ImageState::Ready).memory(stopped).check("run web1/0");
    let case = Case::up(vec![ended("web", 0, 0)]).policy("OnFailure").image(ImageState::Ready);
    case.memory(stopped).check("run web1/1");
}
