//! Tests that `init` and `join` report all failed preflight checks at once, before they change anything.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use crate::support::{HACTL, LocalTestCluster, text};

/// Runs a command that must fail on a machine without Docker and nft whose API port is taken. Returns its stderr.
fn on_unfit_machine(arguments: &[&str], data_dir: &Path) -> String {
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind");
    let output = Command::new("timeout")
        .args(["120", "env", "PATH=/nonexistent", HACTL, "cluster"])
        .args(arguments)
        .args([
            "--foreground",
            "--node",
            "--node-name",
            "unfit",
            "--advertise",
            "127.0.0.1",
            "--listen-peer",
            "127.0.0.1:0",
        ])
        .args(["--listen-api", &taken.local_addr().expect("address").to_string()])
        .args(["--docker-host", "unix:///nonexistent/docker.sock", "--data-dir"])
        .arg(data_dir)
        .output()
        .expect("run hactl");
    let error = text(&output.stderr);
    assert!(output.status.code() == Some(1) && !data_dir.exists(), "{error}");
    error
}

#[test]
fn all_findings_are_reported_at_once_and_nothing_changes() {
    let local = LocalTestCluster::up(1, 0);
    let printed = local.ok(&["cluster", "token", "create", "--master", "--node"]);
    let token = printed.split_whitespace().find(|word| word.starts_with("hactl-")).expect("a token");
    let address = local.address("master-1");
    let data_dir = local.dir().join("unfit");
    let join = ["join", &address, "--master", "--token", token];
    for command in [&["init"][..], &join[..]] {
        let error = on_unfit_machine(command, &data_dir);
        assert!(error.contains("  - [docker] no Docker Engine answers") && error.contains("  - [ports] "), "{error}");
        // Without root, nft is not tried.
        assert!(error.contains("install the package nftables") || error.contains("  - [privileges] "), "{error}");
    }
    let error = on_unfit_machine(&[&join[..], &["--ignore-preflight-errors=Docker"]].concat(), &data_dir);
    assert!(error.contains("warning: [docker]") && error.contains("  - [ports] "), "{error}");
    assert!(!local.ok(&["cluster", "status"]).contains("unfit"));
}
