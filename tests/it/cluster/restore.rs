//! Tests that a restore leaves one cluster with no further command, and keeps what that still knows.

use std::process::{Command, Stdio};

use super::recovery::MasterProcess;
use crate::support::{HACTL, LocalTestCluster, eventually, reserve_port, text};

fn wait_for_voters(local: &LocalTestCluster, count: usize) {
    eventually("all masters vote", || {
        let status = text(&local.hactl(&["cluster", "status", "-o", "json"]).stdout);
        let has_all = status.matches(r#""voter": true"#).count() == count && !status.contains("MasterUnreachable");
        if has_all { Ok(()) } else { Err(status) }
    });
}

fn apply(local: &LocalTestCluster, object: &serde_json::Value) {
    let file = local.dir().join("object.json");
    std::fs::write(&file, object.to_string()).expect("written");
    local.ok(&["apply", "-f", file.to_str().expect("a path")]);
}

fn lease(holder: &str) -> serde_json::Value {
    serde_json::json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "lock"},
        "spec": {"holderIdentity": holder}})
}

#[test]
fn a_master_restores_its_own_snapshot_and_the_others_follow() {
    let local = LocalTestCluster::up(3, 0);
    let path = |name: &str| local.dir().join(name).display().to_string();
    let secret = serde_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "precious"},
        "stringData": {"password": "hunter2"}});
    apply(&local, &secret);
    apply(&local, &lease("former"));
    local.ok(&["cluster", "snapshot", "save", &path("all.snapshot")]);

    local.ok(&["delete", "secret", "precious"]);
    apply(&local, &lease("current"));
    local.ok(&["cluster", "certs", "rotate-issuers"]);
    let issuers = std::fs::read(path("master-1/pki/client-issuer.pem")).expect("the issuers");

    // It shows first what it takes back, and needs no recovery key.
    let restore = ["cluster", "snapshot", "restore", &path("all.snapshot"), "--data-dir", &path("master-1")];
    let asked = local.hactl(&restore);
    assert!(!asked.status.success() && text(&asked.stderr).contains("Add --yes"), "{asked:?}");
    assert!(text(&asked.stdout).contains("will return:\n  secrets default/precious\n"), "{asked:?}");
    let printed = local.ok(&[&restore[..], &["--yes"]].concat());
    wait_for_voters(&local, 3);

    assert!(local.ok(&["get", "secret", "precious", "-o", "json"]).contains("aHVudGVyMg=="));
    assert!(local.ok(&["get", "lease", "lock", "-o", "json"]).contains("current"));
    assert_eq!(std::fs::read(path("master-1/pki/client-issuer.pem")).expect("the issuers"), issuers);

    // The restore can be undone.
    let undo = printed.lines().find_map(|line| line.strip_prefix("to undo the restore, restore ")).expect(&printed);
    local.ok(&["cluster", "snapshot", "restore", undo, "--data-dir", &path("master-2"), "--yes"]);
    wait_for_voters(&local, 3);
    assert!(local.fails(&["get", "secret", "precious"]).contains("not found"));
}

#[test]
fn a_master_that_returns_joins_the_one_that_was_restored_elsewhere() {
    let local = LocalTestCluster::up(1, 0);
    let path = |name: &str| local.dir().join(name).display().to_string();
    apply(&local, &lease("former"));
    local.ok(&["cluster", "snapshot", "save", &path("all.snapshot")]);

    let reserved = [reserve_port(), reserve_port()];
    let [api, peer] = reserved.each_ref().map(|(port, _)| format!("127.0.0.1:{port}"));
    let restore =
        ["cluster", "snapshot", "restore", &path("all.snapshot"), "--recovery-key-file", &path("recovery.key")];
    let place = ["--node-name", "new", "--advertise", "127.0.0.1", "--listen-api", &api, "--listen-peer", &peer];
    let data_dir = path("new");
    let restore = [&restore[..], &place, &["--data-dir", &data_dir]].concat();
    let rejected = local.fails(&restore);
    assert!(rejected.contains("still serves") && rejected.contains(&local.address("master-1")), "{rejected}");

    local.ok(&["local", "kill", "master-1"]);
    local.ok(&restore);
    local.ok(&["local", "start", "master-1"]);
    let mut run = Command::new(HACTL);
    run.args(["run", "--data-dir", &data_dir]).stdin(Stdio::null()).stderr(Stdio::null());
    let _restored = MasterProcess(run.spawn().expect("run hactl"));

    local.wait_for_log("master-1", "rejoined the cluster");
    wait_for_voters(&local, 2);
    assert!(
        !local.ok(&["get", "lease", "lock", "-o", "json"]).contains(r#""holderIdentity""#),
        "nobody holds the lock"
    );
}
