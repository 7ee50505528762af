//! Tests masters whose Raft log has lost its end, as on a disk that ignores syncs, and follows the printed advice.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, PostParams};
use problem::{Code, Subject};

use crate::cluster::replication::{config_map, list_all_objects};
use crate::support::status::Status;
use crate::support::{HACTL, LocalTestCluster, eventually, text};

/// Size of the one large object, which is written last, in bytes. A cut of half as much takes it and nothing before it.
const LAST_BYTES: u64 = 200_000;

async fn write(local: &LocalTestCluster, master: &str, name: &str, bytes: u64) {
    let api: Api<ConfigMap> = Api::default_namespaced(local.client(master).await);
    api.create(&PostParams::default(), &config_map(name, &"x".repeat(bytes as usize))).await.expect("create");
}

/// Returns whether a master has the ConfigMap `name`. The read waits until it has caught up.
async fn has(local: &LocalTestCluster, master: &str, name: &str) -> bool {
    list_all_objects(&local.client(master).await).await.keys().any(|key| key.ends_with(&format!("/{name}")))
}

/// Kills a master, cuts the end off its write-ahead log, and returns its data dir.
fn lose_tail(local: &LocalTestCluster, master: &str, bytes: u64) -> PathBuf {
    local.ok(&["local", "kill", master]);
    let data_dir = local.dir().join(master);
    let files = fs::read_dir(data_dir.join("log")).expect("a log").map(|entry| entry.expect("an entry").path());
    let newest = files.filter(|path| path.extension().is_some_and(|end| end == "log")).max().expect("a file");
    let file = OpenOptions::new().write(true).open(newest).expect("open");
    file.set_len(file.metadata().expect("a length").len() - bytes).expect("truncate");
    data_dir
}

fn start_without_waiting(local: &LocalTestCluster, master: &str) {
    let mut command = Command::new(HACTL);
    command.args(["local", "start", master, "--dir"]).arg(local.dir()).env("HACTL_LOCAL_NO_WAIT", "true");
    assert!(command.stdout(Stdio::null()).status().expect("started").success());
}

fn recover(data_dir: &Path) -> [&str; 5] {
    ["cluster", "recover", "--from-this-member", "--data-dir", data_dir.to_str().expect("a path")]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_superseded_master_is_the_last_copy_once_the_later_epoch_is_lost() {
    let local = LocalTestCluster::up(3, 0);
    write(&local, "master-2", "kept", 1).await;
    assert!(has(&local, "master-1", "kept").await);
    for master in local.masters() {
        local.ok(&["local", "kill", &master]);
    }
    let revision_in = async |master: &str| {
        let api: Api<ConfigMap> = Api::default_namespaced(local.client(master).await);
        let version = api.list(&Default::default()).await.expect("list").metadata.resource_version;
        version.expect("a revision").parse::<u64>().expect("a number")
    };

    local.ok(&[&recover(&local.dir().join("master-1"))[..], &["--yes"]].concat());
    local.ok(&["local", "start", "master-1"]);
    write(&local, "master-1", "lost", 1).await;
    let used = revision_in("master-1").await;
    // A master that was given up does not rejoin by itself.
    local.ok(&["cluster", "give-up", "master-2", "--yes"]);
    let rejected = local.fails(&["local", "start", "master-2"]);
    local.ok(&["local", "kill", "master-1"]);

    let advice = rejected.split("--discard-epoch ").nth(1).expect(&rejected);
    let epoch = advice.split('`').next().expect("a number");
    let data_dir = local.dir().join("master-2");
    local.fails(&[&recover(&data_dir)[..], &["--yes"]].concat());
    local.ok(&[&recover(&data_dir)[..], &["--yes", "--discard-epoch", epoch]].concat());
    local.ok(&["local", "start", "master-2"]);
    assert!(has(&local, "master-2", "kept").await && !has(&local, "master-2", "lost").await);
    assert!(revision_in("master-2").await > used);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_master_is_salvaged() {
    let local = LocalTestCluster::up(1, 0);
    write(&local, "master-1", "kept", 1).await;
    write(&local, "master-1", "lost", LAST_BYTES).await;
    let data_dir = local.dir().join("master-1");
    let snapshot = data_dir.join("auto-snapshots/late.snapshot");
    fs::create_dir_all(data_dir.join("auto-snapshots")).expect("a folder");
    local.ok(&["cluster", "snapshot", "save", snapshot.to_str().expect("a path")]);
    lose_tail(&local, "master-1", LAST_BYTES / 2);

    let printed = local.ok(&[&recover(&data_dir)[..], &["--yes"]].concat());
    for fact in ["LOST: at least", "known to survive is from 20", "hactl cluster snapshot restore"] {
        assert!(printed.contains(fact), "{fact}: {printed}");
    }
    let kept = printed.split_once("the damaged files are in ").and_then(|(_, rest)| rest.split_once(';'));
    assert!(Path::new(kept.expect("a folder").0).join("log/CURRENT").exists(), "{printed}");

    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;
    assert!(has(&local, "master-1", "kept").await && !has(&local, "master-1", "lost").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_damaged_master_repairs_itself_and_three_name_the_best_copy() {
    let local = LocalTestCluster::up(3, 0);
    write(&local, "master-2", "early", LAST_BYTES).await;
    assert!(has(&local, "master-1", "early").await);
    let data_dir = lose_tail(&local, "master-1", LAST_BYTES / 2);
    let rejected = local.fails(&[&recover(&data_dir)[..], &["--yes"]].concat());
    assert!(rejected.contains("it repairs itself"), "{rejected}");

    local.ok(&["local", "start", "master-1"]);
    local.serves("master-1").await;
    assert!(has(&local, "master-1", "early").await && !data_dir.join("damaged").exists());
    local.wait_for_log("master-1", "the Raft log is damaged");

    // Only master-2 keeps the first of these.
    write(&local, "master-2", "rare", LAST_BYTES).await;
    write(&local, "master-2", "lost", LAST_BYTES).await;
    for master in local.masters() {
        assert!(has(&local, &master, "lost").await);
    }
    for master in local.masters() {
        lose_tail(&local, &master, if master == "master-2" { LAST_BYTES / 2 } else { LAST_BYTES * 3 / 2 });
    }
    for master in local.masters() {
        start_without_waiting(&local, &master);
    }

    let best = local.dir().join("master-2");
    let command = format!("hactl {}", recover(&best).join(" "));
    let advice = format!("Salvage what is readable on master-2, which has the best copy: `{command}`");
    local.wait_for_log("master-3", &advice);
    eventually("the status names the best copy", || {
        let status = Status::parse(&text(&local.hactl(&["cluster", "status", "-o", "json"]).stdout))?;
        status.find(Code::MasterDamaged, &Subject::master("master-1"), &["had been synced"])?;
        status.find(Code::QuorumLost, &Subject::cluster(), &[&advice])
    });
    let warned = text(&local.hactl(&recover(&data_dir)).stdout);
    assert!(warned.contains("master-2 has a better copy") && warned.contains(&command), "{warned}");

    local.ok(&[&recover(&best)[..], &["--yes"]].concat());
    for master in ["master-1", "master-3"] {
        local.ok(&["cluster", "replace", "--data-dir", local.dir().join(master).to_str().expect("a path")]);
        local.serves(master).await;
        assert!(has(&local, master, "rare").await && !has(&local, master, "lost").await);
    }
}
