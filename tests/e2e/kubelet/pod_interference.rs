//! Pods under Docker commands that an operator runs on the node, and pods that bypass the scheduler.

use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, pod};
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{LocalTestCluster, eventually, run};

#[test]
fn pods_behave_as_under_a_kubelet() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up_with(1, 1, &["--max-pods", "1000"]);
    let kubectl = KubectlRunner(local.kubeconfig());
    kubectl.wait_for("node/node-1", "{.status.allocatable.pods}", "252");
    pruned_network(&kubectl);
    admission(&local, &kubectl);
    prune(&local, &kubectl);
    restarted_sandbox(&kubectl);
}

fn pruned_network(kubectl: &KubectlRunner) {
    kubectl.wait_for("node/node-1", READY, "True");
    let filter = format!("label=hactl.io/node-uid={}", kubectl.get("node/node-1", "{.metadata.uid}"));
    let pruned = run("docker", &["network", "prune", "--force", "--filter", &filter]);
    assert!(pruned.contains("-pods"), "{pruned}");
    eventually("the node's network exists again", || {
        let networks = run("docker", &["network", "ls", "--quiet", "--filter", &filter]);
        if networks.trim().is_empty() { Err("it is missing") } else { Ok(()) }
    });
}

fn admission(local: &LocalTestCluster, kubectl: &KubectlRunner) {
    let pinned = |name: &str, container: Value, selector: Value| {
        pod(name, IDLE, container, json!({"nodeName": "node-1", "nodeSelector": selector}))
    };
    let free_port = std::net::TcpListener::bind("127.0.0.1:0").and_then(|socket| socket.local_addr()).expect("a port");
    let port = json!({"ports": [{"containerPort": 80, "hostPort": free_port.port(), "hostIP": "127.0.0.1"}]});
    kubectl.run("label node node-1 disk=ssd", &[]);
    kubectl.create(&[pinned("first", port.clone(), json!({"disk": "ssd"}))]);
    kubectl.wait_for("pod/first", READY, "True");
    kubectl.run("label node node-1 disk-", &[]);
    kubectl.create(&[pinned("port", port, json!({})), pinned("selector", json!({}), json!({"disk": "ssd"}))]);
    kubectl.wait_for("pod/port", "{.status.phase} {.status.reason}", "Failed NodePorts");
    kubectl.wait_for("pod/selector", "{.status.phase} {.status.reason}", "Failed NodeAffinity");
    kubectl.wait_for_output(
        "get events",
        "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
    );
    local.ok(&["local", "kill", "node-1"]);
    local.ok(&["local", "start", "node-1"]);
    wait_for_sync(kubectl, "first", 100_000);
    assert_eq!(kubectl.get("pod/first", "{.status.phase} {.status.containerStatuses[0].restartCount}"), "Running 0");
}

/// Changes the pod's spec harmlessly and waits until its kubelet has reported on the new generation.
fn wait_for_sync(kubectl: &KubectlRunner, name: &str, deadline_seconds: u32) {
    let patch = json!({"spec": {"activeDeadlineSeconds": deadline_seconds}}).to_string();
    let generation = kubectl.run(&format!("patch pod {name} -o jsonpath={{.metadata.generation}} -p"), &[&patch]);
    kubectl.wait_for(&format!("pod/{name}"), "{.status.observedGeneration}", &generation);
}

fn uid_filter(kubectl: &KubectlRunner, name: &str) -> String {
    format!("label=hactl.io/pod-uid={}", kubectl.get(&format!("pod/{name}"), "{.metadata.uid}"))
}

fn prune(local: &LocalTestCluster, kubectl: &KubectlRunner) {
    let once = |name: &str| json!({"name": name, "image": IMAGE, "command": ["sh", "-c", "exit 0"]});
    let mut pruned =
        pod("pruned", IDLE, json!({}), json!({"restartPolicy": "Never", "initContainers": [once("init")]}));
    let missing = json!({"name": "missing", "image": IMAGE, "command": ["/missing"]});
    pruned["spec"]["containers"].as_array_mut().expect("containers").extend([once("once"), missing]);
    kubectl.create(&[pruned]);
    kubectl.wait_for("pod/pruned", "{.status.containerStatuses[*].state.terminated.reason}", "StartError Completed");
    kubectl.wait_for("pod/pruned", "{.status.containerStatuses[0].ready}", "true");
    let statuses = "{.status.phase} {.status.initContainerStatuses} {.status.containerStatuses}";
    let before = kubectl.get("pod/pruned", statuses);
    let filter = uid_filter(kubectl, "pruned");
    local.ok(&["local", "kill", "node-1"]);
    run("docker", &["container", "prune", "--force", "--filter", &filter]);
    local.ok(&["local", "start", "node-1"]);
    wait_for_sync(kubectl, "pruned", 100_000);
    assert_eq!(kubectl.get("pod/pruned", statuses), before);
    kubectl.wait_for_output("logs pruned -c once", "unable to retrieve container logs for docker://");
    assert_eq!(run("docker", &["ps", "--all", "--quiet", "--filter", &filter]).lines().count(), 2);
}

fn restarted_sandbox(kubectl: &KubectlRunner) {
    kubectl.create(&[pod("cut", IDLE, json!({}), json!({"restartPolicy": "OnFailure"}))]);
    kubectl.wait_for("pod/cut", READY, "True");
    let filters = ["--filter", &uid_filter(kubectl, "cut"), "--filter", "label=hactl.io/container=-sandbox-"];
    let sandbox = run("docker", &[&["ps", "--quiet"], &filters[..]].concat());
    // The command fails if the kubelet removes the stopped sandbox before Docker starts it again.
    let _ = std::process::Command::new("docker").args(["restart", sandbox.trim()]).output().expect("run docker");
    kubectl.wait_for("pod/cut", "{.status.phase} {.status.containerStatuses[0].restartCount}", "Running 1");
    eventually("the container has a network interface", || {
        kubectl.try_run("exec cut -- cat /sys/class/net/eth0/address", &[])
    });
}
