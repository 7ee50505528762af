//! Tests of clusters with several machines, each with its own Docker Engine and network address.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use lab::{Fault, Role};
use serde_json::{Value, json};

use crate::fixtures::machine::{TestMachine, new_lab};
use crate::fixtures::pods::{self, KubectlRunner};
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{HACTL, eventually, eventually_promptly, kubectl_default, text};

fn pods(on: &TestMachine) -> Result<Vec<Value>, String> {
    let list = on.json(&["get", "pods"])?;
    Ok(list["items"].as_array().cloned().unwrap_or_default())
}

fn ready(pod: &Value) -> bool {
    let all = pod["status"]["conditions"].as_array();
    pod["metadata"]["deletionTimestamp"].is_null()
        && pod["status"]["phase"] == "Running"
        && all.is_some_and(|all| all.iter().any(|one| one["type"] == "Ready" && one["status"] == "True"))
}

/// Waits until exactly the given number of pods is ready on each machine, and none elsewhere.
fn wait_for_distribution(on: &TestMachine, wanted: &[(&str, usize)]) -> Vec<Value> {
    eventually("the pods run where they should", || {
        let all = pods(on)?;
        let count = |node: &str| all.iter().filter(|pod| ready(pod) && pod["spec"]["nodeName"] == node).count();
        let found: Vec<usize> = wanted.iter().map(|(node, _)| count(node)).collect();
        let expected: Vec<usize> = wanted.iter().map(|(_, count)| *count).collect();
        if found == expected && all.iter().filter(|pod| ready(pod)).count() == found.iter().sum::<usize>() {
            Ok(all.clone())
        } else {
            Err(format!("{found:?} {}", text(&on.try_kubectl(&["get", "pods", "-o", "wide"]).stdout)))
        }
    })
}

fn wait_for_node_ready_status(on: &TestMachine, name: &str, wanted: &str) -> Value {
    eventually_promptly(&format!("{name} has Ready={wanted}"), || {
        let node = on.json(&["get", "node", name])?;
        let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let ready = conditions.iter().find(|condition| condition["type"] == "Ready").cloned().unwrap_or_default();

        // A controller removes the taints after the condition has changed. Until then, pods go to the other nodes.
        let taints = node["spec"]["taints"].to_string();
        if wanted == "True" && taints.contains("node.kubernetes.io/") {
            return Err(taints);
        }
        if ready["status"] == wanted { Ok(node) } else { Err(format!("{ready}")) }
    })
}

fn name(pod: &Value) -> String {
    pod["metadata"]["name"].as_str().expect("a name").to_owned()
}

fn pod_on_node<'a>(pods: &'a [Value], node: &str) -> &'a Value {
    pods.iter().find(|pod| pod["spec"]["nodeName"] == node).expect("a pod there")
}

#[test]
fn a_second_machine_joins_runs_pods_and_leaves() {
    let _tools = TestToolsImage::load();
    let lab = new_lab();
    let first = TestMachine::new(&lab, "host", 10);
    let second = TestMachine::new(&lab, "b", 2);
    first.init();
    second.join(&first, Role::Node);
    wait_for_node_ready_status(&first, "host", "True");
    let node = wait_for_node_ready_status(&first, "b", "True");
    let addresses = node["status"]["addresses"].as_array().expect("addresses");
    assert!(addresses.contains(&json!({ "type": "InternalIP", "address": second.address() })), "{addresses:?}");

    // The sample's readiness probe runs on the machine that hosts the pod.
    first.kubectl(&["apply", "-f", concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/sample.yaml")]);
    let all = wait_for_distribution(&first, &[("host", 2), ("b", 2)]);
    let pod = pod_on_node(&all, "b");
    let address = pod["status"]["podIP"].as_str().expect("an address");
    let url = format!("http://{address}:8080/from-the-test");
    logs_follow(&first, &name(pod), || drop(second.fetch(&url)));
    assert!(first.kubectl(&["logs", &name(pod)]).contains("/from-the-test"));

    // A killed container is restarted on the same machine.
    let id =
        pod["status"]["containerStatuses"][0]["containerID"].as_str().expect("an id").trim_start_matches("docker://");
    second.docker(&["kill", id]);
    eventually("it is restarted in place", || {
        let pod = first.json(&["get", "pod", &name(pod)])?;
        if ready(&pod) && pod["status"]["containerStatuses"][0]["restartCount"] == 1 {
            Ok(())
        } else {
            Err(pod["status"].to_string())
        }
    });

    // Docker is restarted: the node reports it, and its pods run again.
    second.stop_engine();
    let node = wait_for_node_ready_status(&first, "b", "False");
    assert!(node["status"].to_string().contains("no Docker Engine answers"), "{node}");
    second.start_engine();
    wait_for_node_ready_status(&first, "b", "True");
    let all = eventually("four pods run", || {
        let all: Vec<Value> = pods(&first)?.into_iter().filter(ready).collect();
        if all.len() == 4 { Ok(all) } else { Err(first.kubectl(&["get", "pods", "-o", "wide"])) }
    });
    assert!(all.iter().all(|pod| pod["metadata"]["uid"].is_string()));

    // The machine leaves with only its own credentials, and everything that hactl created on it is removed.
    leave_with_a_writer(&first, &second);
    assert!(second.wait_for_hactl_exit(), "{}", second.log_tail("hactl"));
    assert!(!second.data_dir().exists());
    assert_eq!(second.containers("label=hactl.io/cluster"), Vec::<String>::new());
    assert!(!second.docker(&["network", "ls", "--format", "{{.Name}}"]).contains("-pods"));
    let gone = first.try_kubectl(&["get", "node", "b"]);
    assert!(text(&gone.stderr).contains("not found"), "{}", text(&gone.stderr));
    wait_for_distribution(&first, &[("host", 4)]);

    // The machine joins again under its old name, its Node is deleted, and it can still leave.
    second.join(&first, Role::Node);
    wait_for_node_ready_status(&first, "b", "True");
    first.kubectl(&["scale", "deployment/sample", "--replicas=8"]);
    wait_for_distribution(&first, &[("host", 4), ("b", 4)]);
    first.kubectl(&["delete", "node", "b"]);
    wait_for_distribution(&first, &[("host", 8)]);
    let left = second.hactl(&["cluster", "leave"]);
    assert!(left.status.success(), "{}", text(&left.stderr));
    assert!(!second.data_dir().exists());
    assert_eq!(second.containers("label=hactl.io/cluster"), Vec::<String>::new());

    // Powering the machine off ends its own Docker Engine, and no container of the other machine.
    let all = wait_for_distribution(&first, &[("host", 8)]);
    second.inject(Fault::PowerOff).expect("injected");
    for pod in &all {
        let id = pod["status"]["containerStatuses"][0]["containerID"].as_str().expect("an id");
        let runs = first.docker(&["inspect", "-f", "{{.State.Running}}", id.trim_start_matches("docker://")]);
        assert_eq!(runs, "true", "{}", name(pod));
    }
}

/// Lets the node `b` leave, and checks that its Node stays until a writer that is slow to stop has saved its data.
fn leave_with_a_writer(master: &TestMachine, node: &TestMachine) {
    let dir = node.dir().join("writer");
    let script = "trap 'echo signal >> /data/log; until [ -e /data/go ]; do sleep 0.1; done; echo saved >> /data/log; \
        exit' TERM; echo start >> /data/log; sleep 100000 & wait";
    let container = json!({
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", "echo hook >> /data/log"]}}},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    let spec = json!({
        "nodeName": "b",
        "terminationGracePeriodSeconds": 600,
        "volumes": [{"name": "data", "hostPath": {"path": dir, "type": "DirectoryOrCreate"}}],
    });
    let wait_for_log = |expected: &str| {
        eventually("the writer logs its steps", || match std::fs::read_to_string(dir.join("log")) {
            Ok(log) if log == expected => Ok(()),
            other => Err(format!("{other:?}")),
        });
    };
    node.load(IMAGE);
    let kubectl = KubectlRunner(master.kubeconfig());
    kubectl.create(&[pods::pod("writer", script, container, spec)]);
    wait_for_log("start\n");

    // Only the daemon can stop pods gracefully.
    node.kill_hactl();
    let rejected = node.hactl(&["cluster", "leave"]);
    let error = text(&rejected.stderr);
    assert!(!rejected.status.success() && error.contains("hactl does not run"), "{error}");
    assert!(error.contains("nothing was changed"), "{error}");
    node.run_again();
    eventually("the node serves again", || kubectl.try_run("logs writer", &[]));

    let mut leave = node.command(HACTL).expect("the machine is on");
    leave.args(["cluster", "leave", "--data-dir"]).arg(node.data_dir());
    let leave = leave.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run hactl");
    wait_for_log("start\nhook\nsignal\n");
    master.kubectl(&["get", "node", "b"]);
    std::fs::write(dir.join("go"), "").expect("written");
    let left = leave.wait_with_output().expect("hactl ends");
    assert!(left.status.success(), "{}", text(&left.stderr));
    wait_for_log("start\nhook\nsignal\nsaved\n");
}

/// Checks that `kubectl logs -f` shows lines that are logged after it started.
fn logs_follow(on: &TestMachine, pod: &str, act: impl Fn()) {
    let mut follower = Command::new(kubectl_default())
        .args(["logs", "-f", pod])
        .env("KUBECONFIG", on.kubeconfig())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("run kubectl");
    let (lines, found) = std::sync::mpsc::channel();
    let output = follower.stdout.take().expect("piped");
    let reader = std::thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if lines.send(line).is_err() {
                return;
            }
        }
    });
    eventually("the log follows", || {
        act();
        match found.try_iter().find(|line| line.contains("/from-the-test")) {
            Some(_) => Ok(()),
            None => Err("no such line"),
        }
    });
    follower.kill().expect("kill kubectl");
    follower.wait().expect("kubectl ends");
    drop(found);
    reader.join().expect("the reader ends");
}

#[test]
#[ignore = "run by `make test-long SUITE=recovery`"]
fn a_cluster_of_three_machines_survives_the_loss_of_one() {
    let lab = new_lab();
    let first = TestMachine::new(&lab, "a", 2);
    let second = TestMachine::new(&lab, "b", 3);
    let third = TestMachine::new(&lab, "c", 4);
    first.init();
    second.join(&first, Role::Combined);
    third.join(&first, Role::Combined);
    eventually("three masters vote", || {
        let status = first.hactl(&["cluster", "status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&status.stdout).map_err(|_| text(&status.stderr))?;
        let members = status["members"].as_array().cloned().unwrap_or_default();
        let voters = members.iter().filter(|member| member["voter"] == true).count();
        if voters == 3 { Ok(()) } else { Err(status.to_string()) }
    });
    for machine in ["a", "b", "c"] {
        wait_for_node_ready_status(&second, machine, "True");
    }
    second.kubectl(&["create", "deployment", "web", "--image=hactl.local/sample:1", "--replicas=6"]);
    wait_for_distribution(&second, &[("a", 2), ("b", 2), ("c", 2)]);

    // The first leader's machine dies. Its pods move to the others, and kubectl keeps working.
    first.inject(Fault::PowerOff).expect("injected");
    let all = wait_for_distribution(&second, &[("b", 3), ("c", 3)]);
    third.kubectl(&["logs", &name(pod_on_node(&all, "c"))]);
    third.kubectl(&["scale", "deployment/web", "--replicas=4"]);

    // The machine returns as a master and a node, and runs only newly assigned pods.
    first.heal(Fault::PowerOff).expect("healed");
    wait_for_node_ready_status(&first, "a", "True");
    first.kubectl(&["scale", "deployment/web", "--replicas=6"]);
    wait_for_distribution(&first, &[("a", 2), ("b", 2), ("c", 2)]);
}
