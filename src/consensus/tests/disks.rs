//! Tests of full, failing and corrupt disks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::StreamExt as _;
use problem::Code;

use super::cluster::{TEST_TIMEOUT, accepted, create, key, put};
use super::{RaftTestCluster, TestDisk};
use crate::Error;
use crate::storage::RaftDatabaseKind;
use openraft::async_runtime::watch::WatchReceiver as _;

impl RaftTestCluster {
    /// Waits until a member reports a disk problem, or no longer reports one if `wrong` is false.
    async fn wait_for_disk_problem(&self, id: u64, wrong: bool) -> String {
        let reported = async {
            loop {
                match self.members[&id].disk_problem() {
                    Some(problem) if wrong => return problem.message,
                    None if !wrong => return String::new(),
                    _ => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, reported)
            .await
            .unwrap_or_else(|_| panic!("member {id}: its disk is wrong: {wrong}"))
    }

    /// Waits until a member has replaced its damaged log, has caught up and serves.
    async fn wait_until_repaired(&self, id: u64) {
        let repaired = async {
            while self.members[&id].rollback_notice().is_none_or(|notice| notice.code != Code::MasterDamaged) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, repaired).await.unwrap_or_else(|_| panic!("member {id} is not repaired"));
        self.wait_until_serving(id).await;
    }

    async fn wait_until_serving(&self, id: u64) {
        self.wait_for_leadership(id, "serves", |leadership| leadership.serving).await;
    }
}

fn another(than: u64) -> u64 {
    if than == 1 { 2 } else { 1 }
}

/// After a failed log sync no acknowledged write is lost, and the member recovers by itself when the disk does.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_closes_the_storage_and_the_other_members_continue() {
    let cluster = RaftTestCluster::with_voters(3, TestDisk::Sim).await;
    let leader = cluster.leader().await;
    cluster.sims[&leader].fail_syncs(RaftDatabaseKind::Log);
    accepted(cluster.replica(another(leader)).propose(create("in-spite")).await);
    let reason = cluster.wait_for_disk_problem(leader, true).await;
    assert!(reason.contains("the disk fails"), "{reason}");
    let status = cluster.members[&leader].status().await.expect("it still answers");
    let problem = status.problem.expect("a problem");
    assert_eq!(problem.code, Code::DiskFailed);
    assert!(problem.message.contains("the disk fails"), "{problem}");
    cluster.sims[&leader].fail_syncs(None);
    cluster.wait_for_disk_problem(leader, false).await;
    cluster.wait_until_serving(leader).await;
    accepted(cluster.replica(leader).propose(create("afterwards")).await);
    assert!(cluster.state(leader).get(&key("in-spite")).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_that_returns_early_reopens_the_storage() {
    let cluster = RaftTestCluster::with_voters(3, TestDisk::Sim).await;
    let follower = another(cluster.leader().await);

    cluster.members[&follower].inner().tasks.essential("short", async {});
    let reason = cluster.wait_for_disk_problem(follower, true).await;
    assert!(reason.contains("the task short returned unexpectedly"), "{reason}");

    cluster.wait_for_disk_problem(follower, false).await;
    cluster.wait_until_serving(follower).await;
    accepted(cluster.replica(follower).propose(create("afterwards")).await);
}

/// Corruption in purged entries matters too: startup does not read them, but every compaction does and fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_corruption_found_at_run_time_is_repaired() {
    let cluster = RaftTestCluster::with_voters(3, TestDisk::Sim).await;
    let leader = cluster.leader().await;
    cluster.sims[&leader].report_corruption(RaftDatabaseKind::Log);
    accepted(cluster.replica(another(leader)).propose(create("in-spite")).await);

    cluster.wait_until_repaired(leader).await;
    accepted(cluster.replica(leader).propose(create("afterwards")).await);
    assert!(cluster.state(leader).get(&key("in-spite")).is_some());
}

/// A snapshot may exceed the free space. It is aborted before it uses the space that the log needs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_fills_the_disk_is_aborted() {
    use crate::raft::transport::RaftSnapshotChunk;
    const MIB: u64 = 1 << 20;
    let mut cluster = RaftTestCluster::new(TestDisk::Sim);
    cluster.tune = |config| config.disk_reserve = 64 << 20;
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    let peers = cluster.members[&1].peers();
    let inner = cluster.members[&1].inner();
    let sim = cluster.sims[&1].clone();
    let of_the_test = sim.clone();
    let header =
        crate::raft::wire::encode_snapshot_meta(&Default::default(), Some(&crate::raft::types::RaftVote::new(9, 9)));
    let chunks = futures::stream::iter(0..100_u64).then(move |number| {
        let sim = sim.clone();
        let header = header.clone();
        let inner = inner.clone();
        async move {
            if number == 1 {
                sim.set_free(MIB);
                let noticed = async {
                    while !inner.disk.is_full() {
                        tokio::time::sleep(Duration::from_millis(10)).await;
                    }
                };
                tokio::time::timeout(TEST_TIMEOUT, noticed).await.expect("it looks");
            }
            let data = bytes::Bytes::from_static(b"abcd");
            let header = if number == 0 { header } else { bytes::Bytes::new() };
            let crc32 = crc32fast::hash(&data);
            Ok(RaftSnapshotChunk {
                header,
                file: "000001.sst".into(),
                offset: number * 4,
                data,
                crc32,
                last: number == 99,
            })
        }
    });
    let rejected = peers.snapshot(chunks.boxed()).await.expect_err("no room");
    assert!(rejected.message().contains("full disk"), "{rejected}");
    let left = crate::storage::StorageBackend::directories(&of_the_test, &cluster.data_dir(1).join("snapshots"))
        .expect("readable");
    assert_eq!(left, Vec::<String>::new(), "nothing of it stays");
}

/// Running out of space at any point must cause neither a panic nor a false acknowledgement.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_recover_from_a_full_disk_with_all_acknowledged_writes() {
    let cluster = RaftTestCluster::with_voters(3, TestDisk::Sim).await;
    let mut acknowledged = Vec::new();
    for round in 0..3 {
        for id in 1..=3 {
            cluster.wait_until_serving(id).await;
            let name = format!("thing-{round}-{id}");
            accepted(cluster.replica(id).propose(create(&name)).await);
            acknowledged.push(name);
        }
        // Fill one, two and then all three disks.
        for id in 1..=(round + 1) {
            cluster.sims[&id].set_out_of_space(true);
        }
        let during = tokio::spawn({
            let replica = cluster.replica(3);
            async move { replica.propose(create(&format!("during-{round}"))).await }
        });
        for id in 1..=(round + 1) {
            // Without a leader nothing is written, so a member may not notice its full disk.
            if round == 0 {
                cluster.wait_for_disk_problem(id, true).await;
            }
        }
        for sim in cluster.sims.values() {
            sim.set_out_of_space(false);
        }
        if during.await.expect("no panic").is_ok() {
            acknowledged.push(format!("during-{round}"));
        }
        for id in 1..=3 {
            cluster.wait_for_disk_problem(id, false).await;
        }
    }
    for id in 1..=3 {
        cluster.wait_until_serving(id).await;
        let state = cluster.replica(id).read().await.expect("read");
        for name in &acknowledged {
            assert!(state.get(&key(name)).is_some(), "{name} on {id}");
        }
    }
    let leader = cluster.leader().await;
    cluster.catch_up(another(leader), leader).await;
}

/// Nothing is written to `state/` after its first failed write, and the log retains the entries that the state lacks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_database_is_reopened_after_a_failed_write() {
    let mut cluster = RaftTestCluster::new(TestDisk::Sim);
    cluster.tune = |config| (config.snapshot_entries, config.keep_entries) = (10, 1);
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    cluster.sims[&1].fail_syncs(RaftDatabaseKind::State);
    for n in 0..30 {
        // The last proposals may fail while the storage is being reopened.
        if cluster.replica(1).propose(create(&format!("thing-{n}"))).await.is_err() {
            break;
        }
    }
    let reason = cluster.wait_for_disk_problem(1, true).await;
    assert!(reason.contains("the disk fails"), "{reason}");
    cluster.sims[&1].fail_syncs(None);
    cluster.wait_for_disk_problem(1, false).await;
    cluster.wait_until_serving(1).await;
    for n in 0..30 {
        accepted(cluster.replica(1).propose(put(&format!("thing-{n}"), "again")).await);
    }
    let snapshots = async {
        while cluster.members[&1].status().await.expect("status").snapshot_index == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, snapshots).await.expect("snapshots are taken again");
    let revision = cluster.state(1).revision();
    let hash = cluster.state(1).hash();
    cluster.sims[&1].crash();
    cluster.kill(1).await;
    cluster.start(1).await.expect("starts from what was written");
    cluster.wait_until_serving(1).await;
    assert_eq!((cluster.state(1).revision(), cluster.state(1).hash()), (revision, hash));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_full_disk_rejects_entries_and_catches_up_later() {
    const MIB: u64 = 1 << 20;
    let mut cluster = RaftTestCluster::new(TestDisk::Sim);
    cluster.tune = |config| config.disk_reserve = 64 << 20;
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    for id in [2, 3] {
        cluster.join(id).await;
    }
    let leader = cluster.leader().await;
    let full = another(leader);
    let other = 6 - leader - another(leader);
    accepted(cluster.replica(full).propose(create("before")).await);
    cluster.sims[&full].set_free(10 * MIB);
    let reason = cluster.wait_for_disk_problem(full, true).await;
    assert!(reason.contains("10 MiB are free") && reason.contains("disk-reserve"), "{reason}");
    let before = cluster.members[&full].status().await.expect("status").last_log_index;
    let rejected = cluster.replica(full).propose(create("refused")).await;
    assert!(
        matches!(&rejected, Err(replica::Error::Unavailable(reason)) if reason.contains("full disk")),
        "{rejected:?}"
    );
    for n in 0..5 {
        accepted(cluster.replica(other).propose(create(&format!("meanwhile-{n}"))).await);
    }
    let status = cluster.members[&full].status().await.expect("status");
    assert_eq!(status.last_log_index, before, "its log does not grow");
    assert_eq!(status.disk_full.map(|problem| problem.code), Some(Code::DiskFull));
    assert_eq!(status.leader, Some(leader), "it still follows");
    assert!(cluster.replica(full).read().await.is_err(), "what it does not have it does not answer");
    cluster.sims[&full].set_free(1000 * MIB);
    cluster.wait_for_disk_problem(full, false).await;
    accepted(cluster.replica(full).propose(create("again")).await);
    cluster.catch_up(full, other).await;

    // A leader with a full disk keeps leading if no other member takes over, but rejects writes.
    cluster.sims[&leader].set_free(MIB);
    cluster.wait_for_disk_problem(leader, true).await;
    let rejected = cluster.replica(other).propose(create("at-the-full-leader")).await;
    assert!(
        matches!(&rejected, Err(replica::Error::Unavailable(reason)) if reason.contains("full disk")),
        "{rejected:?}"
    );
    assert!(cluster.replica(other).read().await.expect("read").get(&key("again")).is_some());
}

/// The leader itself has free space, so it could append entries that can never be committed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_are_rejected_while_a_majority_of_disks_is_full() {
    const MIB: u64 = 1 << 20;
    let mut cluster = RaftTestCluster::new(TestDisk::Sim);
    cluster.tune = |config| config.disk_reserve = 64 << 20;
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    for id in [2, 3] {
        cluster.join(id).await;
    }
    let leader = cluster.leader().await;
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    accepted(cluster.replica(leader).propose(create("before")).await);
    cluster.sims[&others[0]].set_free(MIB);
    cluster.wait_for_disk_problem(others[0], true).await;
    accepted(cluster.replica(leader).propose(create("with two of three")).await);

    // This write is in the leader's log when the second disk fills up, and its caller gets a response.
    cluster.sims[&others[1]].set_sync_latency(Duration::from_secs(2));
    let replica = cluster.replica(leader);
    let during = tokio::spawn(async move { replica.propose(create("during")).await });
    cluster.sims[&others[1]].set_free(MIB);
    cluster.wait_for_disk_problem(others[1], true).await;
    let known = async {
        loop {
            let status = cluster.members[&leader].status().await.expect("status");
            if let Some(problem) = status.problem {
                return problem;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let problem = tokio::time::timeout(TEST_TIMEOUT, known).await.expect("the leader hears of it");
    assert_eq!(problem.code, Code::WritesFailing);
    for id in &others {
        assert!(problem.message.contains(&format!("m{id} has a full disk")), "{problem}");
    }
    let rejected = cluster.replica(leader).propose(create("refused")).await;
    assert!(
        matches!(&rejected, Err(replica::Error::Unavailable(reason)) if reason.contains("cannot write")),
        "{rejected:?}"
    );
    // The write was either committed earlier, or its result is unknown.
    let during = during.await.expect("no panic");
    assert!(!matches!(during, Err(replica::Error::Unavailable(_))), "{during:?}");

    cluster.sims[&others[1]].set_sync_latency(Duration::ZERO);
    for id in &others {
        cluster.sims[id].set_free(1000 * MIB);
        cluster.wait_for_disk_problem(*id, false).await;
    }
    let again = async {
        while let Err(replica::Error::Unavailable(_)) = cluster.replica(leader).propose(create("again")).await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, again).await.expect("it takes writes again");
    assert!(cluster.replica(others[0]).read().await.expect("read").get(&key("again")).is_some());
    assert!(cluster.state(leader).get(&key("refused")).is_none());
}

fn files(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            all.extend(files(&path, ending));
        } else if path.to_string_lossy().ends_with(ending) || path.to_string_lossy().contains(ending) {
            all.push(path);
        }
    }
    all
}

/// Flips bytes all over the files whose names contain `name`.
fn damage(dir: &Path, name: &str) {
    let found = files(dir, name);
    assert!(!found.is_empty(), "{}: {name}", dir.display());
    for file in found {
        let mut bytes = std::fs::read(&file).expect("read");
        let step = (bytes.len() / 7).max(1);
        for at in (step / 2..bytes.len()).step_by(step) {
            bytes[at] ^= 0x20;
        }
        // Overwrite in place, so that hard links see the damage too, as on a bad disk.
        std::fs::write(&file, bytes).expect("write");
    }
}

/// Returns a cleanly stopped single member with a state on disk, and its state hash. If `purged`, the start of its log
/// is purged.
async fn stopped(purged: bool) -> (RaftTestCluster, u128) {
    let mut cluster = RaftTestCluster::new(TestDisk::Real);
    if purged {
        cluster.tune = |config| (config.snapshot_entries, config.keep_entries) = (10, 1);
    }
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    for n in 0..60 {
        accepted(cluster.replica(1).propose(put(&format!("thing-{n}"), &"x".repeat(500))).await);
    }
    if purged {
        let mut metrics = cluster.members[&1].inner().raft.metrics();
        let gone = metrics.wait_until(|metrics| metrics.purged.is_some());
        tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("the log is purged").expect("running");
    }
    let hash = cluster.state(1).hash();
    cluster.members.remove(&1).expect("running").shutdown().await;
    (cluster, hash)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_state_is_rebuilt_from_the_log_or_a_snapshot() {
    // The log is complete.
    for name in [".sst", "MANIFEST", "CURRENT"] {
        let (mut cluster, hash) = stopped(false).await;
        damage(&cluster.data_dir(1).join("state"), name);
        cluster.start(1).await.unwrap_or_else(|error| panic!("{name}: {error}"));
        cluster.wait_until_serving(1).await;
        assert_eq!(cluster.state(1).hash(), hash, "{name}");
    }
    // The start of the log is purged, but a snapshot covers it.
    let (mut cluster, hash) = stopped(true).await;
    damage(&cluster.data_dir(1).join("state"), "MANIFEST");
    cluster.start(1).await.expect("starts from the snapshot");
    cluster.wait_until_serving(1).await;
    assert_eq!(cluster.state(1).hash(), hash);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_cannot_be_rebuilt_quarantines_the_member() {
    let (mut cluster, _) = stopped(true).await;
    let dir = cluster.data_dir(1);
    damage(&dir.join("snapshots"), ".sst");
    damage(&dir.join("state"), "MANIFEST");
    for start in ["damaged", "quarantined"] {
        let rejected = cluster.start(1).await.err();
        let Some(Error::Corrupt(reason)) = &rejected else { panic!("{start}: {rejected:?}") };
        let remedy = format!("`hactl cluster replace m1 --data-dir {}`", dir.display());
        assert!(reason.contains(&remedy), "the cure is named: {reason}");
        assert!(reason.contains("hactl cluster recover --from-this-member"), "{reason}");
        assert_eq!(reason.contains("is quarantined"), start == "quarantined", "{reason}");
    }
    assert!(dir.join("quarantine").exists());
}

/// Returns a cluster of three and the id of a cleanly stopped member whose log has been purged.
async fn three_with_one_stopped() -> (RaftTestCluster, u64) {
    let mut cluster = RaftTestCluster::new(TestDisk::Real);
    cluster.tune = |config| (config.snapshot_entries, config.keep_entries) = (10, 1);
    cluster.start(1).await.expect("starts");
    cluster.members[&1].initialize().await.expect("the first member");
    for id in [2, 3] {
        cluster.join(id).await;
    }
    for n in 0..60 {
        accepted(cluster.replica(1).propose(put(&format!("thing-{n}"), &"x".repeat(500))).await);
    }
    let victim = another(cluster.leader().await);
    let mut metrics = cluster.members[&victim].inner().raft.metrics();
    let gone = metrics.wait_until(|metrics| metrics.purged.is_some());
    tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("the log is purged").expect("running");
    let stopped = cluster.members.remove(&victim).expect("running");
    cluster.net.forget(victim);
    stopped.shutdown().await;
    (cluster, victim)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_state_is_fetched_from_a_peer_and_the_member_keeps_its_id() {
    for lost in [false, true] {
        lost_state_comes_back(lost).await;
    }
}

/// Removes a directory with retries, because a thread that deletes old snapshots may briefly outlive its member.
async fn remove(dir: &Path) {
    let gone = async {
        while std::fs::remove_dir_all(dir).is_err() || dir.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, gone).await.expect("it can be removed");
}

async fn lost_state_comes_back(lost: bool) {
    let (mut cluster, victim) = three_with_one_stopped().await;
    let dir = cluster.data_dir(victim);
    // Only the member's log is left, and the others keep writing.
    match lost {
        true => {
            remove(&dir.join("state")).await;
            remove(&dir.join("snapshots")).await;
        }
        false => {
            damage(&dir.join("snapshots"), ".sst");
            damage(&dir.join("state"), "MANIFEST");
        }
    }
    let leader = cluster.leader().await;
    for n in 0..5 {
        accepted(cluster.replica(leader).propose(put(&format!("thing-{n}"), "meanwhile")).await);
    }
    cluster.start(victim).await.expect("starts");
    assert!(!dir.join("quarantine").exists());
    cluster.wait_until_serving(victim).await;
    accepted(cluster.replica(victim).propose(create("afterwards")).await);
    for id in 1..=3 {
        cluster.catch_up(id, victim).await;
    }
    cluster.assert_equal(&[1, 2, 3]);
    // The member still votes: it forms a quorum with one other member.
    cluster.kill(leader).await;
    accepted(cluster.replica(victim).propose(create("with two of three")).await);
    // And it starts from its own disk again.
    cluster.kill(victim).await;
    cluster.start(victim).await.expect("starts again");
    cluster.wait_until_serving(victim).await;
    assert!(cluster.state(victim).get(&key("with two of three")).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_repair_waits_until_a_peer_is_available() {
    let (mut cluster, victim) = three_with_one_stopped().await;
    let dir = cluster.data_dir(victim);
    damage(&dir.join("snapshots"), ".sst");
    damage(&dir.join("state"), "MANIFEST");
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != victim).collect();
    for id in &others {
        cluster.kill(*id).await;
    }
    let waited = tokio::time::timeout(Duration::from_secs(1), cluster.start(victim)).await;
    assert!(waited.is_err(), "nobody has it");
    // One other is enough, though it cannot lead alone.
    cluster.start(others[0]).await.expect("starts");
    cluster.start(victim).await.expect("starts");
    accepted(cluster.replica(victim).propose(create("together")).await);
    assert!(!dir.join("quarantine").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_log_is_repaired_from_healthy_peers() {
    for lost in ["manifest", "log and watermark", "log and state"] {
        let (mut cluster, victim) = three_with_one_stopped().await;
        let dir = cluster.data_dir(victim);
        match lost {
            "manifest" => damage(&dir.join("log"), "MANIFEST"),
            "log and watermark" => {
                remove(&dir.join("log")).await;
                std::fs::remove_file(dir.join("log.synced")).expect("removed");
            }
            _ => damage(&dir, "MANIFEST"),
        }
        cluster.start(victim).await.unwrap_or_else(|error| panic!("{lost}: {error}"));
        cluster.wait_until_repaired(victim).await;
        assert!(!dir.join("damaged").exists(), "{lost}");

        // The member votes again: it forms a quorum with one other member.
        cluster.kill(another(victim)).await;
        accepted(cluster.replica(victim).propose(create("with two of three")).await);
        assert_eq!(cluster.state(victim).len(), 61, "{lost}");
    }
}

/// Models a member whose state differs from the majority's, in any Raft role.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quarantined_member_neither_serves_nor_leads() {
    let mut cluster = RaftTestCluster::with_voters(3, TestDisk::Real).await;
    let leader = cluster.leader().await;
    accepted(cluster.replica(leader).propose(create("before")).await);
    cluster.members[&leader].quarantine("it differs").await;
    let dir = cluster.data_dir(leader);
    cluster
        .wait_for_leadership(leader, "serves no more", |leadership| !leadership.serving && leadership.leading.is_none())
        .await;
    let status = cluster.members[&leader].status().await.expect("it still answers");
    let problem = status.problem.expect("it says so");
    let remedy = format!("hactl cluster replace m{leader} --data-dir {}", dir.display());
    assert_eq!(problem.code, Code::MasterQuarantined);
    assert!(problem.message.contains("it differs") && problem.remedy.contains(&remedy), "{problem}");
    let read = cluster.replica(leader).read().await;
    assert!(
        matches!(&read, Err(replica::Error::Unavailable(reason)) if reason.contains("quarantined")),
        "{:?}",
        read.err()
    );
    let written = cluster.replica(leader).propose(create("refused")).await;
    assert!(
        matches!(&written, Err(replica::Error::Unavailable(reason)) if reason.contains("quarantined")),
        "{written:?}"
    );

    // The others elect a new leader. The quarantined member still follows, so it counts towards the quorum.
    let others: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    let next = cluster.leader().await;
    assert_ne!(next, leader);
    let gone = others.into_iter().find(|id| *id != next).expect("a third");
    cluster.kill(gone).await;
    accepted(cluster.replica(next).propose(create("with its log")).await);
    cluster.kill(leader).await;
    let rejected = cluster.start(leader).await.err();
    assert!(matches!(&rejected, Some(Error::Corrupt(reason)) if reason.contains(&remedy)), "{rejected:?}");
}
