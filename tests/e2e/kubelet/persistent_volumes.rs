//! Tests of PersistentVolumeClaims whose data outlives pods: on a local directory of one node, and on a Docker volume
//! driver. A backup agent finds them where Velero looks. A loop device serves as a raw block volume.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;

use serde_json::{Value, json};

use crate::fixtures::pods::{IDLE, KubectlRunner, pod};
use crate::support::tools::{IMAGE, TestToolsImage};
use crate::support::{LocalTestCluster, eventually, run};

fn volume_and_claim(name: &str, mut spec: Value) -> [Value; 2] {
    (spec["capacity"], spec["accessModes"]) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
    spec["storageClassName"] = json!(name);
    let wanted = json!({"storageClassName": name, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    [("PersistentVolume", spec), ("PersistentVolumeClaim", wanted)]
        .map(|(kind, spec)| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}))
}

fn pod_with_claim(name: &str, claim: &str, read_only: bool) -> Value {
    let mounts =
        json!([{"name": "data", "mountPath": "/data"}, {"name": "data", "mountPath": "/part", "subPath": "part"}]);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}}]);
    let spec = json!({"volumes": volumes, "securityContext": {"runAsUser": 1000, "fsGroup": 2000}});
    pod(name, IDLE, json!({"volumeMounts": mounts}), spec)
}

/// Returns a pod with the name of its node and the mount of Velero's node agent.
fn backup_agent(local: &LocalTestCluster, node: &str) -> Value {
    let pods = ::kubelet::private_root_dir(&local.dir().join(node)).join("pods");
    let mounts = json!([{"name": "pods", "mountPath": "/host_pods", "mountPropagation": "HostToContainer"}]);
    let spec = json!({"nodeName": node, "volumes": [{"name": "pods", "hostPath": {"path": pods}}]});
    pod(node, IDLE, json!({"volumeMounts": mounts}), spec)
}

/// Checks that the node's backup agent reads and writes the claim of the pod `writer`, and that the claim reports it.
fn check_backup_and_usage(kubectl: &KubectlRunner, node: &str, claim: &str) {
    let uid = kubectl.get("pod/writer", "{.metadata.uid}");
    let path = if claim == "disk" { "local-volume/disk" } else { "csi/driver/mount" };
    let restore = "perl -e 'print 1 x 2**21' > restored";
    let script = format!("cd /host_pods/{uid}/volumes/kubernetes.io~{path} && {restore} && cat part/file");
    assert_eq!(kubectl.sh(node, &script), "kept");
    kubectl.sh("writer", "test -s /data/restored");

    eventually("the claim reports its own usage", || {
        let summary = kubectl.try_run(&format!("get --raw /api/v1/nodes/{node}/proxy/stats/summary"), &[])?;
        let parsed: Value = serde_json::from_str(&summary).expect("JSON");
        let mut volumes = parsed["pods"].as_array().into_iter().flatten().map(|pod| &pod["volume"][0]);
        let volume = volumes.find(|volume| volume["pvcRef"]["name"] == claim).ok_or(summary.clone())?;
        let mebibytes = ["usedBytes", "capacityBytes"].map(|field| volume[field].as_u64().map(|bytes| bytes >> 20));
        if mebibytes == [Some(2), Some(1024)] { Ok(()) } else { Err(volume.to_string()) }
    });
}

/// A loop device, by its path, that is detached when the test ends.
struct LoopDevice(String);

impl LoopDevice {
    fn new(file: &Path) -> Self {
        std::fs::write(file, [b'\n'; 4096]).expect("written");
        Self(run("losetup", &["--find", "--show", file.to_str().expect("a path")]))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        run("losetup", &["--detach", &self.0]);
    }
}

/// Checks a `local` block volume in an init container and a read-only pod, and that it opens no other device.
fn check_block_volume(local: &LocalTestCluster, kubectl: &KubectlRunner, node_term: &Value) {
    let disk = LoopDevice::new(&local.dir().join("block"));
    let other = LoopDevice::new(&local.dir().join("other-block"));
    let source = json!({"local": {"path": disk.0}, "nodeAffinity": {"required": {"nodeSelectorTerms": [node_term]}}});
    let mut objects = volume_and_claim("block", source);
    for object in &mut objects {
        object["spec"]["volumeMode"] = json!("Block");
    }
    kubectl.create(&objects);

    let at = |path: &str| json!([{"name": "v", "devicePath": path}]);
    let volumes = |read_only: bool| {
        let claim = json!({"claimName": "block", "readOnly": read_only});
        json!([{"name": "v", "persistentVolumeClaim": claim}, {"name": "other", "hostPath": {"path": other.0}}])
    };
    let command = ["sh", "-c", "test -b /osd && echo kept > /osd"];
    let init = json!({"name": "init", "image": IMAGE, "command": command, "volumeDevices": at("/osd")});
    let main = json!({"volumeDevices": at("/dev/xvda"), "volumeMounts": [{"name": "other", "mountPath": "/other"}]});
    kubectl.create(&[
        pod("osd", IDLE, main.clone(), json!({"initContainers": [init], "volumes": volumes(false)})),
        pod("viewer", IDLE, main, json!({"volumes": volumes(true)})),
    ]);
    assert_eq!(kubectl.sh("osd", "cat /other || echo refused; cat /dev/xvda"), "refused\nkept");
    assert_eq!(kubectl.sh("viewer", "echo lost > /dev/xvda || echo refused; cat /dev/xvda"), "refused\nkept");
    kubectl.run("delete pod osd viewer", &[]);
}

#[test]
fn data_in_a_claim_outlives_its_pod() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(1, 2);
    let kubectl = KubectlRunner(local.kubeconfig());
    let nodes = ["node-1", "node-2"];
    kubectl.create(&nodes.map(|node| backup_agent(&local, node)));
    let check_no_other_pod = |node: &str| {
        let uid = kubectl.get(&format!("pod/{node}"), "{.metadata.uid}");
        assert_eq!(kubectl.sh(node, "cd /host_pods && echo *"), uid);
    };
    nodes.into_iter().for_each(check_no_other_pod);

    let [disk, device, outside] = ["disk", "device", "outside"].map(|name| local.dir().join(name));
    [&disk, &device, &outside].iter().for_each(|dir| std::fs::create_dir(dir).expect("a directory"));
    symlink(&outside, disk.join("link")).expect("a link");
    let handle = format!("hactl-test-{}", std::process::id());
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-2"]}]});
    let options = json!({"driver": "local", "type": "none", "o": "bind", "device": device});
    for (claim, dir, source) in [
        ("disk", &disk, json!({"local": {"path": disk}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}})),
        (
            "driver",
            &device,
            json!({"csi": {"driver": "docker.hactl.io", "volumeHandle": handle, "volumeAttributes": options}}),
        ),
    ] {
        kubectl.create(&[pod_with_claim("writer", claim, false)]);
        kubectl.wait_for_output("describe pod writer", &format!("persistentvolumeclaim {claim:?} not found"));
        kubectl.create(&volume_and_claim(claim, source));
        kubectl.sh("writer", "echo kept > /part/file");
        assert_eq!(kubectl.get("pod/writer", r"{.metadata.annotations.hactl\.io/at-most-once}"), "", "not fenced");
        let node = kubectl.get("pod/writer", "{.spec.nodeName}");
        assert!(claim != "disk" || node == "node-2", "where its volume is");
        check_backup_and_usage(&kubectl, &node, claim);
        let mut intruder = pod_with_claim("intruder", claim, false);
        intruder["spec"]["nodeName"] = json!(if node == "node-1" { "node-2" } else { "node-1" });
        assert!(kubectl.try_create(&[intruder]).expect_err("refused").contains("is used by pod writer"));
        kubectl.run("delete pod writer", &[]);

        kubectl.create(&[pod_with_claim("reader", claim, true)]);
        assert_eq!(kubectl.sh("reader", "cat /data/part/file; echo > /data/new || echo refused"), "kept\nrefused");
        kubectl.run("delete pvc --wait=false", &[claim]);
        kubectl.wait_for_output(&format!("get pvc {claim}"), "Terminating");
        kubectl.run("delete pod reader", &[]);
        kubectl.wait_for(&format!("pv/{claim}"), "{.status.phase}", "Released");
        assert_eq!(dir.join("part/file").metadata().expect("the data stays").gid(), 2000);
    }
    check_block_volume(&local, &kubectl, &term);
    nodes.into_iter().for_each(check_no_other_pod);
    assert_ne!(outside.metadata().expect("a directory").gid(), 2000, "no link is followed");
    run("docker", &["volume", "rm", &handle]);
}
