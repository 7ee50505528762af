//! Tests of a tenant's images and containers on real Docker: names, users, stop signals, capabilities and process
//! limits.

use serde_json::{Value, json};

use super::TenantTestCluster;
use crate::fixtures::pods::{IDLE, pod};
use crate::support;
use crate::support::tools::IMAGE;

const WAITING: &str = "{.status.containerStatuses[0].state.waiting.reason}";
/// Prints whether a raw ICMP socket can be opened, then sends an echo request as `ping` does and prints the reply's
/// type.
const PING: &str = r#"perl -e 'print socket(R, 2, 3, 1) ? "raw " : "no-raw "; socket(S, 2, 2, 1) or die $!;
    send(S, pack("Cx7", 8), 0, pack("SxxC4x8", 2, 127, 0, 0, 1)) or die $!; recv(S, $reply, 64, 0); print ord $reply'"#;

/// The tools image with additional Dockerfile instructions. It is removed from Docker on drop.
struct DerivedImage(String);

impl DerivedImage {
    fn new(tag: &str, changes: &[&str]) -> Self {
        let name = format!("hactl.test/tenant-{}:{tag}", std::process::id());
        let script =
            r#"set -e; id=$(docker create "$0" sh); name=$1; shift; docker commit "$@" $id $name; docker rm $id"#;
        support::run("sh", &[&["-c", script, IMAGE, &name], changes].concat());
        Self(name)
    }
}

impl Drop for DerivedImage {
    fn drop(&mut self) {
        // If the test failed and a container still uses the image, this only removes the tag.
        let _ = std::process::Command::new("docker").args(["rmi", "-f", &self.0]).output();
    }
}

pub fn run(cluster: &TenantTestCluster) {
    let kubectl = cluster.namespace("images");
    let root = DerivedImage::new("root", &["-c", "USER 00"]);
    let odd = DerivedImage::new("odd", &["-c", "USER +01000", "-c", "LABEL hactl.io/role=init"]);
    let one = |name: &str, container: Value| pod(name, IDLE, container, json!({}));
    let non_root = |image: &DerivedImage| json!({"image": image.0, "securityContext": {"runAsNonRoot": true}});
    let doubling = (0..40).map(|n| json!({"name": "V", "value": if n == 0 { "x" } else { "$(V)$(V)" }}));
    kubectl.create(&[
        one("path", json!({"image": "../version#"})),
        one("root", non_root(&root)),
        one("doubling", json!({"env": Value::from_iter(doubling)})),
        one("odd", non_root(&odd)),
        one("plain", json!({})),
    ]);
    kubectl.wait_for("pod/path", WAITING, "InvalidImageName");
    kubectl.wait_for_output("events --for pod/root", "image will run as root");
    kubectl.wait_for_output("events --for pod/doubling", "exceeds the limit of 4194304 bytes");

    assert_eq!(kubectl.sh("odd", "perl -e 'print $<'"), "1000");
    assert_eq!(kubectl.get("pod/odd", "{.status.containerStatuses[0].image}"), odd.0);
    assert_eq!(kubectl.sh("odd", PING), "no-raw 0");
    assert_eq!(kubectl.sh("plain", PING), "no-raw 0");
    let limit = kubectl.sh("plain", "cat /sys/fs/cgroup/pids.max || cat /sys/fs/cgroup/pids/pids.max");
    assert!(limit.parse::<u64>().is_ok(), "the limit of processes is {limit}");
    kubectl.run("delete pods --all", &[]);
}
