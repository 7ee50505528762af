//! Tests disaster recovery from one surviving master, and the fencing of cloned, outdated and wiped data directories.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use lab::ProcessSignal;
use serde_json::Value;

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::{HACTL, LocalTestCluster, eventually, text};

fn path(path: &Path) -> &str {
    path.to_str().expect("a path")
}

/// Runs a master on a data directory that must be rejected, and returns the error message.
fn run_rejected(data_dir: &Path, extra: &[&str]) -> String {
    // The timeout stops the master if it starts after all.
    let output = Command::new("timeout")
        .args(["60", HACTL, "run", "--data-dir", path(data_dir)])
        .args(extra)
        .stdin(Stdio::null())
        .output()
        .expect("run hactl");
    assert_ne!(output.status.code(), Some(124), "{} started", data_dir.display());
    assert!(!output.status.success());
    let error = text(&output.stderr);
    error.lines().last().unwrap_or_default().to_owned()
}

fn copy_data_dir(local: &LocalTestCluster, master: &str, name: &str) -> PathBuf {
    let to = local.dir().join(name);
    let done = Command::new("cp").arg("-a").arg(local.dir().join(master)).arg(&to).status().expect("cp");
    assert!(done.success());
    to
}

async fn write(local: &LocalTestCluster, through: &str, names: std::ops::Range<usize>) {
    let api: Api<ConfigMap> = Api::default_namespaced(local.client(through).await);
    for number in names {
        api.create(&PostParams::default(), &config_map(&format!("kept-{number}"), "1")).await.expect("create");
    }
}

/// A short time without a leader looks like a lost quorum until the other masters are probed, for which this master
/// must stop.
#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_recovery_leaves_the_master_running() {
    let local = LocalTestCluster::up_with(
        3,
        0,
        &[
            "--raft-heartbeat-interval",
            "500ms",
            "--raft-election-timeout-min",
            "3s",
            "--raft-election-timeout-max",
            "6s",
        ],
    );
    write(&local, "local", 0..3).await;
    let leader = local.leader();
    let other = local.masters().into_iter().find(|name| *name != leader).expect("a follower");
    let data_dir = local.dir().join(&other);
    local.ok(&["local", "kill", &leader]);
    eventually("no leader is known", || {
        let error = local.fails(&["cluster", "recover", "--from-this-member", "--yes", "--data-dir", path(&data_dir)]);
        if error.contains("is the leader, so") {
            return Err(error);
        }
        assert!(error.contains("can be reached"), "{error}");
        Ok(())
    });
    assert_eq!(local.wait_for_log(&other, "master stopped").matches("master stopped").count(), 1, "it had to stop");
    local.serves(&other).await;
    write(&local, &other, 3..6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_masters_rejoin_after_a_recovery_from_one_survivor() {
    let local = LocalTestCluster::up(3, 0);
    write(&local, "local", 0..20).await;
    let before = list_all_objects(&local.client("local").await).await;
    let leader = local.leader();
    let survivor = local.masters().into_iter().find(|name| *name != leader).expect("a follower");
    let third = local.masters().into_iter().find(|name| *name != leader && *name != survivor).expect("the third");
    // The other two can commit without the survivor. A read through it waits until it has caught up.
    assert_eq!(list_all_objects(&local.client(&survivor).await).await, before);
    let data_dir = local.dir().join(&survivor);
    let recover = ["cluster", "recover", "--from-this-member", "--data-dir", path(&data_dir)];

    let error = local.fails(&recover);
    assert!(error.contains("is the leader, so a majority of the masters is alive"), "{error}");
    assert!(local.log(&survivor).matches("master stopped").count() == 0, "it was left alone");
    local.ok(&["local", "kill", &survivor]);
    let error = local.fails(&[&recover[..], &["--yes"]].concat());
    assert!(error.contains("that is a majority of the 3 masters") && error.contains(&leader), "{error}");
    local.ok(&["local", "kill", &third]);
    let error = local.fails(&[&recover[..], &["--yes"]].concat());
    assert!(error.contains(&leader), "with one other it is a majority still: {error}");
    local.ok(&["local", "kill", &leader]);
    let output = local.hactl(&recover);
    let printed = text(&output.stdout);
    assert!(!output.status.success() && text(&output.stderr).contains("--yes"), "{}", text(&output.stderr));
    assert!(printed.contains("What may be lost") && printed.contains(&format!("{leader} (id")), "{printed}");
    // A running master, as on a real machine, is stopped and restarted by the same command.
    local.ok(&["local", "start", &survivor]);
    let masters = local.status()["masters"].as_array().expect("masters").clone();
    let api =
        masters.iter().find(|one| one["name"] == *survivor).and_then(|one| one["api"].as_str()).expect("its address");
    let api = api.trim_start_matches("https://").to_owned();
    eventually("it listens", || std::net::TcpStream::connect(&api).map_err(|error| error.to_string()));
    let output = local.hactl(&recover);
    let printed = text(&output.stdout);
    assert!(!output.status.success() && text(&output.stderr).contains("--yes"), "{}", text(&output.stderr));
    assert!(printed.contains("it runs, and would be stopped") && printed.contains("What may be lost"), "{printed}");
    assert!(printed.contains(&format!("{leader} (id")) && printed.contains("lost (cannot be reached)"), "{printed}");
    let printed = eventually("it is recovered", || {
        let output = local.hactl(&[&recover[..], &["--yes"]].concat());
        let error = text(&output.stderr);
        // The master does not respond in the first moments after its start.
        assert!(output.status.success() || error.contains("does not respond"), "{error}");
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(error) }
    });
    assert!(printed.contains("epoch") && printed.contains("hactl local up"), "{printed}");
    assert!(!printed.contains("Next, start this master"), "it runs: {printed}");
    local.serves(&survivor).await;
    assert_eq!(list_all_objects(&local.client(&survivor).await).await, before, "objects stay, with uids and revisions");
    let api: Api<ConfigMap> = Api::default_namespaced(local.client(&survivor).await);
    let created = api.create(&PostParams::default(), &config_map("after", "1")).await.expect("create");
    let revision: u64 = created.metadata.resource_version.expect("a revision").parse().expect("a number");
    assert!(revision > 1_000_000_000, "{revision}");

    let problems = local.fails(&["cluster", "status", "--strict"]);
    let absent = text(&local.hactl(&["cluster", "status"]).stdout);
    assert!(
        [&leader, &third].iter().all(|old| absent.contains(&format!("{old} has not rejoined"))),
        "{problems} {absent}"
    );

    // One master rejoins by itself, and keeps its database. The other has lost its data directory.
    local.ok(&["local", "start", &leader]);
    assert!(local.wait_for_log(&leader, "rejoined the cluster").contains("moved to epoch"));
    local.ok(&["cluster", "replace", "--data-dir", path(&local.dir().join(&leader))]);
    let entries = std::fs::read_dir(local.dir().join(&leader)).expect("a directory").flatten();
    let kept = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("replaced-"));
    assert_eq!(Vec::from_iter(kept.map(|entry| entry.path().join("log/CURRENT").exists())), [true]);
    std::fs::remove_dir_all(local.dir().join(&third)).expect("remove");
    local.ok(&["local", "up", "--masters", "3", "--nodes", "0"]);
    let expected = list_all_objects(&local.client(&survivor).await).await;
    for master in local.masters() {
        local.serves(&master).await;
        assert_eq!(list_all_objects(&local.client(&master).await).await, expected, "{master}");
    }
    let status: Value = serde_json::from_str(&local.ok(&["cluster", "status", "-o", "json"])).expect("JSON");
    let members = status["members"].as_array().expect("members");
    assert_eq!(members.iter().filter(|member| member["voter"] == true).count(), 3, "{status}");
}

/// The process of a master outside the local cluster. It is killed on drop.
pub(super) struct MasterProcess(pub Child);

impl Drop for MasterProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cloned_data_dir_is_rejected() {
    let local = LocalTestCluster::up(3, 0);
    let original = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    // The temporary file of its first automatic snapshot must not vanish while `cp` runs.
    eventually("its snapshot is saved", || {
        local.log(&original).contains("automatic snapshot saved").then_some(()).ok_or("not yet")
    });

    // Even an idle cluster writes, and a copy with `log.synced` ahead of its log would count as damaged.
    let machine = local.lab.machine(&original).expect("a machine");
    machine.signal(ProcessSignal::Stop).expect("stopped");
    let clone = copy_data_dir(&local, &original, "clone");
    machine.signal(ProcessSignal::Continue).expect("continued");
    local.serves(&original).await;

    let elsewhere = ["--listen-api", "127.0.0.1:0", "--listen-peer", "127.0.0.1:0"];
    let error = run_rejected(&clone, &elsewhere);
    assert!(error.contains("is a copy of its data dir") && error.contains("as a new member"), "{error}");

    // A copy that started while the original was down stops when the original returns.
    local.ok(&["local", "kill", &original]);
    // The first copy may have missed a write since, and would be rejected as outdated.
    let clone = copy_data_dir(&local, &original, "second-clone");
    let log = std::fs::File::create(local.dir().join("clone.log")).expect("log");
    let started = Command::new(HACTL)
        .args(["run", "--data-dir", path(&clone)])
        .args(elsewhere)
        .stdin(Stdio::null())
        .stderr(log)
        .spawn()
        .expect("run hactl");
    let mut started = MasterProcess(started);
    let reported = || text(&std::fs::read(local.dir().join("clone.log")).expect("log"));
    eventually("the copy runs", || if reported().contains("master started") { Ok(()) } else { Err(reported()) });
    local.ok(&["local", "start", &original]);
    local.serves(&original).await;
    eventually("the copy ends", || match started.0.try_wait() {
        Ok(Some(status)) if !status.success() => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert!(reported().contains("is a copy of its data dir"), "{}", reported());
    write(&local, "local", 0..5).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_of_a_data_dir_catches_up() {
    let local = LocalTestCluster::up(3, 0);
    let leader = local.leader();
    let victim = local.masters().into_iter().find(|name| *name != leader).expect("a follower");
    write(&local, &leader, 0..5).await;
    local.ok(&["local", "kill", &victim]);
    let copy = copy_data_dir(&local, &victim, "copy");
    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    write(&local, &leader, 5..15).await;
    // The follower has acknowledged these writes, and the leader has recorded that.
    let expected = list_all_objects(&local.client(&leader).await).await;
    assert_eq!(list_all_objects(&local.client(&victim).await).await, expected);
    local.ok(&["local", "kill", &victim]);
    let data_dir = local.dir().join(&victim);
    std::fs::remove_dir_all(&data_dir).expect("remove");
    std::fs::rename(&copy, &data_dir).expect("rename");
    write(&local, &leader, 15..20).await;

    local.ok(&["local", "start", &victim]);
    local.serves(&victim).await;
    let expected = list_all_objects(&local.client(&leader).await).await;
    assert_eq!(list_all_objects(&local.client(&victim).await).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_data_dir_is_rejected() {
    let local = LocalTestCluster::up(3, 0);
    let victim = local.masters().into_iter().find(|name| *name != local.leader()).expect("a follower");
    local.ok(&["local", "kill", &victim]);
    let data_dir = local.dir().join(&victim);
    std::fs::remove_dir_all(data_dir.join("log")).expect("remove");
    std::fs::remove_dir_all(data_dir.join("state")).expect("remove");
    let _ = std::fs::remove_dir_all(data_dir.join("snapshots"));
    std::fs::remove_file(data_dir.join("log.synced")).expect("remove");
    // With this file, the master would repair itself.
    std::fs::remove_file(data_dir.join("members")).expect("remove");
    let error = run_rejected(&data_dir, &[]);
    assert!(error.contains("its data was lost") && error.contains("hactl cluster replace --data-dir"), "{error}");
    std::fs::remove_dir_all(&data_dir).expect("remove");
    let error = run_rejected(&data_dir, &[]);
    assert!(error.contains("hactl cluster join"), "{error}");
    write(&local, "local", 0..5).await;
}
