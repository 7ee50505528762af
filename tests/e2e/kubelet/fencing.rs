//! Tests the fencing of an at-most-once pod on machines that are partitioned, freeze, lose Docker and reboot.
//!
//! All machines share one kernel, so each instance of the pod locks the same file and reports if it is already locked.

use std::fs::File;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::fixtures::machine::{TestLan, TestMachine};
use crate::fixtures::pods::{IDLE, KubectlRunner, READY, deployment, pod};
use crate::support::eventually;
use crate::support::tools::{IMAGE, TestToolsImage};

/// Records SIGTERM and ignores it, so that only SIGKILL releases the lock.
const HOLD: &str = r#"exec perl -e '$SIG{TERM} = sub { open T, ">/shared/terminated" };
    open F, ">>/shared/holders"; syswrite F, flock(F, 6) ? "$ENV{NODE}\n" : "TWICE\n"; sleep while 1'"#;

#[test]
fn a_fenced_pod_never_runs_twice_at_once() {
    let (_tools, lan, shared) = (TestToolsImage::load(), TestLan::new(), tempfile::tempdir().expect("a directory"));
    let mut master = TestMachine::host(&lan);
    master.init(&lan);
    let kubectl = KubectlRunner(master.kubeconfig());
    let [mut a, mut b] = [("a", 2), ("b", 3)].map(|(name, last)| TestMachine::new(&lan, name, last));
    for node in [&mut a, &mut b] {
        node.load(IMAGE);
        node.stop_engine();
        node.live_restore = true;
        node.start_engine();
        node.join(&master, &[]);
        kubectl.wait_for(&format!("node/{}", node.name), READY, "True");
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
    a.signal_hactl("-TERM");
    assert!(a.wait_for_hactl_exit());
    let stopped = Instant::now();
    eventually("the lease would have expired", || {
        assert_eq!(kubectl.get("node/a", READY), "True");
        (stopped.elapsed() > Duration::from_secs(10)).then_some(()).ok_or("not yet")
    });
    assert_eq!(kubectl.get("node/a", "{.spec.taints[*].key}"), "hactl.io/restarting");
    a.run_again();
    kubectl.wait_for("node/a", "{.spec.taints[*].key}", "");
    let terminated = shared.path().join("terminated");
    assert_eq!((std::fs::read_to_string(&file).expect("the file").as_str(), terminated.exists()), ("a\n", false));

    a.unplug();
    runs_on("b");
    assert!(terminated.exists(), "the guard sends SIGTERM before SIGKILL");
    a.plug(&lan);
    kubectl.wait_for("node/a", READY, "True");

    b.signal_hactl("-STOP");
    runs_on("a");
    b.signal_hactl("-CONT");
    kubectl.wait_for("node/b", READY, "True");

    a.stop_engine();
    runs_on("b");
    a.start_engine();
    kubectl.wait_for("node/a", READY, "True");

    // The node's checkpoint says that the pod is assigned to it, and no master is reachable to correct that.
    b.unplug();
    b.reboot();
    runs_on("a");
    b.plug(&lan);
    eventually("b has removed the pod", || {
        b.containers("label=hactl.io/container").is_empty().then_some(()).ok_or("not yet")
    });
    runs_on("a");

    // Without masters the fenced pod stops, and no other pod does.
    master.kill_hactl();
    eventually("it has stopped", || File::open(&file).expect("the file").try_lock());
    std::fs::write(&file, "").expect("emptied");
    master.run_again();
    runs_on("a");
    assert_eq!(kubectl.sh("ordinary", "echo there"), "there");
    assert_eq!(kubectl.get("pod/ordinary", "{.status.containerStatuses[0].restartCount}"), "0");
}
