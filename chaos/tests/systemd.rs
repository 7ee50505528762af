//! Trials on Debian machines with systemd and Docker 26 (`tests/lab`). `make test-long` runs the others.

use std::process::Command;

use parking_lot::Mutex;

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
fn wrong_arguments_of_trials_are_rejected_with_an_explanation() {
    for (arguments, explanation) in [
        ("nothing", "there is no such set"),
        ("plug nothing", "nothing matches nothing"),
        ("plug --upgrade-to hactl", "only the set upgrade"),
    ] {
        let (code, printed) = run(|chaos| chaos.arg("trials").args(arguments.split(' ')));
        assert!(code != Some(0) && printed.contains(explanation), "{arguments}: {printed}");
    }
}

/// One cell of the fault matrix. `make test-long SUITE=matrix` runs all.
#[test]
fn a_leader_with_a_hung_disk_is_replaced() {
    let (code, printed) = run(|chaos| chaos.args(["trials", "matrix", "leader/disk-hung"]));
    println!("{printed}");
    assert_eq!(code, Some(0));
    assert!(printed.contains("1 of 1 trials passed"));
}

#[test]
#[ignore = "run by `make test-long SUITE=simulation`"]
fn masters_that_take_a_silent_node_for_dead_are_caught() {
    // The failed trial leaves its lab in this directory.
    let dir = tempfile::tempdir().expect("a directory");
    let environment = [("HACTL_MUTANT", "silence-is-death".as_ref()), ("TMPDIR", dir.path())];
    let (code, printed) = run(|chaos| chaos.envs(environment).args(["trials", "silent-node"]));
    println!("{printed}");
    assert_eq!(code, Some(1));
    assert!(printed.contains("an application was disturbed"));
    assert!(printed.contains("pod web-"), "a stand-in was created for a pod that served");
}
