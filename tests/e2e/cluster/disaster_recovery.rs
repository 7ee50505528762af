//! Tests that containers keep running while the control plane is lost and recovered, from a snapshot or from one
//! surviving master.

use lab::Role;
use problem::{Code, Subject};
use serde_json::{Value, json};

use crate::cluster::failures::{containers, deploy_web, wait_for_node_ready_status};
use crate::fixtures::machine::{TestMachine, new_lab};
use crate::fixtures::pods::{IDLE, KubectlRunner, pod};
use crate::support::status::Status;
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{LocalTestCluster, eventually, kubectl_default, run, text};

fn wait_for_api(local: &LocalTestCluster) {
    eventually("the API answers", || {
        let output = local.try_kubectl(&kubectl_default(), &["get", "pods"]);
        if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
    });
}

fn wait_for_ready_nodes(local: &LocalTestCluster) {
    wait_for_api(local);
    for node in ["node-1", "node-2"] {
        wait_for_node_ready_status(local, node, "True");
    }
}

#[test]
fn containers_keep_running_through_snapshot_restore_and_quorum_recovery() {
    let local = LocalTestCluster::up(3, 2);
    deploy_web(&local, "4");

    // All masters are lost; only the nodes and a snapshot file remain.
    let file = local.dir().join("all.snapshot");
    let key = local.dir().join("recovery.key");
    let file = file.to_str().expect("a path");
    let key = key.to_str().expect("a path");
    local.ok(&["cluster", "snapshot", "save", file]);
    local.kubectl(&["drain", "node-1", "--timeout=180s"]);
    local.kubectl(&["rollout", "status", "deployment/web", "--timeout=180s"]);
    let before = containers(&local);
    assert_eq!(before.len(), 4);
    for master in local.masters() {
        local.ok(&["local", "kill", &master]);
        std::fs::remove_dir_all(local.dir().join(master)).expect("remove");
    }
    let command = local.restore_command(file, key, "master-1");
    local.ok(&command.iter().map(String::as_str).collect::<Vec<_>>());
    local.ok(&["local", "start", "master-1"]);
    wait_for_ready_nodes(&local);
    eventually("the pods that have moved since the snapshot are back in the API", || {
        let nodes = local.kubectl(&["get", "pods", "-o", "jsonpath={.items[*].spec.nodeName}"]);
        if nodes == ["node-2"; 4].join(" ") && containers(&local) == before { Ok(()) } else { Err(nodes) }
    });

    // Two of three masters are lost for good.
    local.ok(&["local", "up", "--masters", "3", "--nodes", "2"]);
    for lost in ["master-1", "master-3"] {
        local.ok(&["local", "kill", lost]);
    }
    local.ok(&["local", "kill", "master-2"]);
    let survivor = local.dir().join("master-2");
    let survivor = survivor.to_str().expect("a path");
    local.ok(&["cluster", "recover", "--from-this-member", "--yes", "--data-dir", survivor]);
    local.ok(&["local", "start", "master-2"]);
    wait_for_ready_nodes(&local);
    assert_eq!(containers(&local), before, "the survivor knows them all");

    // The recovered cluster can start new pods.
    local.kubectl(&["scale", "deployment/web", "--replicas=5"]);
    local.kubectl(&["rollout", "status", "deployment/web", "--timeout=180s"]);
    let after = containers(&local);
    assert_eq!(after.len(), 5);
    assert!(before.iter().all(|(uid, container)| after.get(uid) == Some(container)));
}

/// Runs hactl on a machine, expects success and returns its standard output.
fn succeeds(on: &TestMachine, arguments: &[&str]) -> String {
    let output = on.hactl(arguments);
    assert!(output.status.success(), "hactl {}: {}", arguments.join(" "), text(&output.stderr));
    text(&output.stdout)
}

fn wait_for_voters(on: &TestMachine, wanted: usize) {
    eventually(&format!("{wanted} masters vote"), || {
        let output = on.hactl(&["cluster", "status", "-o", "json"]);
        let status: Value = serde_json::from_slice(&output.stdout).map_err(|_| text(&output.stderr))?;
        let members = status["members"].as_array().into_iter().flatten();
        let voters = members.filter(|member| member["voter"] == true && member["reachable"] == true).count();
        if output.status.success() && voters == wanted { Ok(()) } else { Err(status.to_string()) }
    });
}

/// Returns a pod that runs on `node` and mounts the claim with the node's name.
fn claim_user(node: &str) -> Value {
    let spec = json!({
        "nodeSelector": {"kubernetes.io/hostname": node},
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": node}}],
    });
    pod(node, IDLE, json!({"volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "part"}]}), spec)
}

/// Waits until this master reaches the pod on each node, which needs that node's session, and the pod has its data.
fn wait_for_data(through: &TestMachine) {
    for node in ["a", "b", "c"] {
        eventually(&format!("the pod on {node} reads its data through {}", through.name()), || {
            let read = through.try_kubectl(&["exec", node, "--", "cat", "/data/file"]);
            if text(&read.stdout).trim() == node { Ok(()) } else { Err(format!("{read:?}")) }
        });
    }
}

fn restart(machine: &TestMachine) {
    machine.kill_hactl();
    machine.run_again();
}

/// The procedures of docs/runbooks/ on three machines that are masters and nodes.
#[test]
#[ignore = "run by `make test-long SUITE=recovery`"]
fn masters_that_run_pods_keep_them_and_their_volumes_through_restore_recovery_and_leave() {
    let _tools = TestToolsImage::load();
    let lab = new_lab();
    let [a, b, c] = [("a", 2), ("b", 3), ("c", 4)].map(|(name, last)| TestMachine::new(&lab, name, last));
    [&a, &b, &c].iter().for_each(|machine| machine.load(IMAGE));
    a.init();
    b.join(&a, Role::Combined);
    wait_for_voters(&a, 2);

    // A join with a closed peer port, in either direction, names the port and leaves nothing behind.
    for (chain, cure) in [("INPUT", "allow incoming TCP port 6444"), ("OUTPUT", "allow TCP port 6444 from here")] {
        c.iptables(&format!("-A {chain} -p tcp --dport 6444 -j DROP"));
        c.join(&a, Role::Combined);
        assert!(!c.wait_for_hactl_exit() && c.log_tail("hactl").contains(cure), "{}", c.log_tail("hactl"));
        assert!(!c.data_dir().exists() && !a.try_kubectl(&["get", "node", "c"]).status.success());
        c.iptables(&format!("-D {chain} -p tcp --dport 6444 -j DROP"));
    }
    std::fs::create_dir(c.data_dir()).expect("a directory");
    let mount_point = c.data_dir().display().to_string();
    run("mount", &["--bind", &mount_point, &mount_point]);
    c.join(&a, Role::Combined);
    wait_for_voters(&a, 3);

    let kubectl = KubectlRunner(a.kubeconfig());
    for node in ["a", "b", "c"] {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}});
        let claim =
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": node}, "spec": spec});
        kubectl.create(&[claim, claim_user(node)]);
    }
    for node in ["a", "b", "c"] {
        kubectl.sh(node, &format!("echo {node} > /data/file"));
    }
    let list_pods =
        ["ps", "--quiet", "--no-trunc", "--filter", "status=running", "--filter", "label=hactl.io/pod-name"];
    let running = |machines: [&TestMachine; 3]| machines.map(|machine| machine.docker(&list_pods));
    let before = running([&a, &b, &c]);

    // A master that is cut off on the peer port alone neither recommends a recovery nor accepts one.
    let block = |c: &TestMachine, verb: &str| {
        for rule in ["INPUT -p tcp --dport", "OUTPUT -p tcp --dport"] {
            c.iptables(&format!("{verb} {rule} 6444 -j DROP"));
        }
    };
    block(&c, "-A");
    eventually("the status shows the healthy majority", || {
        let output = c.hactl(&["cluster", "status", "-o", "json"]);
        let said = text(&output.stdout);
        assert!(!said.contains("cluster recover"), "{said}");
        Status::parse(&said)?.find(Code::MasterPortClosed, &Subject::master("c"), &["open TCP port 6444"])?;
        if output.status.success() { Ok(()) } else { Err(said) }
    });
    c.kill_hactl();
    let refused = c.hactl(&["cluster", "recover", "--from-this-member", "--yes"]);
    assert!(!refused.status.success() && text(&refused.stdout).contains("open TCP port 6444"), "{refused:?}");
    block(&c, "-D");
    c.run_again();
    wait_for_voters(&a, 3);

    // A restore on one machine, while the other two are a healthy majority of the previous epoch.
    let [file, key] =
        ["all.snapshot", "recovery.key"].map(|name| a.data_dir().with_file_name(name).display().to_string());
    std::fs::write(&key, a.recovery_key().expect("the recovery key")).expect("written");
    succeeds(&a, &["cluster", "snapshot", "save", &file]);
    kubectl.run("create configmap undone", &[]);
    succeeds(&a, &["cluster", "snapshot", "restore", &file, "--recovery-key-file", &key, "--yes"]);
    restart(&a);
    wait_for_data(&a);
    assert!(kubectl.try_run("get configmap undone", &[]).expect_err("undone").contains("not found"));
    wait_for_voters(&a, 3);
    wait_for_data(&c);
    assert_eq!(running([&a, &b, &c]), before, "no container was restarted by the restore");

    // A recovery, after which the lost machines come back.
    [&a, &b, &c].into_iter().for_each(TestMachine::kill_hactl);
    succeeds(&b, &["cluster", "recover", "--from-this-member", "--yes"]);
    b.run_again();
    wait_for_voters(&b, 1);
    [&a, &c].into_iter().for_each(TestMachine::run_again);
    wait_for_data(&b);
    wait_for_voters(&b, 3);
    wait_for_data(&a);
    assert_eq!(running([&a, &b, &c]), before, "no container was restarted by the recovery");

    // Leaving removes everything from the mount point but the volumes, which the claim finds again after a join.
    let left_over = || {
        let entries = std::fs::read_dir(&mount_point).expect("the mount point");
        // A master keeps its automatic snapshots too.
        let names = entries.map(|entry| entry.expect("an entry").file_name());
        names.filter(|name| name != "auto-snapshots").collect::<Vec<_>>()
    };
    let printed = succeeds(&c, &["cluster", "leave", "--force"]);
    assert!(printed.contains(&format!("{mount_point}/volumes")), "{printed}");
    assert_eq!(left_over(), ["volumes"]);
    c.kill_hactl();
    eventually("the pod of the node that left is gone", || kubectl.try_run("get pod c", &[]).err().ok_or("it exists"));
    c.join(&a, Role::Node);
    kubectl.create(&[claim_user("c")]);
    wait_for_data(&a);
    succeeds(&c, &["cluster", "leave", "--delete-volumes"]);
    assert!(left_over().is_empty(), "{:?}", left_over());
}
