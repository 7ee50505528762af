//! Injects one fault after another into a node: failing pods, a full disk, Docker restarts, clock jumps and lost
//! masters. At the end every pod must be in its desired state, and none may run twice.

use lab::{Disk, Docker, Fault, Role, Spec};
use serde_json::json;

use crate::fixtures::machine::{TestMachine, new_lab};
use crate::fixtures::pods::{IDLE, KubectlRunner, READY, deployment, pod};
use crate::support::eventually;
use crate::support::tools::{IMAGE, TestToolsImage};

/// Waits until exactly these pods run their container, each once. Returns the pod names with the container IDs.
fn wait_for_containers(node: &TestMachine, pods: &[&str]) -> Vec<String> {
    eventually(&format!("{pods:?} run"), || {
        let format = r#"{{.Label "hactl.io/pod-name"}} {{.ID}}"#;
        let listed = node.docker(&["ps", "--filter", "label=hactl.io/container=main", "--format", format]);
        let mut lines: Vec<String> = listed.lines().map(str::to_owned).collect();
        lines.sort();
        let same = lines.len() == pods.len() && lines.iter().zip(pods).all(|(line, pod)| line.starts_with(pod));
        if same { Ok(lines) } else { Err(listed) }
    })
}

#[test]
#[ignore = "run by `make test-long SUITE=recovery`"]
fn a_node_converges_after_pod_disk_clock_docker_and_master_faults() {
    let _tools = TestToolsImage::load();
    let lab = new_lab();
    let master = TestMachine::new(&lab, "host", 10);
    master.init();
    let kubectl = KubectlRunner(master.kubeconfig());
    let node =
        TestMachine::with_spec(&lab, Spec { disk: Disk::Small(32), shim: true, ..Spec::new("a", 2, Role::Node) });
    node.load(IMAGE);
    node.set_env("HACTL_EVICTION_PRESSURE_TRANSITION_PERIOD", "2s");
    node.join(&master, Role::Node);
    kubectl.wait_for("node/a", READY, "True");
    kubectl.run("cordon host", &[]);
    let stays = || json!({"tolerations": [{"operator": "Exists", "effect": "NoExecute"}]});
    let plain = |name: &str| pod(name, IDLE, json!({}), stays());
    kubectl.create(&[deployment(&plain("web"), 2)]);
    let morning = wait_for_containers(&node, &["web", "web"]);

    // Pods that crash, exceed their memory limit, and hang.
    let probe = json!({"exec": {"command": ["sleep", "1000"]}, "periodSeconds": 1, "failureThreshold": 2});
    kubectl.create(&[
        pod("crashes", "exit 3", json!({}), json!({})),
        pod(
            "hungry",
            "sleep 1; exec perl -e '$a .= 1 x 1e6 while 1'",
            json!({"resources": {"limits": {"memory": "32Mi"}}}),
            json!({}),
        ),
        pod("hangs", IDLE, json!({"livenessProbe": probe}), json!({})),
    ]);
    kubectl.wait_for_output("get pod crashes", "CrashLoopBackOff");
    kubectl.wait_for(
        "pod/hungry",
        "{.status.containerStatuses[0].lastState.terminated['reason','exitCode']}",
        "OOMKilled 137",
    );
    kubectl.wait_for_output("events --for pod/hangs", "failed liveness probe, will be restarted");
    kubectl.run("delete pod crashes hungry hangs", &[]);

    // A pod fills the disk completely.
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let volumes = json!([{"name": "v", "emptyDir": {}}]);
    let fills = format!("cat /dev/zero > /v/all; {IDLE}");
    kubectl.create(&[pod("fills", &fills, json!({"volumeMounts": mounts}), json!({"volumes": volumes}))]);
    kubectl.wait_for("pod/fills", "{.status.reason}", "Evicted");
    kubectl.wait_for("node/a", "{.spec.taints}", "");

    for _ in 0..10 {
        master.kill_hactl();
        master.run_again();
        kubectl.wait_for_output("exec deployment/web -- cat /etc/hostname", "web-");
    }
    assert_eq!(wait_for_containers(&node, &["web", "web"]), morning);

    // After a clock jump, a killed container is still restarted.
    for hours in [-5, 5] {
        kubectl.create(&[plain("timed")]);
        kubectl.sh("timed", "true");
        let jump = Fault::ShiftClock(hours * 3_600_000);
        node.inject(jump).expect("injected");
        node.docker(&["kill", wait_for_containers(&node, &["timed", "web", "web"])[0].trim_start_matches("timed ")]);
        kubectl.wait_for("pod/timed", "{.status.containerStatuses[0]['restartCount','ready']}", "1 true");
        kubectl.run("delete pod timed", &[]);
        node.heal(jump).expect("healed");
    }
    assert_eq!(wait_for_containers(&node, &["web", "web"]), morning);

    // Docker restarts twice: first it stops its containers, then live-restore keeps them.
    node.stop_engine();
    node.set_docker(Docker { live_restore: true, ..Docker::default() });
    node.start_engine();
    let noon = wait_for_containers(&node, &["web", "web"]);
    node.stop_engine();
    node.start_engine();
    kubectl.create(&[plain("deleted")]);
    kubectl.sh("deleted", "true");
    assert_eq!(wait_for_containers(&node, &["deleted", "web", "web"])[1..], noon);

    // The node reboots while no master is reachable, and a pod is deleted meanwhile.
    let addresses = kubectl.get("pods -l app=web", "{.items[*].status.podIP}");
    node.inject(Fault::LinkDown).expect("injected");
    node.reboot();
    kubectl.run("delete pod deleted --force", &[]);
    wait_for_containers(&node, &["deleted", "web", "web"]);
    node.heal(Fault::LinkDown).expect("healed");

    wait_for_containers(&node, &["web", "web"]);
    kubectl.wait_for("pods -l app=web", "{.items[*].status.containerStatuses[0].restartCount}", "2 2");
    kubectl.wait_for("deployment/web", "{.status['replicas','readyReplicas']}", "2 2");
    assert_eq!(kubectl.get("pods -l app=web", "{.items[*].status.podIP}"), addresses);
    eventually("two sandboxes and two containers", || {
        (node.containers("status=running").len() == 4).then_some(()).ok_or("others")
    });
}
