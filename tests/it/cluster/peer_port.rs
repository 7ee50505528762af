//! Tests that a master whose peer port cannot be reached is rejected before it joins.

use crate::support::{LocalTestCluster, reserve_port, text};

#[test]
fn a_join_with_an_unreachable_peer_port_names_the_port_and_changes_nothing() {
    let local = LocalTestCluster::up(1, 0);
    let printed = local.ok(&["cluster", "token", "create", "--master"]);
    let token = printed.split_whitespace().find(|word| word.starts_with("hactl-")).expect("a token");
    let (port, _reservation) = reserve_port();
    let data_dir = local.dir().join("joiner");

    // The master listens on one loopback address and advertises another.
    let output = std::process::Command::new("timeout")
        .args(["60", crate::support::HACTL, "cluster", "join", &local.address("master-1"), "--master", "--foreground"])
        .args(["--token", token, "--node-name", "joiner", "--advertise", "127.0.0.2"])
        .args(["--listen-api", "127.0.0.1:0", "--listen-peer", &format!("127.0.0.1:{port}"), "--data-dir"])
        .arg(&data_dir)
        .output()
        .expect("run hactl");
    let error = text(&output.stderr);
    assert!(error.contains(&format!("allow incoming TCP port {port} here")), "{error}");
    assert!(!output.status.success() && !error.contains("recover") && !data_dir.exists(), "{error}");
    assert!(!local.ok(&["cluster", "status"]).contains("joiner"));
}
