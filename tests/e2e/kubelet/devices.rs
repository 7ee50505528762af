//! Checks a device plugin on a real cluster. The test is the plugin.

#[path = "../../../src/kubelet/devices/tests/plugin.rs"]
mod plugin;

use plugin::{FakePlugin, RESOURCE};
use serde_json::json;

use crate::fixtures::pods::{IDLE, KubectlRunner, pod};
use crate::support::{LocalTestCluster, text};

const AMOUNTS: &str = r"{.status.capacity.example\.com/fuse} {.status.allocatable.example\.com/fuse}";
const OPEN: &str = "exec 3<>/dev/fuse && echo $DEVICES";

/// Checks that each device goes to one pod that requests it, also after the only node and its plugin have restarted.
pub fn check_device_plugin(local: &LocalTestCluster, kubectl: &KubectlRunner) {
    let start_plugin = |devices: &str| {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.spawn(FakePlugin::new(devices, false).run(::kubelet::private_root_dir(&local.dir().join("node-1"))));
        runtime
    };
    let requesting = |name: &str| pod(name, IDLE, json!({"resources": {"limits": {RESOURCE: "1"}}}), json!({}));

    let plugin = start_plugin("a !b");
    kubectl.wait_for("node/node-1", AMOUNTS, "2 1");
    kubectl.create(&[requesting("first"), pod("plain", IDLE, json!({}), json!({}))]);
    assert_eq!(kubectl.sh("first", OPEN), "a");
    assert_eq!(kubectl.sh("plain", "test -e /dev/fuse || echo absent"), "absent");

    kubectl.create(&[requesting("second")]);
    kubectl.wait_for_output("describe pod second", "Insufficient example.com/fuse");
    let why = text(&local.hactl(&["why", "second"]).stdout);
    assert!(why.contains(RESOURCE), "{why}");
    kubectl.run("create quota fuse --hard=requests.example.com/fuse=2", &[]);
    kubectl.wait_for("quota/fuse", r"{.status.used.requests\.example\.com/fuse}", "2");
    assert!(kubectl.try_create(&[requesting("third")]).expect_err("rejected").contains("exceeded quota"));
    kubectl.run("delete quota fuse", &[]);

    drop(plugin);
    kubectl.wait_for("node/node-1", AMOUNTS, "0 0");
    local.ok(&["local", "kill", "node-1"]);
    local.ok(&["local", "start", "node-1"]);
    let _plugin = start_plugin("a b");
    assert_eq!(kubectl.sh("second", OPEN), "b");
    assert_eq!(kubectl.sh("first", OPEN), "a");
    assert_eq!(kubectl.get("pod/first", "{.status.containerStatuses[0].restartCount}"), "0");

    kubectl.create(&[requesting("third")]);
    kubectl.run("delete pod first", &[]);
    assert_eq!(kubectl.sh("third", OPEN), "a");
}
