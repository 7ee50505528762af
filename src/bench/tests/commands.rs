//! Tests of `hactl-bench` that need no cluster.
//!
//! `cargo test` builds a package's binary only if the package has an integration test. The tests of the package `hactl`
//! that run this binary against a cluster therefore depend on this file.

#![expect(clippy::disallowed_methods, reason = "tests need no supervision")]

use std::process::Command;

/// Runs hactl-bench, expects failure and returns its standard error.
fn fails(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_hactl-bench")).args(arguments).output().expect("run hactl-bench");
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_missing_or_unreachable_etcd_is_named() {
    assert!(fails(&["etcd-put"]).contains("--endpoints"));
    assert!(fails(&["etcd-put", "--endpoints", "127.0.0.1:1"]).contains("127.0.0.1:1"));
}

#[test]
fn only_an_unoptimized_build_warns() {
    let stderr = fails(&["etcd-put"]);
    assert_eq!(stderr.contains("not optimized"), cfg!(debug_assertions), "{stderr}");
}
