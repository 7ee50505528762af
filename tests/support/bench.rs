//! Runs the built `hactl-bench` binary against the cluster of a kubeconfig.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use super::text;

/// Returns the path of hactl-bench, which another package builds.
pub fn program() -> PathBuf {
    let program = Path::new(env!("CARGO_BIN_EXE_hactl")).with_file_name("hactl-bench");
    assert!(program.exists(), "{} is not built; test the whole workspace", program.display());
    program
}

fn run(kubeconfig: &Path, arguments: &[&str]) -> Output {
    Command::new(program()).args(arguments).env("KUBECONFIG", kubeconfig).output().expect("run hactl-bench")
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
