//! Tests of node features: labels, static pods, graceful shutdown and hollow nodes.

use std::process::Command;

use serde_json::json;

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, deployment, pod};
use crate::support::bench;
use crate::support::tools::TestToolsImage;
use crate::support::{LocalTestCluster, eventually, run};

#[test]
fn static_pods_follow_their_files_and_a_shutdown_ends_the_others_by_priority() {
    let _tools = TestToolsImage::load();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().to_str().expect("a path");
    let flags = [
        "--pod-manifest-path",
        path,
        "--node-zone",
        "west",
        "--node-labels",
        "disk=ssd",
        "--shutdown-grace-period",
        "2m",
    ];
    let local = LocalTestCluster::up_with(1, 1, &flags);
    let kubectl = KubectlRunner(local.kubeconfig());
    kubectl.wait_for_output("get nodes -l topology.kubernetes.io/zone=west,disk=ssd", "node-1");
    assert_ne!(kubectl.get("node/node-1", "{.status.images[0].sizeBytes}"), "");

    let logging_pod = |name: &str, word: &str, pause: u32, class: &str| {
        let script = format!(
            "trap 'sleep {pause}; echo {word} ends >> /log/order; exit 0' TERM; echo {word}; echo {word} >> /log/order; sleep 1000 & wait"
        );
        let spec = json!({"priorityClassName": class, "volumes": [{"name": "log", "hostPath": {"path": path}}]});
        pod(name, &script, json!({"volumeMounts": [{"name": "log", "mountPath": "/log"}]}), spec)
    };
    let ends_with = |expected: &str| {
        eventually(expected, || {
            let order = std::fs::read_to_string(dir.path().join("order")).unwrap_or_default();
            if order.ends_with(expected) { Ok(()) } else { Err(order) }
        });
    };
    let file = dir.path().join("own.yaml");
    std::fs::write(&file, logging_pod("own", "one", 2, "").to_string()).expect("written");
    kubectl.wait_for_output("logs own-node-1", "one");
    let uid = kubectl.get("pod/own-node-1", r"{.metadata.annotations.kubernetes\.io/config\.mirror}");
    let pods = ::kubelet::private_root_dir(&local.dir().join("node-1")).join("pods");
    assert!(!uid.is_empty() && pods.join(uid).is_dir(), "Velero finds a static pod by this annotation");
    kubectl.run("delete pod own-node-1", &[]);
    assert_eq!(kubectl.sh("own-node-1", "cat /log/order"), "one", "only its mirror was deleted");
    let thief = pod("own", IDLE, json!({"envFrom": [{"secretRef": {"name": "any"}}]}), json!({}));
    std::fs::write(&file, thief.to_string()).expect("written");
    kubectl.wait_for_output("events", "static pod own.yaml: spec: Forbidden: static pods may not reference secrets");
    local.ok(&["local", "kill", "master-1"]);
    std::fs::write(&file, logging_pod("own", "two", 0, "").to_string()).expect("written");
    ends_with("one\none ends\ntwo\n");
    local.ok(&["local", "start", "master-1"]);
    kubectl.wait_for_output("logs own-node-1", "two");

    for pod in [logging_pod("plain", "plain", 2, ""), logging_pod("critical", "critical", 0, "system-node-critical")] {
        kubectl.create(std::slice::from_ref(&pod));
        ends_with(&format!("{}\n", pod["metadata"]["name"].as_str().expect("a name")));
    }
    run("kill", &["-PWR", &std::fs::read_to_string(local.dir().join("node-1/lock")).expect("its pid")]);
    ends_with("plain ends\ncritical ends\n");
    kubectl.wait_for("pods plain critical", "{.items[*].status.containerStatuses[0].ready}", "false false");
    assert_eq!(kubectl.get("pods plain critical", "{.items[*].status.phase}"), "Running Running");
    kubectl.wait_for_output("describe node node-1", "node is shutting down");
    std::fs::remove_file(&file).expect("removed");
    ends_with("two ends\n");
    kubectl.wait_for_output("get pod own-node-1", "NotFound");
}

#[test]
fn hollow_nodes_run_only_tolerating_pods_and_bench_pods_measures_a_real_node() {
    let local = LocalTestCluster::up(1, 1);
    let kubectl = KubectlRunner(local.kubeconfig());
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "TERM"]).arg(bench::program());
    command.args(["nodes", "--count", "10"]).env("KUBECONFIG", local.kubeconfig());
    let mut bench = command.spawn().expect("started");
    let there = json!({"hactl.io/hollow": "true"});
    let spec = json!({"nodeSelector": there, "tolerations": [{"key": "hactl.io/hollow", "operator": "Exists"}]});
    let pretends = pod("pretends", IDLE, json!({"image": "any:1", "readinessProbe": {"tcpSocket": {"port": 1}}}), spec);
    kubectl.create(&[deployment(&pretends, 20), pod("real", IDLE, json!({}), json!({"nodeSelector": there}))]);
    kubectl.wait_for("deployment/pretends", "{.status.readyReplicas}", "20");
    kubectl.wait_for_output("describe pod real", "10 node(s) had untolerated taint(s)");
    run("kill", &[&bench.id().to_string()]);
    assert!(bench.wait().expect("it ends").success());
    assert_eq!(kubectl.get("nodes", "{.items[*].metadata.name}"), "node-1");

    kubectl.wait_for("node/node-1", READY, "True");
    let measured = bench::ok(&local.kubeconfig(), &["pods", "node-1", "--rounds", "1", "--at-once", "2"]);
    assert_eq!(measured.matches("(aim: ").count(), 3, "{measured}");
    assert_eq!(kubectl.get("pods -l hactl.io/bench-pods", "{.items}"), "[]");
}

#[test]
fn bench_scale_finds_and_times_the_rules_of_a_real_proxy() {
    let local = LocalTestCluster::up(1, 1);
    let scale = "scale --nodes 3 --pods 7 --services 2 --proxy-node node-1 --samples 2 --rest 100ms -o json";
    let printed = bench::ok(&local.kubeconfig(), &Vec::from_iter(scale.split(' ')));
    let report: serde_json::Value = serde_json::from_str(&printed).expect("JSON");
    assert_eq!(report["kernel_backends"], 7, "{report}");
    assert_eq!(report["rule_latency"]["from_ready"]["samples"], 2, "{report}");
}
