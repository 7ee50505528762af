//! Tests the planning of init containers and sidecars.

use super::*;

/// Returns a spec with the init containers `a` and `b`, and the sidecar `side` between them.
fn inits() -> Value {
    json!({"initContainers": [{"name": "a"}, {"name": "side", "restartPolicy": "Always"}, {"name": "b"}]})
}

fn a(code: i32) -> RuntimeContainer {
    labelled(exited("a", 0, code), label::ROLE, "init")
}

fn b(code: i32) -> RuntimeContainer {
    labelled(exited("b", 0, code), label::ROLE, "init")
}

fn side(state: RuntimeContainerState) -> RuntimeContainer {
    labelled(container("side", 0, state), label::ROLE, "sidecar/1")
}

fn case(containers: Vec<RuntimeContainer>) -> TestCase {
    let case = TestCase::with_sandbox(containers).spec(inits()).image(ImagePullState::Ready);
    case.with_state(|memory| {
        memory.started.insert("side0".to_owned());
    })
}

#[test]
fn init_containers_run_in_order() {
    let running = |name: &str| labelled(container(name, 0, Running), label::ROLE, "init");
    TestCase::with_sandbox(vec![]).spec(inits()).check("pull a");
    case(vec![]).check("run a0/0");
    case(vec![running("a")]).check("");
    case(vec![a(0)]).check("run side0/0");
    // The sidecar's startup probe has not succeeded yet.
    case(vec![a(0), side(Running)]).with_state(|memory| memory.started.clear()).check("");
    case(vec![a(0), side(Running)]).check("run b0/0");
    case(vec![a(0), side(Running), running("b")]).check("");
    case(vec![a(0), side(Running), b(0)]).check("run web0/0");
    case(vec![a(0), side(Running), b(0), container("web", 0, Running)]).check("");
}

#[test]
fn failed_init_container_is_restarted_or_fails_the_pod() {
    case(vec![a(1)]).check("run a1/1");
    case(vec![labelled(a(1), label::BACK_OFF_STEP, "1")]).check("+5s");
    let never = |containers| {
        let mut spec = inits();
        spec["restartPolicy"] = json!("Never");
        case(containers).spec(spec)
    };
    never(vec![a(1)]).check("kill S0, finished");
    never(vec![a(0)]).check("run side0/0");
    let end = "end side0 (30s: Stopping container side), signal side0, +30s, finished";
    never(vec![a(0), side(Running), b(2)]).check(end);
    // A sidecar is restarted regardless of the pod's restart policy.
    never(vec![a(0), side(Exited)]).check("run side1/1");
}

#[test]
fn sidecars_are_restarted_while_the_pod_runs() {
    let web = || container("web", 0, Running);
    case(vec![a(0), side(Exited), b(0), web()]).check("run side1/1");
    // Later containers wait for a sidecar that exited before they started.
    case(vec![a(0), side(Exited)]).check("run side1/1");
    case(vec![a(0), side(Exited), b(0)]).check("run side1/1, run web0/0");
    let ill = case(vec![a(0), side(Running), b(0), web()]);
    let ill = ill.with_state(|memory| {
        memory.unhealthy.insert("side0".to_owned(), ContainerKillReason::Liveness);
    });
    ill.check("end side0 (30s: Init container side failed liveness probe), signal side0, +30s");
}

#[test]
fn sidecars_do_not_keep_a_pod_that_is_done() {
    let mut spec = inits();
    spec["restartPolicy"] = json!("OnFailure");
    let done = |side: RuntimeContainer| case(vec![a(0), side, b(0), exited("web", 0, 0)]).spec(spec.clone());
    done(side(Running)).check("end side0 (30s: Stopping container side), signal side0, +30s, finished");
    done(side(Exited)).check("kill S0, finished");
}

#[test]
fn pruned_init_containers_do_not_run_again() {
    // The runtime's stopped containers were pruned.
    case(vec![side(Running), container("web", 0, Running)]).check("");
    case(vec![side(Running)]).check("run b0/0");
    case(vec![container("web", 0, Running)]).check("run side0/0");
}

#[test]
fn new_sandbox_runs_the_init_containers_again() {
    let of_before = |container| labelled(container, label::SANDBOX_ID, "S9");
    let before =
        || vec![of_before(a(0)), of_before(side(Exited)), of_before(b(0)), of_before(container("web", 0, Exited))];
    case(before()).check("remove a0, remove side0, remove b0");
    let counted = |name: &str| (name.to_owned(), 0);
    let again = case(vec![of_before(container("web", 0, Exited))]);
    again
        .with_checkpoint(|checkpoint| checkpoint.attempts.extend(["a", "side", "b", "web"].map(counted)))
        .check("run a1/0");
}
