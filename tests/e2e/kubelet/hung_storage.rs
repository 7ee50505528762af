//! Tests a node with a volume whose file system stops responding.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::fixtures::pods::{IDLE, KubectlRunner, READY, pod};
use crate::support::tools::TestToolsImage;
use crate::support::{LocalTestCluster, eventually, run, text};

const DISK_REASON: &str = "{.status.conditions[?(@.type=='DiskProblem')].reason}";
const CONTAINER_ID: &str = "{.status.containerStatuses[0].containerID}";

/// A FUSE file system that hangs while a file exists. Dropping it unmounts it.
struct HangingFileSystem(Child);

impl HangingFileSystem {
    fn mount(point: &Path, switch: &Path) -> Self {
        std::fs::create_dir(point).expect("a directory");
        let mut command = Command::new("python3");
        command.args(["-c", include_str!("hanging_fs.py")]).args([point, switch]);
        let mut server = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("run python3"));
        let mut line = String::new();
        BufReader::new(server.0.stdout.take().expect("stdout")).read_line(&mut line).expect("a line");
        assert_eq!(line, "mounted\n");
        server
    }
}

impl Drop for HangingFileSystem {
    fn drop(&mut self) {
        // Waiting closes the standard input.
        self.0.wait().expect("the server ends");
    }
}

#[test]
#[ignore = "run by `make test-long SUITE=recovery`"]
fn a_hung_volume_is_named_and_blocks_only_its_pods() {
    let _tools = TestToolsImage::load();
    let local = LocalTestCluster::up(1, 1);
    let kubectl = KubectlRunner(local.kubeconfig());
    let point = local.dir().join("share");
    let switch = local.dir().join("hang");
    let _share = HangingFileSystem::mount(&point, &switch);
    let user = |name: &str, script: &str| {
        let mounts = json!({"volumeMounts": [{"name": "data", "mountPath": "/data"}]});
        pod(name, script, mounts, json!({"volumes": [{"name": "data", "hostPath": {"path": point}}]}))
    };
    let expect_report = |is_expected: bool| {
        for command in ["cluster status -o json", "why pod/idle"] {
            eventually(&format!("hactl {command} names the volume: {is_expected}"), || {
                let output = text(&local.hactl(&Vec::from_iter(command.split(' '))).stdout);
                let is_named = output.contains(&point.display().to_string());
                if !output.is_empty() && is_named == is_expected { Ok(()) } else { Err(output) }
            });
        }
    };
    kubectl.create(&[user("idle", IDLE), user("reader", "while :; do test -e /data/file; sleep 1; done")]);
    kubectl.wait_for("pod/idle", READY, "True");
    kubectl.wait_for("pod/reader", READY, "True");
    let container = kubectl.get("pod/idle", CONTAINER_ID);

    std::fs::write(&switch, "").expect("written");
    kubectl.create(&[user("late", IDLE)]);
    kubectl.wait_for("node/node-1", DISK_REASON, "VolumeStalled");
    kubectl.wait_for_output("describe pod idle", "VolumeStalled");
    kubectl.wait_for_output("describe pod late", "FailedMount");
    expect_report(true);
    let probes = run("pgrep", &["-fc", &format!("^stat -f -- {}", point.display())]);
    assert_eq!(probes.trim(), "1");

    // The node restarts and works beside a container that cannot be killed.
    kubectl.run("delete pod reader --grace-period=1 --wait=false", &[]);
    kubectl.wait_for_output("describe pod reader", "Killing");
    local.ok(&["local", "kill", "node-1"]);
    local.ok(&["local", "start", "node-1"]);
    kubectl.create(&[pod("other", IDLE, json!({}), json!({}))]);
    kubectl.sh("other", "true");
    kubectl.run("get --raw /api/v1/nodes/node-1/proxy/stats/summary", &[]);
    kubectl.run("delete pod other", &[]);
    kubectl.wait_for("node/node-1", DISK_REASON, "VolumeStalled");
    assert_eq!(kubectl.get("node/node-1", READY), "True");

    std::fs::remove_file(&switch).expect("removed");
    kubectl.wait_for("pod/late", READY, "True");
    kubectl.wait_for_output("get pod reader", "NotFound");
    expect_report(false);
    assert_eq!(kubectl.get("pod/idle", CONTAINER_ID), container);
}
