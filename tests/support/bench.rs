//! Runs the built `hactl-bench` binary against the cluster of a kubeconfig.

use std::path::Path;
use std::process::{Command, Output};

use super::text;

pub const HACTL_BENCH: &str = env!("CARGO_BIN_EXE_hactl-bench");

fn run(kubeconfig: &Path, arguments: &[&str]) -> Output {
    Command::new(HACTL_BENCH).args(arguments).env("KUBECONFIG", kubeconfig).output().expect("run hactl-bench")
}

/// Runs hactl-bench, expects success and returns its standard output.
pub fn ok(kubeconfig: &Path, arguments: &[&str]) -> String {
    let output = run(kubeconfig, arguments);
    assert!(output.status.success(), "hactl-bench {}: {}", arguments.join(" "), text(&output.stderr));
    text(&output.stdout)
}

/// Runs hactl-bench, expects failure and returns its standard error.
pub fn fails(kubeconfig: &Path, arguments: &[&str]) -> String {
    let output = run(kubeconfig, arguments);
    assert!(!output.status.success(), "hactl-bench {} succeeded: {}", arguments.join(" "), text(&output.stdout));
    text(&output.stderr)
}
