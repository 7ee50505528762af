//! Short chaos runs with real processes on one machine. Every checker must pass and have had input, and the report must
//! be written.

use std::process::Command;

use serde_json::Value;

#[test]
fn a_short_run_passes_all_checkers_and_writes_its_report() {
    let chaos = env!("CARGO_BIN_EXE_chaos");
    let hactl = std::path::Path::new(chaos).with_file_name("hactl");
    assert!(hactl.exists(), "{} is not built; test the whole workspace", hactl.display());
    let dir = tempfile::tempdir().expect("dir");
    let report = dir.path().join("report");
    let output = Command::new(chaos)
        .args(["run", "--scenario", "processes", "--duration", "20s", "--seed", "4", "--dir"])
        .arg(dir.path().join("cluster"))
        .arg("--report")
        .arg(&report)
        .output()
        .expect("chaos runs");
    // A directory given with --dir belongs to the user and is not removed by the run.
    let down =
        Command::new(&hactl).args(["local", "down", "--delete", "--dir"]).arg(dir.path().join("cluster")).output();
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}\n{err}");
    assert!(down.expect("hactl runs").status.success());

    let json: Value =
        serde_json::from_slice(&std::fs::read(report.join("report.json")).expect("report.json")).expect("JSON");
    let verdicts = json["verdicts"].as_array().expect("verdicts");
    let checked = |checker: &str| {
        let found = verdicts.iter().find(|verdict| verdict["law"].as_str().is_some_and(|name| name.contains(checker)));
        found.unwrap_or_else(|| panic!("{checker} in {out}"))["checked"].as_u64().expect("a number")
    };
    for checker in
        ["registers", "set", "lists", "counters", "lock", "followers", "pages", "revisions", "masters converge"]
    {
        assert!(checked(checker) > 0, "nothing was checked for {checker}: {out}");
    }
    let faults = json["faults"].as_array().expect("faults");
    assert!(faults.len() >= 4, "{faults:?}");
    assert!(faults.iter().all(|fault| fault["ended"].is_u64()), "all are undone: {faults:?}");
    let page = std::fs::read_to_string(report.join("report.html")).expect("report.html");
    assert!(
        page.contains("All checks passed") && page.contains("<svg") && page.contains("leads in term"),
        "the page tells it"
    );
    let history = std::fs::read_to_string(report.join("history.jsonl")).expect("history.jsonl");
    assert!(history.lines().count() > 200, "clients were at work");
}

/// The observers, checkers and exit code of a real run detect a bug in a real cluster.
#[test]
fn a_bug_injected_into_real_masters_is_detected() {
    let chaos = env!("CARGO_BIN_EXE_chaos");
    let dir = tempfile::tempdir().expect("dir");
    let cluster = dir.path().join("cluster");
    let output = Command::new(chaos)
        .env("HACTL_MUTANT", "lost-event")
        .args(["run", "--scenario", "calm", "--duration", "10s", "--seed", "5", "--dir"])
        .arg(&cluster)
        .arg("--report")
        .arg(dir.path().join("report"))
        .output()
        .expect("chaos runs");
    let hactl = std::path::Path::new(chaos).with_file_name("hactl");
    let down = Command::new(hactl).args(["local", "down", "--delete", "--dir"]).arg(&cluster).output();
    assert!(down.expect("hactl runs").status.success());
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(out.contains("BROKEN  followers see every change once"), "{out}\n{err}");
    assert_eq!(output.status.code(), Some(1), "{out}\n{err}");
}

#[test]
fn unsupported_runs_are_rejected_with_an_explanation() {
    let rejected = |arguments: &[&str], word: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_chaos")).arg("run").args(arguments).output().expect("chaos runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(word), "{arguments:?}: {error}");
    };
    rejected(&["--scenario", "partitions", "--target", "local"], "take another --target");
    rejected(&["--scenario", "memory", "--target", "local"], "needs --target lab");
    rejected(&["--scenario", "nothing"], "chaos list");
    rejected(&["--scenario", "nodes", "--target", "compose", "--without", "docker"], "--without node-kill");
    rejected(&["--scenario", "calm", "--without", "nothing"], "no nemesis");
}
