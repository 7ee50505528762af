//! A three-machine installation on Debian machines with systemd and Docker 26 (`tests/lab`),
//! and the stability scenarios on it. `make test-long SUITE=stability` runs the full-length scenario.

use std::process::Command;

use parking_lot::Mutex;

const RUN: [&str; 3] = ["run", "--target", "systemd"];

/// Two labs at once would starve each other on a small machine.
static ONE_LAB: Mutex<()> = Mutex::new(());

/// Runs `chaos`. Returns its exit code and everything that it printed.
fn run(configure: impl FnOnce(&mut Command) -> &mut Command) -> (Option<i32>, String) {
    let _alone = ONE_LAB.lock();
    let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
    let output = configure(&mut command).output().expect("chaos runs");
    (output.status.code(), String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned())
}

#[test]
fn applications_on_the_readme_installation_outlive_hactl_and_leave_a_dead_machine() {
    let report = tempfile::tempdir().expect("a directory");
    let (code, printed) =
        run(|chaos| chaos.args(RUN).args(["--scenario", "stability-short", "--report"]).arg(report.path()));
    println!("{printed}");
    assert_eq!(code, Some(0));
    assert!(printed.contains("holds   applications are undisturbed"));
    assert!(printed.contains("holds   pods leave a dead machine in time"));
}

/// One cell of the fault matrix. `make test-long SUITE=matrix` runs all.
#[test]
fn a_leader_with_a_hung_disk_is_replaced() {
    let (code, printed) = run(|chaos| chaos.args(["matrix", "leader/disk-hung"]));
    println!("{printed}");
    assert_eq!(code, Some(0));
    assert!(printed.contains("1 of 1 trials passed"));
}

#[test]
#[ignore = "run by `make test-long SUITE=simulation`"]
fn masters_that_take_a_silent_node_for_dead_are_caught() {
    let dir = tempfile::tempdir().expect("a directory");
    let (code, printed) = run(|chaos| {
        chaos.env("HACTL_MUTANT", "silence-is-death").args(RUN).args(["--scenario", "silent-node"]);
        chaos.arg("--dir").arg(dir.path().join("lab")).arg("--report").arg(dir.path().join("report"))
    });
    println!("{printed}");
    assert_eq!(code, Some(1));
    assert!(printed.contains("BROKEN  applications are undisturbed"));
    assert!(printed.contains("pod web-"), "a stand-in was created for a pod that served");
}
