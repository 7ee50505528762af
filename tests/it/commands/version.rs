//! Tests that a build which is not optimized says so where it matters, and keeps its output readable by programs.

use std::process::{Command, Output};

use crate::support::{LocalTestCluster, text};

/// Runs the binary that has the same profile as this test.
fn hactl(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_hactl")).args(arguments).output().expect("run hactl")
}

#[test]
fn an_unoptimized_build_warns_once_and_names_the_remedy() {
    // The directory seems to belong to a cluster, so `init` and `join` fail before they change this machine.
    let dir = tempfile::tempdir().expect("dir");
    std::fs::write(dir.path().join("hactl.json"), "").expect("write");
    let path = dir.path().to_str().expect("a path");
    let token = rpc::token::JoinToken::generate(&"0".repeat(64)).expect("a token").to_string();
    let machine = ["--foreground", "--node-name", "m", "--advertise", "127.0.0.1", "--data-dir", path];

    for command in [
        vec!["version"],
        [&["cluster", "init"][..], &machine[..]].concat(),
        [&["cluster", "join", "127.0.0.1:1", "--master", "--token", token.as_str()][..], &machine[..]].concat(),
    ] {
        let stderr = text(&hactl(&command).stderr);
        for part in ["not optimized", "`make build`"] {
            assert_eq!(stderr.matches(part).count(), usize::from(cfg!(debug_assertions)), "{command:?}: {stderr}");
        }
    }
}

#[test]
fn the_warning_does_not_disturb_programs_that_read_the_version() {
    assert_eq!(text(&hactl(&["version"]).stdout).lines().count(), 1);

    let output = hactl(&["version", "-o", "json"]);
    assert_eq!(text(&output.stderr), "");
    let version: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(version["optimized"].as_bool(), Some(!cfg!(debug_assertions)));
}

#[test]
fn local_up_says_that_a_running_cluster_keeps_its_binary() {
    const WARNING: &str = "still runs the binary that started it";
    let local = LocalTestCluster::up(1, 0);
    let dir = tempfile::tempdir().expect("dir");
    let copy = dir.path().join("hactl");
    // Another process writes the copy, so that no child of this one inherits a file that is open for writing.
    crate::support::run("cp", &[env!("CARGO_BIN_EXE_hactl"), copy.to_str().expect("a path")]);
    let with_copy = |verb: &str| {
        let output = Command::new(&copy).args(["local", verb, "--dir"]).arg(local.dir()).output().expect("run hactl");
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stderr)
    };

    assert!(with_copy("up").contains(WARNING));
    with_copy("down");
    assert!(!with_copy("up").contains(WARNING));
}
