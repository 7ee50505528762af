//! Tests that a node keeps Secret volumes in memory and encrypts Secrets in its checkpoint.

use std::io::Write as _;
use std::process::{Command, Stdio};

use base64::Engine as _;

use crate::support::{LocalTestCluster, eventually, text};

const PLAIN: &str = "correct-horse-battery-of-the-node";

#[test]
fn a_secret_is_never_written_to_disk_in_clear() {
    let local = LocalTestCluster::up(1, 1);
    let objects = format!(
        "apiVersion: v1\nkind: Secret\nmetadata: {{name: password}}\nstringData: {{value: {PLAIN}}}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {{name: reader}}\nspec:\n  containers:\n  - name: web\n    image: hactl.local/sample:1\n    \
         volumeMounts: [{{name: keys, mountPath: /keys}}]\n  volumes:\n  - name: keys\n    secret: {{secretName: password}}\n"
    );
    let file = local.dir().join("objects.yaml");
    std::fs::File::create(&file).and_then(|mut file| file.write_all(objects.as_bytes())).expect("write");
    local.kubectl(&["apply", "-f", file.to_str().expect("a path")]);
    std::fs::remove_file(&file).expect("remove");
    local.kubectl(&["wait", "--for=condition=Ready", "pod/reader", "--timeout=180s"]);

    // The pod's volume is a tmpfs that holds the Secret.
    let data_dir = local.dir().join("node-1");
    let volume = eventually("the volume is mounted", || {
        let mounts = std::fs::read_to_string("/proc/self/mounts").expect("mounts");
        // Another test has a volume of the same name.
        let mut below = mounts.lines().filter(|line| line.contains(data_dir.to_str().expect("a path")));
        let own = below.find(|line| line.starts_with("tmpfs") && line.contains("/volumes/keys"));
        own.and_then(|line| line.split_whitespace().nth(1)).map(str::to_owned).ok_or(mounts)
    });
    assert!(volume.starts_with(data_dir.to_str().expect("a path")), "{volume}");
    assert_eq!(std::fs::read_to_string(format!("{volume}/value")).expect("the secret"), PLAIN);

    // A support bundle has the node's files, fetched over its session, and not the Secret.
    let bundle = local.dir().join("bundle.tar.gz").display().to_string();
    local.ok(&["support-bundle", "-o", &bundle]);
    let files = crate::support::run("tar", &["-xzOf", &bundle]);
    for part in ["Missing: nothing", "installed as node", "masters respond at", "table ip hactl-", "storage_driver"] {
        assert!(files.contains(part), "no {part:?} in the bundle");
    }
    assert!(!files.contains(PLAIN) && !files.contains("do not accept this node"));

    // Stored data is encrypted: no file on the node's or the master's disk contains the text or its base64.
    eventually("the assignment is saved", || match data_dir.join("kubelet/saved").exists() {
        true => Ok(()),
        false => Err("no file yet"),
    });
    let encoded = base64::engine::general_purpose::STANDARD_NO_PAD.encode(PLAIN);
    for dir in [data_dir, local.dir().join("master-1")] {
        let found = Command::new("find")
            .arg(&dir)
            .args(["-xdev", "-type", "f", "-exec", "grep", "-laF", "-e", PLAIN, "-e"])
            .arg(encoded.trim_end_matches('='))
            .args(["{}", "+"])
            .stdin(Stdio::null())
            .output()
            .expect("find");
        assert_eq!(text(&found.stdout), "", "{}", dir.display());
    }
}
