//! Tests the planning of lifecycle hooks, failed probes and the order of container termination.

use super::*;

fn running_web() -> Vec<RuntimeContainer> {
    vec![container("web", 0, Running)]
}

fn web_with_pre_stop() -> Vec<RuntimeContainer> {
    vec![labelled(container("web", 0, Running), label::PRE_STOP, "{}")]
}

/// Returns a function that records a termination which began `ago` seconds earlier.
fn since(ago: i64, grace_seconds: i64, change: impl FnOnce(&mut StopProgress)) -> impl FnOnce(&mut PodCheckpoint) {
    let mut ending = StopProgress::new(at(NOW - ago), grace_seconds);
    change(&mut ending);
    move |checkpoint| {
        checkpoint.terminations.insert("web0".to_owned(), ending);
    }
}

#[test]
fn deleted_pod_is_signalled_killed_and_released() {
    TestCase::with_sandbox(running_web())
        .stopping(30, NOW)
        .check("end web0 (30s: Stopping container web), signal web0, +30s");
    // Even with a grace period of 0, a container gets a minimum time to exit.
    TestCase::with_sandbox(running_web())
        .stopping(0, NOW)
        .check("end web0 (0s: Stopping container web), signal web0, +2s");
    let asked = |ago: i64| since(ago, 30, move |ending| ending.signalled = Some(at(NOW - ago)));
    TestCase::with_sandbox(running_web()).stopping(30, NOW - 10).with_checkpoint(asked(10)).check("+20s");
    TestCase::with_sandbox(running_web()).stopping(30, NOW - 30).with_checkpoint(asked(30)).check("kill web0");
    // A second deletion can shorten the grace period, but a kubelet restart does not extend it.
    TestCase::with_sandbox(running_web()).stopping(12, NOW - 10).with_checkpoint(asked(10)).check("+2s");
    TestCase::with_sandbox(running_web()).stopping(30, NOW).with_checkpoint(asked(10)).check("+20s");
    TestCase::new(vec![container("web", 0, Exited), container("S", 0, Running)])
        .stopping(30, NOW)
        .check("remove web0, remove S0, release");
    TestCase::new(vec![]).stopping(30, NOW).check("release");
}

#[test]
fn the_signal_waits_for_the_proxy_within_a_limit() {
    // The seconds since the deletion and since the pod was last routed, and its grace period.
    for (deleted, routed, grace_seconds, expected) in [
        (3, 0, 30, "+0s"),
        (3, 1, 30, "signal web0, +27s"),
        (5, 0, 30, "signal web0, +25s"),
        (2, 0, 8, "signal web0, +6s"),
    ] {
        let drain = DrainState::Draining { last_routed: Some(at(NOW - routed)) };
        TestCase::with_sandbox(running_web())
            .stopping(grace_seconds, NOW - deleted)
            .with_checkpoint(since(deleted, grace_seconds, |_| {}))
            .with_state(|memory| memory.drain = drain)
            .check(expected);
    }
}

#[test]
fn evicted_pod_stops_with_the_eviction_grace_period() {
    let evicted = || {
        TestCase::with_sandbox(running_web())
            .with_checkpoint(|checkpoint| checkpoint.finished = true)
            .with_state(|memory| memory.failed_by_node = Some((at(NOW), 1)))
    };
    evicted().check("end web0 (1s: Stopping container web), signal web0, +2s, finished");
    let signalled = since(2, 1, |ending| ending.signalled = Some(at(NOW - 2)));
    evicted().with_checkpoint(signalled).check("kill web0, finished");
}

#[test]
fn pre_stop_hook_counts_against_the_grace_period() {
    let stopping = |change: fn(&mut StopProgress)| {
        TestCase::with_sandbox(web_with_pre_stop()).stopping(30, NOW - 10).with_checkpoint(since(10, 30, change))
    };
    TestCase::with_sandbox(web_with_pre_stop())
        .stopping(30, NOW)
        .check("end web0 (30s: Stopping container web), pre-stop web0 30s, +30s");
    // A restarted kubelet runs the hook again.
    stopping(|_| {}).check("pre-stop web0 20s, +20s");
    stopping(|ending| ending.hook = LifecycleHookState::Running).check("+20s");
    stopping(|ending| ending.hook = LifecycleHookState::Ended).check("signal web0, +20s");
    let late = |change: fn(&mut StopProgress)| {
        TestCase::with_sandbox(web_with_pre_stop()).stopping(30, NOW - 30).with_checkpoint(since(30, 30, change))
    };
    late(|ending| ending.hook = LifecycleHookState::Running).check("signal web0, +2s");
    late(|ending| ending.signalled = Some(at(NOW - 1))).check("+1s");
    late(|ending| ending.signalled = Some(at(NOW - 2))).check("kill web0");
    TestCase::with_sandbox(web_with_pre_stop())
        .stopping(0, NOW)
        .check("end web0 (0s: Stopping container web), signal web0, +2s");
}

#[test]
fn sidecars_end_last_and_in_reverse() {
    let side = |place: usize| {
        let one = container(&format!("side{place}"), 0, Running);
        labelled(one, label::ROLE, &format!("sidecar/{place}"))
    };
    let known = |checkpoint: &mut PodCheckpoint| {
        for id in ["web0", "side00", "side10"] {
            checkpoint.terminations.insert(id.to_owned(), StopProgress::new(at(NOW), 30));
        }
    };
    let stopping = |containers| TestCase::with_sandbox(containers).stopping(30, NOW);
    let reported = |name: &str| format!("end {name}0 (30s: Stopping container {name})");
    let all =
        [reported("side0"), reported("side1"), reported("web"), "signal web0".to_owned(), "+30s".to_owned()].join(", ");
    stopping(vec![side(0), side(1), running_web().remove(0)]).check(&all);
    stopping(vec![side(0), side(1)]).with_checkpoint(known).check("signal side10, +30s");
    stopping(vec![side(0)]).with_checkpoint(known).check("signal side00, +30s");
    // After the grace period, containers no longer wait for each other.
    let late = TestCase::with_sandbox(vec![side(0), running_web().remove(0)]).stopping(0, NOW).with_checkpoint(known);
    late.check("signal side00, signal web0, +2s");
}

#[test]
fn unhealthy_and_changed_containers_stop_gracefully() {
    let ill = |reason| {
        TestCase::with_sandbox(running_web()).with_state(|memory| {
            memory.unhealthy.insert("web0".to_owned(), reason);
        })
    };
    ill(ContainerKillReason::Liveness)
        .check("end web0 (30s: Container web failed liveness probe, will be restarted), signal web0, +30s");
    ill(ContainerKillReason::Startup)
        .policy("Never")
        .check("end web0 (30s: Container web failed startup probe), signal web0, +30s");
    ill(ContainerKillReason::PostStart).check("end web0 (30s: FailedPostStartHook), signal web0, +30s");
    let probe = json!({"tcpSocket": {"port": 1}, "terminationGracePeriodSeconds": 7});
    let spec = json!({"containers": [{"name": "web", "livenessProbe": probe}]});
    let own = "end web0 (7s: Container web failed liveness probe, will be restarted), signal web0, +7s";
    ill(ContainerKillReason::Liveness).spec(spec).check(own);
    // The termination continues even if the probe result is lost.
    TestCase::with_sandbox(running_web())
        .with_checkpoint(since(5, 7, |ending| ending.signalled = Some(at(NOW - 5))))
        .check("+2s");
    TestCase::with_sandbox(running_web())
        .with_checkpoint(since(7, 7, |ending| ending.signalled = Some(at(NOW - 7))))
        .check("kill web0");
    let other = |state| labelled(container("web", 0, state), label::SPEC_HASH, "old");
    let changed = "end web0 (30s: Container web definition changed, will be restarted), signal web0, +30s";
    TestCase::with_sandbox(vec![other(Running)]).check(changed);
    TestCase::with_sandbox(vec![other(Exited)]).image(ImagePullState::Ready).check("run web1/0");
}

#[test]
fn post_start_hook_delays_later_containers() {
    let hook = json!({"postStart": {"sleep": {"seconds": 1}}});
    let spec = json!({"containers": [{"name": "web", "lifecycle": hook}, {"name": "app"}]});
    let web = |state| labelled(container("web", 0, state), label::POST_START, "{}");
    let case = |containers| TestCase::with_sandbox(containers).spec(spec.clone()).image(ImagePullState::Ready);
    let begun = |memory: &mut PodWorkerState| memory.post_starting.extend(["web0".to_owned()]);
    let ended = |checkpoint: &mut PodCheckpoint| checkpoint.post_started.extend(["web0".to_owned()]);
    case(vec![]).check("run web0/0");
    case(vec![web(Running)]).check("post-start web0");
    case(vec![web(Running)]).with_state(begun).check("");
    case(vec![web(Running)]).with_checkpoint(ended).check("run app0/0");
    // A container in back-off does not delay later ones.
    let crashed = labelled(web(Exited), label::BACK_OFF_STEP, "1");
    case(vec![crashed]).check("run app0/0, +5s");
}
