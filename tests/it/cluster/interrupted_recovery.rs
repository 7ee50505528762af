//! Kills a restore or recovery at each of its steps, and tests that running the command again completes it.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use lab::Lab;

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::{HACTL, LocalTestCluster, text};

const CONFIG_MAP_COUNT: usize = 12;
/// An upper bound on the number of disk operations of the commands under test.
const MAX_STEPS: usize = 400;

async fn write(local: &LocalTestCluster) {
    let api: Api<ConfigMap> = Api::default_namespaced(local.client("local").await);
    for number in 0..CONFIG_MAP_COUNT {
        api.create(&PostParams::default(), &config_map(&format!("kept-{number}"), "1")).await.expect("create");
    }
}

/// Asserts that a stopped master is the only member and that its state holds all test objects.
fn assert_recovered(data_dir: &Path) {
    let installation: serde_json::Value =
        serde_json::from_slice(&std::fs::read(data_dir.join("hactl.json")).expect("hactl.json")).expect("JSON");
    let member = installation["master"]["member_id"].as_u64().expect("an id");
    let cluster = installation["cluster_id"].as_str().expect("an id");
    let survey = master::membership::epoch::read_offline_state(data_dir, cluster, member).expect("whole");
    assert_eq!((survey.voters.as_slice(), survey.members.len()), (&[member][..], 1));
    for number in 0..CONFIG_MAP_COUNT {
        let key = state::Key::new("", "configmaps", "default", format!("kept-{number}"));
        assert!(survey.state.get(&key).is_some(), "kept-{number}");
    }
}

/// Repeatedly resets the data directory, kills the command one step later than before, and runs it again to completion.
/// Returns the number of steps once the command finishes without being killed.
fn kill_at_each_step(lab: &Lab, data_dir: &Path, fresh: impl Fn(), command: &[&str]) -> usize {
    // There are about a hundred steps. Test a third of them per run, or all with HACTL_EVERY_STEP=1.
    let every = if std::env::var_os("HACTL_EVERY_STEP").is_some() { 1 } else { 3 };
    let first = 1 + usize::try_from(std::process::id()).expect("a pid") % every;
    for steps in (first..MAX_STEPS).step_by(every) {
        fresh();
        let run = |die_at: Option<usize>| {
            let mut process = Command::new(HACTL);
            process.args(command).stdin(Stdio::null()).env_remove("KUBECONFIG");
            if let Some(step) = die_at {
                lab.kill_at_step(&mut process, step).expect("the preloaded library");
            }
            process.output().expect("run hactl")
        };
        let first = run(Some(steps));
        if first.status.success() {
            return steps - 1;
        }
        assert_eq!(first.status.code(), Some(137), "step {steps}: {}", text(&first.stderr));
        if data_dir.join("hactl.json").exists() && data_dir.join("recovery.json").exists() {
            let rejected = Command::new(HACTL).args(["run", "--data-dir"]).arg(data_dir).stdin(Stdio::null()).output();
            let rejected = text(&rejected.expect("run hactl").stderr);
            assert!(rejected.contains("was interrupted"), "step {steps}: {rejected}");
        }
        let again = run(None);
        // If it was killed after its last essential step, there is nothing left to do.
        let reported = text(&again.stderr);
        let complete =
            reported.contains("already belongs to cluster") || reported.contains("there is nothing to recover from");
        assert!(again.status.success() || complete, "step {steps}: {}", text(&again.stderr));
        assert_recovered(data_dir);
        for left in ["draft", "recovery.json"] {
            assert!(complete || !data_dir.join(left).exists(), "step {steps}: {left} is left");
        }
    }
    panic!("more than {MAX_STEPS} steps");
}

fn copy(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp");
    assert!(copied.success());
}

fn path(path: &Path) -> String {
    path.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_killed_at_any_step_is_completed() {
    let local = LocalTestCluster::up(3, 0);
    write(&local).await;
    // The other two can commit without the survivor. A read through it waits until it has caught up.
    local.serves("master-2").await;
    list_all_objects(&local.client("master-2").await).await;
    for master in local.masters() {
        local.ok(&["local", "kill", &master]);
    }
    let before: PathBuf = local.dir().join("before");
    let data_dir: PathBuf = local.dir().join("master-2");
    copy(&data_dir, &before);
    let dir = path(&data_dir);
    let command = ["cluster", "recover", "--from-this-member", "--yes", "--data-dir", &dir];
    let steps = kill_at_each_step(&local.lab, &data_dir, || copy(&before, &data_dir), &command);
    assert!(steps > 10, "{steps}");
    // The last run was not killed.
    assert_recovered(&data_dir);
    local.ok(&["local", "start", "master-2"]);
    local.serves("master-2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_over_a_database_killed_at_any_step_keeps_that_database_and_the_volumes() {
    let local = LocalTestCluster::up(1, 0);
    write(&local).await;
    let file = path(&local.dir().join("all.snapshot"));
    let key = path(&local.dir().join("recovery.key"));
    local.ok(&["cluster", "snapshot", "save", &file]);
    local.ok(&["local", "kill", "master-1"]);
    let before = local.dir().join("before");
    let data_dir = local.dir().join("master-1");
    std::fs::create_dir_all(data_dir.join("volumes/pvc-1")).expect("a volume");
    copy(&data_dir, &before);
    let keys = std::fs::read(before.join("pki/seal.key")).expect("a key");
    let dir = path(&data_dir);
    let command = ["cluster", "snapshot", "restore", &file, "--recovery-key-file", &key, "--yes", "--data-dir", &dir];
    local.ok(&command);
    let check_and_reset = || {
        assert!(data_dir.join("volumes/pvc-1").exists() && data_dir.join("replaced-1/log/CURRENT").exists());
        assert_eq!(std::fs::read(data_dir.join("replaced-1/pki/seal.key")).expect("the previous key"), keys);
        copy(&before, &data_dir);
    };
    let steps = kill_at_each_step(&local.lab, &data_dir, check_and_reset, &command);
    assert!(steps > 10, "{steps}");
    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_command_is_not_completed_while_other_masters_serve() {
    let local = LocalTestCluster::up(3, 0);
    let file = path(&local.dir().join("all.snapshot"));
    let key = path(&local.dir().join("recovery.key"));
    local.ok(&["cluster", "snapshot", "save", &file]);
    let follower = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    local.ok(&["local", "kill", &follower]);
    let data_dir = local.dir().join(&follower);
    let dir = path(&data_dir);
    let recover = ["cluster", "recover", "--from-this-member", "--yes", "--data-dir", &dir];
    let restore = ["cluster", "snapshot", "restore", &file, "--recovery-key-file", &key, "--yes", "--data-dir", &dir];

    std::fs::write(data_dir.join("overtaken.json"), r#"{"epoch": 7}"#).expect("write");
    let rejected = local.fails(&recover);
    assert!(rejected.contains("moved to epoch 7") && rejected.contains("hactl cluster replace"), "{rejected}");
    let rejected = local.fails(&[&recover[..], &["--discard-epoch", "7"]].concat());
    assert!(rejected.contains("is the leader"), "{rejected}");
    std::fs::remove_file(data_dir.join("overtaken.json")).expect("remove");

    for (marker, command) in [("recovery.json", &recover[..]), ("restoring", &restore[..])] {
        std::fs::write(data_dir.join(marker), "").expect("write");
        let rejected = local.fails(command);
        assert!(rejected.contains("is the leader") && rejected.contains("hactl cluster replace"), "{rejected}");
    }
    local.ok(&["cluster", "replace", "--data-dir", &dir]);
    local.serves(&follower).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_killed_at_any_step_can_be_repeated() {
    let local = LocalTestCluster::up(1, 0);
    write(&local).await;
    let file = path(&local.dir().join("all.snapshot"));
    let key = path(&local.dir().join("recovery.key"));
    local.ok(&["cluster", "snapshot", "save", &file]);
    local.ok(&["local", "kill", "master-1"]);
    let data_dir = local.dir().join("master-1");
    let command = local.restore_command(&file, &key, "master-1");
    let command: Vec<&str> = command.iter().map(String::as_str).collect();
    let fresh = || {
        let _ = std::fs::remove_dir_all(&data_dir);
    };
    let steps = kill_at_each_step(&local.lab, &data_dir, fresh, &command);
    assert!(steps > 10, "{steps}");
    assert_recovered(&data_dir);
    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;

    // With `--node`, the restore also creates a Node that the snapshot does not contain.
    local.ok(&["local", "kill", "master-1"]);
    fresh();
    local.ok(&[&command[..], &["--node"]].concat());
    let installation: serde_json::Value =
        serde_json::from_slice(&std::fs::read(data_dir.join("hactl.json")).expect("hactl.json")).expect("JSON");
    let cluster = &installation["cluster_id"];
    let member = &installation["master"]["member_id"];
    let survey = master::membership::epoch::read_offline_state(
        &data_dir,
        cluster.as_str().expect("an id"),
        member.as_u64().expect("an id"),
    );
    let state = survey.expect("whole").state;
    let node = state.get(&state::Key::node("master-1")).expect("the Node");
    assert_eq!(installation["node"]["uid"], node.header.uid.as_str());
    assert!(data_dir.join("pki/node.pem").exists());
    let rejected = local.fails(&[&command[..], &["--start"]].concat());
    assert!(rejected.contains("already belongs to cluster") || rejected.contains("needs systemd"), "{rejected}");
}
