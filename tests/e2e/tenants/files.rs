//! Tests that every file that a pod writes counts against its storage limit, and that no directory tree is too deep to
//! be removed.

use serde_json::{Value, json};

use super::TenantTestCluster;
use crate::fixtures::pods::{IDLE, READY, pod};
use crate::support::tools::IMAGE;

const IMAGE_WITH_VOLUME: &str = "hactl.test/files-volume:1";
/// More levels than a recursive removal has stack for, and than some Docker daemons have descriptors.
const DEPTH: usize = 21_000;

/// The tools image with `VOLUME /data`. It is removed from Docker on drop.
struct VolumeImage;

impl VolumeImage {
    fn build() -> Self {
        let script = r#"id=$(docker create "$0" sh) && docker commit -c 'VOLUME /data' $id "$1" && docker rm $id"#;
        crate::support::run("sh", &["-c", script, IMAGE, IMAGE_WITH_VOLUME]);
        Self
    }
}

impl Drop for VolumeImage {
    fn drop(&mut self) {
        // A failure only leaves an image behind.
        let _ = std::process::Command::new("docker").args(["rmi", "-f", IMAGE_WITH_VOLUME]).output();
    }
}

/// Returns a pod with a limit of 4 MiB that runs `open` in Perl and writes `megabytes` to the open handle `F`.
fn writer(name: &str, open: &str, megabytes: u32) -> Value {
    let program = format!("{open}; print F 'x' x 1e6 for 1..{megabytes}; sleep 100000");
    let container = json!({
        "image": IMAGE_WITH_VOLUME,
        "command": ["perl", "-e", program],
        "resources": {"limits": {"ephemeral-storage": "4Mi"}},
    });
    pod(name, "", container, json!({"terminationGracePeriodSeconds": 0}))
}

pub fn run(cluster: &TenantTestCluster) {
    let _image = VolumeImage::build();
    let kubectl = cluster.namespace("files");
    let volumes = json!([{"name": "v", "emptyDir": {}}]);
    let mut sub_path = writer("deleted-sub-path", "unlink '/v/f'; open F, '>/f'; print F 'x' x 6e6; close F", 0);
    let mount = json!({"name": "v", "mountPath": "/v"});
    sub_path["spec"]["volumes"] = volumes.clone();
    sub_path["spec"]["initContainers"] =
        json!([{"name": "init", "image": IMAGE, "command": ["sh", "-c", ": > /v/f"], "volumeMounts": [mount]}]);
    sub_path["spec"]["containers"][0]["volumeMounts"] =
        json!([mount, {"name": "v", "mountPath": "/f", "subPath": "f"}]);
    let offenders = [
        writer("long-path", "for (1..20) { mkdir 'd' x 250; chdir 'd' x 250 } open F, '>f'", 6),
        writer("image-volume", "open F, '>/data/f'", 6),
        writer("log", "open F, '>&STDOUT'", 6),
        writer("hostname", "open F, '>>/etc/hostname'", 6),
        writer("deleted", "open F, '>/tmp/f'; unlink '/tmp/f'", 6),
        sub_path,
    ];
    let nest = format!("for (qw(/v /tmp)) {{ chdir; for (1..{DEPTH}) {{ mkdir q(d); chdir q(d) or die }} }}");
    let deep = pod(
        "deep",
        &format!("perl -e '{nest}' && echo nested; {IDLE}"),
        json!({"volumeMounts": [mount, {"name": "v", "mountPath": "/s", "subPath": "s"}]}),
        json!({"volumes": volumes}),
    );
    // Shared memory is not ephemeral storage.
    let modest = writer("modest", "open F, '>/dev/shm/f'; unlink '/dev/shm/f'", 6);
    kubectl.create(&[&[modest, deep], &offenders[..]].concat());

    kubectl.wait_for_output("logs deep", "nested");
    // runc starts no container while the node's mount table has a line of 64 KiB.
    kubectl.sh(
        "deep",
        "perl -e 'chdir q(/v); for (1..300) { mkdir q(x) x 250; chdir q(x) x 250 } rename q(/v/s), q(s) or die'",
    );
    let table = std::fs::read("/proc/self/mountinfo").expect("the mount table");
    assert!(table.split(|byte| *byte == b'\n').all(|line| line.len() < 64 << 10));
    kubectl.run("delete pod deep --wait=false", &[]);
    kubectl.wait_for_output("get pod deep", "NotFound");
    for offender in &offenders {
        let name = offender["metadata"]["name"].as_str().expect("a name");
        kubectl.wait_for(&format!("pod/{name}"), "{.status.reason}", "Evicted");
    }
    kubectl.wait_for("pod/modest", READY, "True");
}
