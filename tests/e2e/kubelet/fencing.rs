//! Tests the fencing of an at-most-once pod on machines that are partitioned, freeze, lose Docker and reboot.
//!
//! All machines share one kernel, so each instance of the pod locks the same file and reports if it is already locked.

use std::fs::File;
use std::time::{Duration, Instant};

use lab::{Docker, Fault, ProcessSignal, Role, Spec};
use serde_json::json;

use crate::fixtures::machine::{TestMachine, new_lab};
use crate::fixtures::pods::{IDLE, KubectlRunner, READY, deployment, pod};
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{eventually, eventually_promptly};

/// Records SIGTERM and ignores it, so that only SIGKILL releases the lock.
const HOLD: &str = r#"exec perl -e '$SIG{TERM} = sub { open T, ">/shared/terminated" };
    open F, ">>/shared/holders"; syswrite F, flock(F, 6) ? "$ENV{NODE}\n" : "TWICE\n"; sleep while 1'"#;

#[test]
fn a_fenced_pod_never_runs_twice_at_once() {
    let _tools = TestToolsImage::load();
    let shared = tempfile::tempdir().expect("a directory");
    let lab = new_lab();
    let master = TestMachine::new(&lab, "host", 10);
    master.init();
    let kubectl = KubectlRunner(master.kubeconfig());
    let docker = Some(Docker { live_restore: true, ..Docker::default() });
    let [a, b] = [("a", 2), ("b", 3)]
        .map(|(name, last)| TestMachine::with_spec(&lab, Spec { docker, ..Spec::new(name, last, Role::Node) }));
    for node in [&a, &b] {
        node.load(IMAGE);
        node.join(&master, Role::Node);
        kubectl.wait_for(&format!("node/{}", node.name()), READY, "True");
    }
    kubectl.run("cordon host b", &[]);
    let container = json!({"volumeMounts": [{"name": "shared", "mountPath": "/shared"}],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]});
    let mut once =
        pod("once", HOLD, container, json!({"volumes": [{"name": "shared", "hostPath": {"path": shared.path()}}]}));
    once["metadata"]["annotations"] = json!({"hactl.io/at-most-once": "true", "hactl.io/grant-seconds": "8"});
    let ordinary = pod("ordinary", IDLE, json!({}), json!({"nodeName": "a", "tolerations": [{"operator": "Exists"}]}));
    kubectl.create(&[deployment(&once, 1), ordinary]);
    let file = shared.path().join("holders");
    let runs_on = |node: &str| {
        eventually(&format!("it runs on {node}"), || {
            let holders = std::fs::read_to_string(&file).unwrap_or_default();
            assert!(!holders.contains("TWICE"), "{holders}");
            if holders.lines().last() == Some(node) { Ok(()) } else { Err(holders) }
        });
    };
    runs_on("a");
    kubectl.wait_for("pod/ordinary", READY, "True");
    kubectl.run("uncordon b", &[]);

    // A planned restart extends the lease, here beyond its 8 s, and the Node stays Ready.
    a.signal(ProcessSignal::Terminate).expect("signalled");
    assert!(a.wait_for_hactl_exit());
    let stopped = Instant::now();
    eventually_promptly("the lease would have expired", || {
        assert_eq!(kubectl.get("node/a", READY), "True");
        (stopped.elapsed() > Duration::from_secs(10)).then_some(()).ok_or("not yet")
    });
    assert_eq!(kubectl.get("node/a", "{.spec.taints[*].key}"), "hactl.io/restarting");
    a.run_again();
    kubectl.wait_for("node/a", "{.spec.taints[*].key}", "");
    let terminated = shared.path().join("terminated");
    assert_eq!((std::fs::read_to_string(&file).expect("the file").as_str(), terminated.exists()), ("a\n", false));

    a.inject(Fault::LinkDown).expect("injected");
    runs_on("b");
    assert!(terminated.exists(), "the guard sends SIGTERM before SIGKILL");
    a.heal(Fault::LinkDown).expect("healed");
    kubectl.wait_for("node/a", READY, "True");

    b.signal(ProcessSignal::Stop).expect("signalled");
    runs_on("a");
    b.signal(ProcessSignal::Continue).expect("signalled");
    kubectl.wait_for("node/b", READY, "True");

    a.stop_engine();
    runs_on("b");
    a.start_engine();
    kubectl.wait_for("node/a", READY, "True");

    // The node's checkpoint says that the pod is assigned to it, and no master is reachable to correct that.
    b.inject(Fault::LinkDown).expect("injected");
    b.reboot();
    runs_on("a");
    b.heal(Fault::LinkDown).expect("healed");
    eventually("b has removed the pod", || {
        b.containers("label=hactl.io/container").is_empty().then_some(()).ok_or("not yet")
    });
    runs_on("a");

    // Without masters the fenced pod stops, and no other pod does.
    master.kill_hactl();
    let holders = File::open(&file).expect("the file");
    eventually("it has stopped", || holders.try_lock());
    // Closing would leave the lock to a child that another thread has forked.
    holders.unlock().expect("unlocked");
    std::fs::write(&file, "").expect("emptied");
    master.run_again();
    runs_on("a");
    assert_eq!(kubectl.sh("ordinary", "echo there"), "there");
    assert_eq!(kubectl.get("pod/ordinary", "{.status.containerStatuses[0].restartCount}"), "0");

    // The extension for a restart covers the absence of hactl on both machines, but not that of the network.
    a.signal(ProcessSignal::Terminate).expect("signalled");
    assert!(a.wait_for_hactl_exit());
    master.kill_hactl();
    let stopped = Instant::now();
    eventually_promptly("the lease would have expired", || {
        assert!(holders.try_lock().is_err(), "the pod has stopped");
        (stopped.elapsed() > Duration::from_secs(10)).then_some(()).ok_or("not yet")
    });
    a.inject(Fault::LinkDown).expect("injected");
    let cut = Instant::now();
    eventually_promptly("the guard has stopped it", || holders.try_lock());
    assert!(cut.elapsed() < Duration::from_secs(12), "a lease of 8 s ended after {:?}", cut.elapsed());
    a.heal(Fault::LinkDown).expect("healed");
}
