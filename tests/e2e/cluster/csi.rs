//! Tests a CSI volume on a real cluster. The test is the driver's provisioner, attacher, resizer and node plugin.

#[path = "../../../src/kubelet/volumes/csi/tests/driver.rs"]
mod driver;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

use driver::{CallInterceptor, DRIVER, StrictCsiDriver, TOPOLOGY_KEY};
use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, pod};
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{LocalTestCluster, eventually, eventually_promptly, run};

const NODES: [&str; 2] = ["node-1", "node-2"];
const HANDLE: &str = "disk";

/// A call that a driver has carried out. It responds when the test drops this value.
struct PausedCall {
    node: &'static str,
    name: &'static str,
    _resume: mpsc::Sender<()>,
}

/// A cluster whose leader and kubelet are killed the first time that each kind of call is made.
struct CsiCluster<'a> {
    local: &'a LocalTestCluster,
    kubectl: KubectlRunner,
    drivers: BTreeMap<&'static str, Arc<StrictCsiDriver>>,
    paused: mpsc::Receiver<PausedCall>,
    killed_at: BTreeSet<&'static str>,
}

fn root_dir(local: &LocalTestCluster, node: &str) -> PathBuf {
    ::kubelet::private_root_dir(&local.dir().join(node))
}

fn pause(node: &'static str, calls: mpsc::Sender<PausedCall>) -> CallInterceptor {
    Box::new(move |name, is_done| {
        let (_resume, resumed) = mpsc::channel();
        if is_done && calls.send(PausedCall { node, name, _resume }).is_ok() {
            tokio::task::block_in_place(|| resumed.recv()).expect_err("nothing is sent");
        }
        Ok(())
    })
}

impl CsiCluster<'_> {
    /// Kills the node's kubelet and the leader, unless that was done for this call. `paused` ends while they are dead.
    fn kill_once(&mut self, call: &'static str, node: &str, paused: Option<PausedCall>) {
        if self.killed_at.insert(call) {
            let leader = self.local.leader();
            let machines = [node, leader.as_str()];
            machines.iter().for_each(|machine| drop(self.local.ok(&["local", "kill", machine])));
            drop(paused);
            machines.iter().for_each(|machine| drop(self.local.ok(&["local", "start", machine])));
        }
    }

    /// Does the work of the external attacher once. A failed request is repeated in the next round.
    fn sync_attachments(&mut self) -> Result<(), String> {
        let list: Value = serde_json::from_str(&self.kubectl.try_run("get volumeattachments -o json", &[])?)
            .map_err(|error| error.to_string())?;
        for attachment in list["items"].as_array().into_iter().flatten() {
            let node = attachment["spec"]["nodeName"].as_str().expect("a node");
            let name = attachment["metadata"]["name"].as_str().expect("a name");
            let patch = format!("patch volumeattachment {name} --type=merge");
            if attachment["metadata"]["deletionTimestamp"].is_string() {
                let mut state = self.drivers[node].state();
                assert!(state.staged.is_empty(), "the volume is detached from {node} while it is staged");
                state.attached.clear();
                drop(state);
                self.kill_once("detach", node, None);
                self.kubectl.try_run(&patch, &["-p", r#"{"metadata": {"finalizers": null}}"#])?;
            } else if attachment["status"]["attached"] != true {
                self.kubectl.try_run(&patch, &["-p", r#"{"metadata": {"finalizers": ["example.com/attacher"]}}"#])?;
                let is_elsewhere = self.drivers.iter().any(|(at, one)| *at != node && !one.state().attached.is_empty());
                assert!(!is_elsewhere, "the volume is attached to two nodes");
                self.drivers[node].state().attached.insert(HANDLE.into());
                self.kill_once("attach", node, None);
                let status = json!({"status": {"attached": true, "attachmentMetadata": {"node": node}}});
                self.kubectl.try_run(&patch, &["--subresource=status", "-p", &status.to_string()])?;
            }
        }
        Ok(())
    }

    /// Serves the drivers' calls and the attachments until the JSONPath `template` of `what` equals `expected`.
    fn run_until(&mut self, what: &str, template: &str, expected: &str) {
        eventually_promptly(&format!("{template} of {what} is {expected:?}"), || {
            while let Ok(call) = self.paused.try_recv() {
                self.kill_once(call.name, call.node, Some(call));
            }
            self.sync_attachments()?;
            let found = self.kubectl.get(what, template);
            if found == expected { Ok(()) } else { Err(found) }
        });
    }

    /// Runs an idempotent kubectl command, which may fail while the masters elect a leader.
    fn retry(&self, words: &str, last: &[&str]) -> String {
        eventually(words, || self.kubectl.try_run(words, last))
    }
}

/// Checks that a pod's `hostPath` prepares the root directory, and that mounts propagate through it in both directions.
fn check_mount_propagation(local: &LocalTestCluster, kubectl: &KubectlRunner) {
    let pods = root_dir(local, "node-1").join("pods");
    let mount = json!({"name": "pods", "mountPath": "/pods", "mountPropagation": "HostToContainer"});
    let volume = json!({"name": "pods", "hostPath": {"path": pods, "type": "Directory"}});
    let spec = json!({"nodeName": "node-1", "volumes": [volume]});
    kubectl.create(&[pod("driver", IDLE, json!({"volumeMounts": [mount]}), spec)]);
    kubectl.wait_for("pod/driver", READY, "True");
    // A `Bidirectional` mount needs a privileged pod, which a Docker Engine without all capabilities cannot start. This
    // container has the same mount.
    let bind = format!("type=bind,src={},dst=/pods,bind-propagation=rshared", pods.display());
    let perl =
        format!("mkdir($p = '/pods/p'); syscall({}, $t = 'tmpfs', $p, $t, 0, 0) == 0 or die $!", libc::SYS_mount);
    let options = ["run", "--rm", "--network=none", "--cap-add=SYS_ADMIN", "--security-opt=apparmor=unconfined"];
    run("docker", &[&options[..], &["--mount", &bind, IMAGE, "perl", "-e", &perl]].concat());
    kubectl.sh("driver", "grep ' /pods/p tmpfs' /proc/mounts && echo > /pods/p/file");
    kubectl.run("delete pod driver", &[]);
    assert!(pods.join("p/file").exists(), "the mount outlives the containers");
}

#[test]
fn a_csi_volume_follows_its_pod_while_the_kubelet_and_the_leader_are_killed() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(3, 2);
    let kubectl = KubectlRunner(local.kubeconfig());
    check_mount_propagation(&local, &kubectl);

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let storage = local.dir().join("storage");
    let (calls, paused) = mpsc::channel();
    let drivers = NODES.map(|node| (node, StrictCsiDriver::new(node, &storage, pause(node, calls.clone()))));
    let _servers = runtime.block_on(async { drivers.each_ref().map(|(node, one)| one.serve(&root_dir(&local, node))) });
    let mut cluster =
        CsiCluster { local: &local, kubectl, drivers: drivers.into(), paused, killed_at: BTreeSet::new() };
    for node in NODES {
        cluster.kubectl.wait_for(&format!("csinode/{node}"), "{.spec.drivers[0].topologyKeys[0]}", TOPOLOGY_KEY);
    }

    let object = |version: &str, kind: &str, name: &str, mut fields: Value| {
        (fields["apiVersion"], fields["kind"], fields["metadata"]["name"]) = (json!(version), json!(kind), json!(name));
        fields
    };
    let driver_spec = json!({"podInfoOnMount": true, "tokenRequests": [{"audience": "vault"}]});
    let class =
        json!({"provisioner": DRIVER, "volumeBindingMode": "WaitForFirstConsumer", "allowVolumeExpansion": true});
    let request = json!({"requests": {"storage": "1Gi"}});
    let claim = json!({"storageClassName": "strict", "accessModes": ["ReadWriteOnce"], "resources": request});
    let app = |name: &str, node: &str| {
        let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        let spec = json!({"volumes": volumes, "nodeSelector": {TOPOLOGY_KEY: node}});
        pod(name, IDLE, json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]}), spec)
    };
    cluster.kubectl.create(&[
        object("storage.k8s.io/v1", "CSIDriver", DRIVER, json!({"spec": driver_spec})),
        object("storage.k8s.io/v1", "StorageClass", "strict", class),
        object("v1", "PersistentVolumeClaim", "data", json!({"spec": claim})),
        app("writer", "node-1"),
    ]);
    cluster.kubectl.wait_for("pvc/data", r"{.metadata.annotations.volume\.kubernetes\.io/selected-node}", "node-1");
    let reference =
        json!({"namespace": "default", "name": "data", "uid": cluster.kubectl.get("pvc/data", "{.metadata.uid}")});
    let volume = json!({"storageClassName": "strict", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
        "claimRef": reference, "csi": {"driver": DRIVER, "volumeHandle": HANDLE}});
    cluster.kubectl.create(&[object("v1", "PersistentVolume", "disk", json!({"spec": volume}))]);
    cluster.run_until("pod/writer", READY, "True");
    cluster.retry("exec writer -- sh -c", &["echo kept > /data/file"]);
    let container = "{.status.containerStatuses[0].containerID} {.status.containerStatuses[0].state}";
    let before = cluster.retry("get pod writer -o", &[&format!("jsonpath={container}")]);
    let context =
        cluster.drivers["node-1"].state().published.values().next().expect("published").volume_context.clone();
    assert!(context["csi.storage.k8s.io/serviceAccount.tokens"].starts_with(r#"{"vault":{"token":"ey"#));

    cluster.retry("patch pvc data -p", &[r#"{"spec": {"resources": {"requests": {"storage": "2Gi"}}}}"#]);
    cluster.retry("patch pv disk -p", &[r#"{"spec": {"capacity": {"storage": "2Gi"}}}"#]);
    cluster.run_until("pvc/data", "{.status.capacity.storage}", "2Gi");
    cluster.run_until("pod/writer", container, &before);

    cluster.retry("delete pod writer --wait=false --ignore-not-found", &[]);
    cluster.run_until("pods", "{.items[*].metadata.name}", "");
    eventually("the second pod is created", || match cluster.kubectl.try_create(&[app("reader", "node-2")]) {
        Err(error) if !error.contains("AlreadyExists") => Err(error),
        _ => Ok(()),
    });
    cluster.run_until("pod/reader", READY, "True");
    assert_eq!(cluster.retry("exec reader -- cat /data/file", &[]), "kept\n");
    cluster.run_until("node/node-1", "{.status.volumesInUse}{.status.volumesAttached}", "");

    let all = ["attach", "detach", "expand", "publish", "stage", "unpublish", "unstage"];
    assert_eq!(cluster.killed_at, BTreeSet::from(all));
    for (node, driver) in &cluster.drivers {
        let state = driver.state();
        assert!(state.violations.is_empty(), "{node}: {:?} after {:?}", state.violations, state.calls);
    }
}
