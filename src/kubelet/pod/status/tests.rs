//! Table tests for pod status generation.

use super::*;
use crate::plan::ImagePullState;
use crate::store::checkpoint::PodCheckpoint;
use serde_json::json;

const NOW: i64 = 1_000_000;

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("a time")
}

fn container(name: &str, attempt: u32, state: RuntimeContainerState, code: i32) -> RuntimeContainer {
    RuntimeContainer {
        id: format!("{name}{attempt}"),
        name: String::new(),
        labels: [
            (label::CONTAINER, name.to_owned()),
            (label::ATTEMPT, attempt.to_string()),
            (label::BACK_OFF_STEP, attempt.to_string()),
        ]
        .into_iter()
        .map(|(name, value)| (name.to_owned(), value))
        .collect(),
        state,
        exit_code: code,
        oom_killed: code == 137,
        error: String::new(),
        created: at(NOW - 60),
        started: Some(at(NOW - 50)),
        finished: (state == RuntimeContainerState::Exited).then(|| at(NOW - 5)),
        image: "i:1".to_owned(),
        image_id: "sha256:1".to_owned(),
        stop_signal: String::new(),
    }
}

fn sandbox() -> RuntimeContainer {
    container(label::SANDBOX, 0, RuntimeContainerState::Running, 0)
}

/// Asserts the pod's phase, readiness and container state, formatted as one line.
fn check(
    policy: &str,
    order: PodGoal,
    containers: &[RuntimeContainer],
    worker_state: &PodWorkerState,
    ready: &[&str],
    expect: &str,
) {
    let pod: core::Pod = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "default", "uid": "u", "generation": 4},
        "spec": {"restartPolicy": policy, "containers": [{"name": "web", "image": "i:1"}]},
        "status": {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}
    }))
    .expect("a pod");
    let ready: std::collections::BTreeSet<String> = ready.iter().map(|id| (*id).to_owned()).collect();
    let worker_state = PodWorkerState { ready: ready.clone(), started: ready, ..worker_state.clone() };
    let status = generate_pod_status(&PodStatusInputs {
        runtime: &crate::runtime::docker::PROFILE,
        pod: &pod,
        desired_state: order,
        containers,
        worker_state: &worker_state,
        progress: PodCheckpoint::default().progress(),
        messages: &BTreeMap::new(),
        digests: &BTreeMap::new(),
        previous: None,
        pod_ips: vec![[10, 1, 0, 2].into()],
        host_ips: vec![[192, 0, 2, 1].into()],
        now: at(NOW),
    });
    let conditions = status.conditions.unwrap_or_default();
    assert!(conditions.iter().any(|c| c.type_ == "DisruptionTarget"), "foreign conditions stay");
    let ready = conditions.iter().find(|c| c.type_ == "Ready").expect("a Ready condition");
    let can_start = conditions.iter().any(|c| c.type_ == "PodReadyToStartContainers" && c.status == "True");
    let has_ended = expect.starts_with("Succeeded") || expect.starts_with("Failed");
    assert_eq!(can_start, !containers.is_empty() && !has_ended, "{expect}");
    let web = &status.container_statuses.as_ref().expect("statuses")[0];
    let state = web.state.clone().unwrap_or_default();
    let text = match (state.waiting, state.running, state.terminated) {
        (Some(waiting), ..) => waiting.reason.unwrap_or_default(),
        (_, Some(_), _) => "running".to_owned(),
        (.., Some(end)) => format!("{} {}", end.reason.unwrap_or_default(), end.exit_code),
        _ => "nothing".to_owned(),
    };
    let last = web
        .last_state
        .as_ref()
        .and_then(|s| s.terminated.as_ref())
        .map_or(String::new(), |end| format!(" after {}", end.exit_code));
    let line = format!(
        "{} ready={} {text}{last} restarts={}",
        status.phase.unwrap_or_default(),
        ready.status,
        web.restart_count
    );
    assert_eq!(line, expect);
}

#[test]
fn status_follows_the_container_lifecycle() {
    let nothing = PodWorkerState::default();
    let run = PodGoal::Run;
    check("Always", run, &[], &nothing, &[], "Pending ready=False ContainerCreating restarts=0");
    check("Always", run, &[sandbox()], &nothing, &[], "Pending ready=False ContainerCreating restarts=0");
    let up = [sandbox(), container("web", 0, RuntimeContainerState::Running, 0)];
    check("Always", run, &up, &nothing, &[], "Running ready=False running restarts=0");
    check("Always", run, &up, &nothing, &["web0"], "Running ready=True running restarts=0");
    let again = [
        sandbox(),
        container("web", 0, RuntimeContainerState::Exited, 2),
        container("web", 1, RuntimeContainerState::Running, 0),
    ];
    check("Always", run, &again, &nothing, &["web1"], "Running ready=True running after 2 restarts=1");
    let ended = [sandbox(), container("web", 0, RuntimeContainerState::Exited, 0)];
    check("Never", run, &ended, &nothing, &[], "Succeeded ready=False Completed 0 restarts=0");
    let failed = [sandbox(), container("web", 0, RuntimeContainerState::Exited, 3)];
    check("Never", run, &failed, &nothing, &[], "Failed ready=False Error 3 restarts=0");
    let oom = [sandbox(), container("web", 0, RuntimeContainerState::Exited, 137)];
    check("Never", run, &oom, &nothing, &[], "Failed ready=False OOMKilled 137 restarts=0");
}

#[test]
fn waiting_containers_report_their_reason() {
    let crashing = [sandbox(), container("web", 2, RuntimeContainerState::Exited, 1)];
    check(
        "Always",
        PodGoal::Run,
        &crashing,
        &PodWorkerState::default(),
        &[],
        "Running ready=False CrashLoopBackOff after 1 restarts=2",
    );
    let failed = |ago| {
        let mut worker_state = PodWorkerState::default();
        let failed = ImagePullState::Failed {
            reason: "ErrImagePull",
            message: "denied".to_owned(),
            at: at(NOW - ago),
            tries: 1,
        };
        worker_state.images.insert("web".to_owned(), failed);
        worker_state
    };
    check("Always", PodGoal::Run, &[sandbox()], &failed(0), &[], "Pending ready=False ErrImagePull restarts=0");
    check("Always", PodGoal::Run, &[sandbox()], &failed(5), &[], "Pending ready=False ImagePullBackOff restarts=0");
}

#[test]
fn an_ephemeral_container_has_a_status_of_its_own_and_changes_no_other() {
    let pod: core::Pod = serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "default", "uid": "u"},
        "spec": {"restartPolicy": "Always", "containers": [{"name": "web", "image": "i:1"}],
            "ephemeralContainers": [{"name": "debugger", "image": "i:1"}]}
    }))
    .expect("a pod");
    let reported = |debugger: Option<RuntimeContainer>| {
        let containers: Vec<_> =
            [sandbox(), container("web", 0, RuntimeContainerState::Running, 0)].into_iter().chain(debugger).collect();
        let up = || ["web0".to_owned()].into();
        let worker_state = PodWorkerState { ready: up(), started: up(), ..PodWorkerState::default() };
        let status = generate_pod_status(&PodStatusInputs {
            runtime: &crate::runtime::docker::PROFILE,
            pod: &pod,
            desired_state: PodGoal::Run,
            containers: &containers,
            worker_state: &worker_state,
            progress: PodCheckpoint::default().progress(),
            messages: &BTreeMap::new(),
            digests: &BTreeMap::new(),
            previous: None,
            pod_ips: Vec::new(),
            host_ips: Vec::new(),
            now: at(NOW),
        });
        let ready = status.conditions.unwrap_or_default().into_iter().find(|c| c.type_ == "Ready").expect("Ready");
        assert_eq!((status.phase.as_deref(), ready.status.as_str()), (Some("Running"), "True"));
        let own = status.ephemeral_container_statuses.expect("statuses").remove(0);
        assert_eq!((own.ready, own.started, own.restart_count), (false, None, 0));
        own.state.expect("a state")
    };
    assert_eq!(reported(None).waiting.and_then(|w| w.reason).as_deref(), Some("ContainerCreating"));
    assert!(reported(Some(container("debugger", 0, RuntimeContainerState::Running, 0))).running.is_some());
    assert_eq!(
        reported(Some(container("debugger", 0, RuntimeContainerState::Exited, 3))).terminated.map(|end| end.exit_code),
        Some(3)
    );
}

/// Formats the pod's phase, its container states (`*` marks ready containers) and its condition messages.
fn summarize_status(
    spec: serde_json::Value,
    containers: Vec<RuntimeContainer>,
    change: impl FnOnce(&mut PodWorkerState, &mut PodCheckpoint),
) -> String {
    let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "u"}, "spec": spec,
        "status": {"conditions": [{"type": "example.com/up", "status": "False"}]}});
    let mut worker_state = PodWorkerState::default();
    let mut checkpoint = PodCheckpoint::default();
    change(&mut worker_state, &mut checkpoint);
    let status = generate_pod_status(&PodStatusInputs {
        runtime: &crate::runtime::docker::PROFILE,
        pod: &serde_json::from_value(pod).expect("a pod"),
        desired_state: PodGoal::Run,
        containers: &containers,
        worker_state: &worker_state,
        progress: checkpoint.progress(),
        messages: &BTreeMap::from([("web0".to_owned(), "last words".to_owned())]),
        digests: &BTreeMap::new(),
        previous: None,
        pod_ips: Vec::new(),
        host_ips: Vec::new(),
        now: at(NOW),
    });
    let mut words = vec![status.phase.unwrap_or_default()];
    words.extend(status.reason);
    for one in status.init_container_statuses.iter().chain(&status.container_statuses).flatten() {
        let state = one.state.clone().unwrap_or_default();
        let text = match (state.waiting, state.running, state.terminated) {
            (Some(waiting), ..) => waiting.reason.unwrap_or_default(),
            (_, Some(_), _) => "running".to_owned(),
            (.., end) => {
                let end = end.unwrap_or_default();
                [end.reason, end.message].into_iter().flatten().collect::<Vec<_>>().join(" ")
            }
        };
        words.push(format!("{}{}={text}", one.name, if one.ready { "*" } else { "" }));
    }
    for condition in status.conditions.unwrap_or_default().into_iter().filter(|c| c.type_ != "ContainersReady") {
        words.extend(condition.reason.map(|reason| format!("{reason}: {}", condition.message.unwrap_or_default())));
    }
    words.join(", ")
}

fn with_role(mut container: RuntimeContainer, role: &str) -> RuntimeContainer {
    container.labels.insert(label::ROLE.to_owned(), role.to_owned());
    container
}

#[test]
fn status_reflects_init_containers_and_sidecars() {
    let inits = json!([{"name": "a"}, {"name": "side", "restartPolicy": "Always"}]);
    let spec =
        |policy: &str| json!({"restartPolicy": policy, "initContainers": inits, "containers": [{"name": "web"}]});
    let a = |state, code| with_role(container("a", 0, state, code), "init");
    let side = || with_role(container("side", 0, RuntimeContainerState::Running, 0), "sidecar/1");
    let unready = "ContainersNotReady: containers with unready status: [side web]";
    let nothing = |_: &mut PodWorkerState, _: &mut PodCheckpoint| {};
    assert_eq!(
        summarize_status(spec("Always"), vec![sandbox(), a(RuntimeContainerState::Running, 0)], nothing),
        format!(
            "Pending, a=running, side=PodInitializing, web=PodInitializing, ContainersNotInitialized: containers with incomplete status: [a side], {unready}"
        )
    );
    let prepared = "Pending, a*=Completed, side*=running, web=PodInitializing, ContainersNotReady: containers with unready status: [web]";
    let up = |worker_state: &mut PodWorkerState, _: &mut PodCheckpoint| {
        worker_state.started.insert("side0".to_owned());
        worker_state.ready.insert("side0".to_owned());
    };
    assert_eq!(
        summarize_status(spec("Always"), vec![sandbox(), a(RuntimeContainerState::Exited, 0), side()], up),
        prepared
    );
    let failed = a(RuntimeContainerState::Exited, 1);
    let crashing = with_role(container("a", 1, RuntimeContainerState::Exited, 1), "init");
    assert!(
        summarize_status(spec("Always"), vec![sandbox(), crashing], nothing)
            .starts_with("Pending, a=CrashLoopBackOff, ")
    );
    assert!(
        summarize_status(spec("Never"), vec![sandbox(), failed], nothing)
            .starts_with("Failed, a=Error, side=PodInitializing, ")
    );
    // The pod stays Running while a sidecar terminates, and succeeds afterwards.
    let web = || container("web", 0, RuntimeContainerState::Exited, 0);
    let ending =
        summarize_status(spec("Never"), vec![sandbox(), a(RuntimeContainerState::Exited, 0), side(), web()], up);
    assert!(ending.starts_with("Running, a*=Completed, side*=running, web=Completed last words"), "{ending}");
    let ended = with_role(container("side", 0, RuntimeContainerState::Exited, 137), "sidecar/1");
    let done = summarize_status(
        spec("Never"),
        vec![sandbox(), a(RuntimeContainerState::Exited, 0), ended, web()],
        |_, checkpoint| checkpoint.finished = true,
    );
    assert!(
        done.starts_with("Succeeded, a*=Completed, side=OOMKilled, web=Completed last words, PodCompleted"),
        "{done}"
    );
}

#[test]
fn status_reflects_hooks_readiness_gates_and_deadlines() {
    let web = || container("web", 0, RuntimeContainerState::Running, 0);
    let up = |worker_state: &mut PodWorkerState, _: &mut PodCheckpoint| {
        worker_state.started.insert("web0".to_owned());
        worker_state.ready.insert("web0".to_owned());
    };
    let plain = json!({"containers": [{"name": "web"}]});
    let mut hooked = web();
    hooked.labels.insert(label::POST_START.to_owned(), "{}".to_owned());
    let creating = "Pending, web=ContainerCreating, ContainersNotReady: containers with unready status: [web]";
    assert_eq!(summarize_status(plain.clone(), vec![sandbox(), hooked], up), creating);
    let gates = json!([{"conditionType": "example.com/up"}, {"conditionType": "other"}]);
    let gated =
        summarize_status(json!({"readinessGates": gates, "containers": [{"name": "web"}]}), vec![sandbox(), web()], up);
    assert_eq!(
        gated,
        "Running, web*=running, ReadinessGatesNotReady: the status of pod readiness gate \"example.com/up\" is not \"True\", but False, corresponding condition of pod readiness gate \"other\" does not exist."
    );
    let exceeded = |worker_state: &mut PodWorkerState, checkpoint: &mut PodCheckpoint| {
        up(worker_state, checkpoint);
        checkpoint.finished = true;
        checkpoint.deadline_exceeded = true;
    };
    assert_eq!(summarize_status(plain.clone(), vec![sandbox(), web()], exceeded), "Running, web*=running");
    let ended =
        summarize_status(plain, vec![sandbox(), container("web", 0, RuntimeContainerState::Exited, 0)], exceeded);
    assert_eq!(ended, "Failed, DeadlineExceeded, web=Completed last words, PodFailed: ");
}

#[test]
fn terminated_state_is_kept_after_containers_are_removed() {
    let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "u"}, "spec": {"containers": [{"name": "web"}]}});
    let ended = json!({"terminated": {"exitCode": 3}});
    for (state, last_state) in [(ended.clone(), json!({})), (json!({"waiting": {"reason": "CrashLoopBackOff"}}), ended)]
    {
        let web = json!({"name": "web", "image": "i:1", "imageID": "i", "ready": false, "restartCount": 2,
            "containerID": "docker://1", "state": state, "lastState": last_state});
        let previous = json!({"phase": "Failed", "containerStatuses": [web]});
        let previous: core::PodStatus = serde_json::from_value(previous).expect("a status");
        let status = generate_pod_status(&PodStatusInputs {
            runtime: &crate::runtime::docker::PROFILE,
            pod: &serde_json::from_value(pod.clone()).expect("a pod"),
            desired_state: PodGoal::Run,
            containers: &[],
            worker_state: &PodWorkerState::default(),
            progress: PodCheckpoint { finished: true, ..PodCheckpoint::default() }.progress(),
            messages: &BTreeMap::new(),
            digests: &BTreeMap::new(),
            previous: Some(&previous),
            pod_ips: Vec::new(),
            host_ips: Vec::new(),
            now: at(NOW),
        });
        let web = status.container_statuses.expect("statuses").remove(0);
        let code = web.state.and_then(|state| state.terminated).map(|end| end.exit_code);
        assert_eq!((code, web.restart_count), (Some(3), 2));
    }
}

#[test]
fn a_container_reports_its_mounts_before_it_starts() {
    let mounts = json!([
        {"name": "v", "mountPath": "/a", "readOnly": false, "subPath": "a"},
        {"name": "v", "mountPath": "/b", "readOnly": true},
        {"name": "v", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "IfPossible"},
    ]);
    let pod = json!({"metadata": {}, "spec": {"containers": [{"name": "web", "volumeMounts": mounts}]}});
    let status = generate_pod_status(&PodStatusInputs {
        runtime: &crate::runtime::docker::PROFILE,
        pod: &serde_json::from_value(pod).expect("a pod"),
        desired_state: PodGoal::Run,
        containers: &[],
        worker_state: &PodWorkerState::default(),
        progress: PodCheckpoint::default().progress(),
        messages: &BTreeMap::new(),
        digests: &BTreeMap::new(),
        previous: None,
        pod_ips: Vec::new(),
        host_ips: Vec::new(),
        now: at(NOW),
    });
    let expected = json!([
        {"name": "v", "mountPath": "/a"},
        {"name": "v", "mountPath": "/b", "readOnly": true, "recursiveReadOnly": "Disabled"},
        {"name": "v", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "Enabled"},
    ]);
    assert_eq!(json!(status)["containerStatuses"][0]["volumeMounts"], expected);
}

#[test]
fn a_user_is_reported_unless_it_would_break_the_status() {
    for (uid, groups, expected) in [
        (5, vec![], json!({"linux": {"uid": 5, "gid": 7}})),
        (5, vec![7, 3, 7], json!({"linux": {"uid": 5, "gid": 7, "supplementalGroups": [3, 7]}})),
        (u32::MAX, vec![], json!(null)),
        (5, vec![u32::MAX], json!(null)),
        (5, Vec::from_iter(0..257), json!(null)),
    ] {
        let user = crate::runtime::ContainerUser { uid, gid: 7, groups };
        assert_eq!(json!(api_user(&user)), expected, "{user:?}");
    }
}

#[test]
fn durations_are_formatted_as_in_go() {
    for (seconds, text) in [(10, "10s"), (160, "2m40s"), (300, "5m0s")] {
        assert_eq!(containers::duration(seconds), text);
    }
}
