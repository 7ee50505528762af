//! Tests of damage in the files of running members: who finds it, who is blamed, and how it is repaired.

use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use futures::StreamExt as _;
use problem::{Code, Severity};
use tokio::time::sleep;

use super::cluster::{TEST_TIMEOUT, accepted, put};
use super::{RaftTestCluster, TestDisk};
use crate::raft::types::{RaftVote, log_id};
use crate::raft::wire;
use crate::state_machine::snapshot;
use crate::storage::RaftDatabaseKind;

/// The latest time of the first scrub.
const FIRST_SCRUB: Duration = Duration::from_secs(301);

fn small_log(config: &mut crate::Config) {
    config.snapshot_entries = 10;
    config.keep_entries = 1;
}

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let held = async {
        while !holds() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, held).await.expect(what);
}

impl RaftTestCluster {
    /// Writes `count` objects that do not compress through member 1.
    async fn fill(&self, prefix: &str, count: u32) {
        for number in 0..count {
            let words = (0..500).map(|at: u32| format!("{:08x}", crc32fast::hash(&(number * 500 + at).to_le_bytes())));
            accepted(self.replica(1).propose(put(&format!("{prefix}-{number}"), &String::from_iter(words))).await);
        }
    }

    /// Takes a snapshot of all that member `id` has applied, and flips a bit in the largest of its files whose name
    /// contains `part`. The state database shares the tables.
    async fn rot(&self, id: u64, part: &str) {
        let inner = self.members[&id].inner();
        let dir = inner.snapshots.build(&inner.store).await.expect("a snapshot").snapshot.data();
        let files = inner.storage.files(&dir).expect("listed").into_iter().filter(|(name, _)| name.contains(part));
        let (name, bytes) = files.max_by_key(|(_, bytes)| *bytes).expect("such a file");

        let file = std::fs::OpenOptions::new().read(true).write(true).open(dir.join(name)).expect("opens");
        let mut byte = [0];
        file.read_exact_at(&mut byte, bytes / 3).expect("read");
        file.write_all_at(&[byte[0] ^ 1], bytes / 3).expect("written");
    }

    fn severity(&self, id: u64) -> Option<Severity> {
        let problem = self.members[&id].integrity_problem()?;
        assert_eq!(problem.code, Code::DiskCorrupt);
        Some(problem.severity)
    }

    async fn wait_repaired(&self, id: u64) {
        wait_until("it is repaired", || self.severity(id) == Some(Severity::Notice)).await;
    }

    /// Checks that member 1 starts from its own files with the state that it has now.
    async fn assert_restarts(&mut self) {
        let before = self.state(1);
        self.kill(1).await;
        self.start(1).await.expect("starts");
        self.wait_for_leadership(1, "serves", |leadership| leadership.serving).await;
        assert_eq!(state::codec::dump(&self.state(1))[1..], state::codec::dump(&before)[1..]);
    }
}

/// Returns a leader, member 1, that has purged the entries which the stopped member 3 lacks. It takes no snapshots.
async fn with_absent_member() -> RaftTestCluster {
    let mut cluster = RaftTestCluster::tuned(3, TestDisk::Real, |config| config.keep_entries = 1).await;
    cluster.kill(3).await;
    cluster.fill("thing", 30).await;
    cluster.members[&1].snapshot().await.expect("requested");
    let inner = cluster.members[&1].inner();
    let purged = inner.raft.wait(Some(TEST_TIMEOUT));
    purged.metrics(|metrics| metrics.purged.is_some_and(|id| id.index > 30), "purged").await.expect("a purge");
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_repairs_a_damaged_snapshot_before_it_sends_it() {
    for part in [".sst", "MANIFEST"] {
        let mut cluster = with_absent_member().await;
        cluster.rot(1, part).await;
        cluster.start(3).await.expect("starts");
        let receiver = cluster.members[&3].inner();

        cluster.catch_up(3, 1).await;
        cluster.assert_equal(&[1, 3]);
        cluster.wait_repaired(1).await;
        assert_eq!(*cluster.net.sent_snapshots.lock(), 1, "{part}: the damaged one was not sent");
        assert_eq!(cluster.severity(3), None);
        assert!(std::sync::Arc::ptr_eq(&receiver, &cluster.members[&3].inner()), "its storage stayed open");
        assert_eq!(cluster.leader().await, 1);
    }
}

/// The sender may be an older build, or its file may rot after the verification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_rejects_a_damaged_snapshot_without_blaming_its_disk() {
    let mut cluster = RaftTestCluster::with_voters(1, TestDisk::Real).await;
    cluster.fill("thing", 30).await;
    cluster.rot(1, ".sst").await;
    cluster.start(2).await.expect("starts");

    let damaged = cluster.members[&1].inner().snapshots.current().expect("a snapshot").snapshot;
    let chunks = snapshot::chunks(damaged, RaftVote::new_committed(1, 1)).map(Ok).boxed();
    let rejected = cluster.members[&2].peers().snapshot(chunks).await.expect_err("damaged");
    assert_eq!(rejected.code(), tonic::Code::DataLoss, "{rejected}");

    let status = cluster.members[&2].status().await.expect("a status");
    assert_eq!((status.problem, status.snapshot_bytes, cluster.severity(2)), (None, 0, None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_snapshot_is_not_served_for_a_repair() {
    let cluster = RaftTestCluster::with_voters(1, TestDisk::Real).await;
    cluster.fill("thing", 30).await;
    cluster.rot(1, ".sst").await;

    let peers = cluster.members[&1].peers();
    assert!(peers.fetch_snapshot(wire::encode_log_id(&log_id(1, 1))).await.is_err());
    cluster.wait_repaired(1).await;
    assert!(peers.fetch_snapshot(wire::encode_log_id(&log_id(1, 1))).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_member_repairs_its_state_while_it_is_written() {
    let mut cluster = RaftTestCluster::with_voters(1, TestDisk::Real).await;
    cluster.fill("thing", 300).await;
    let inner = cluster.members[&1].inner();
    assert_eq!((inner.scrub().await.expect("a scrub"), cluster.severity(1)), (None, None));

    cluster.rot(1, ".sst").await;
    inner.scrub().await.expect("a scrub");
    // Each compaction deletes a row that the rewrite may not have copied yet.
    for number in (0..300).rev() {
        accepted(cluster.replica(1).propose(put(&format!("thing-{number}"), "changed")).await);
        accepted(cluster.replica(1).propose(compact(cluster.state(1).revision())).await);
        if cluster.severity(1) == Some(Severity::Notice) {
            break;
        }
    }
    cluster.wait_repaired(1).await;

    drop(inner);
    cluster.assert_restarts().await;
    assert!(cluster.data_dir(1).join("state/2").exists(), "the start has rebuilt nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_that_a_compaction_finds_is_repaired_without_closing_the_storage() {
    let mut cluster = RaftTestCluster::tuned(1, TestDisk::Real, small_log).await;
    let before = cluster.members[&1].inner();
    cluster.fill("thing", 5).await;
    cluster.rot(1, ".sst").await;

    // Each snapshot adds a table, and a dozen start a compaction.
    let found = async {
        for round in 0.. {
            cluster.fill(&format!("round-{round}"), 10).await;
            if cluster.severity(1).is_some() {
                break;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, found).await.expect("a compaction");
    cluster.wait_repaired(1).await;
    assert!(std::sync::Arc::ptr_eq(&before, &cluster.members[&1].inner()));

    let covered = cluster.members[&1].status().await.expect("a status").applied_index;
    cluster.fill("afterwards", 30).await;
    let snapshot = before.raft.wait(Some(TEST_TIMEOUT));
    snapshot.metrics(|metrics| metrics.snapshot.is_some_and(|id| id.index > covered), "later").await.expect("taken");
    cluster.assert_restarts().await;
}

#[tokio::test(start_paused = true)]
async fn the_scrub_of_an_idle_member_writes_only_to_repair() {
    for is_damaged in [false, true] {
        let cluster = RaftTestCluster::tuned(1, TestDisk::Tasks, small_log).await;
        cluster.fill("thing", 15).await;
        sleep(Duration::from_secs(10)).await;
        assert!(!is_damaged || cluster.sims[&1].damage(RaftDatabaseKind::State, |rows| rows / 2));

        let syncs = cluster.sims[&1].syncs();
        sleep(FIRST_SCRUB).await;
        assert_eq!(cluster.severity(1), is_damaged.then_some(Severity::Notice));
        assert_eq!(cluster.sims[&1].syncs() > syncs, is_damaged);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_cannot_repair_its_state_hands_over_and_stops_trying() {
    crate::seed_thread(0);
    let cluster = RaftTestCluster::tuned(3, TestDisk::Tasks, small_log).await;
    let inner = cluster.members[&1].inner();
    cluster.sims[&1].report_corruption(RaftDatabaseKind::State);
    cluster.fill("thing", 15).await;

    cluster.wait_for_leadership(1, "hands over", |leadership| leadership.leader.is_some_and(|id| id != 1)).await;
    assert_eq!(cluster.severity(1), Some(Severity::Degraded));
    cluster.fill("meanwhile", 15).await;

    // Its log cannot be purged, and the others do not need it.
    wait_until("it closes its storage", || cluster.members[&1].disk_problem().is_some()).await;
    assert!(!inner.published.findings.may_attempt(tokio::time::Instant::now()));
}

#[tokio::test(start_paused = true)]
async fn a_repair_waits_for_disk_space() {
    let cluster = RaftTestCluster::tuned(1, TestDisk::Tasks, |config| config.disk_reserve = 64 << 20).await;
    cluster.fill("thing", 100).await;
    cluster.sims[&1].set_free((64 << 20) + 1000);
    sleep(Duration::from_secs(2)).await;

    cluster.members[&1].inner().published.findings.record_state_damage("a block");
    sleep(Duration::from_secs(120)).await;
    assert_eq!(cluster.severity(1), Some(Severity::Degraded));
    cluster.fill("meanwhile", 1).await;

    cluster.sims[&1].set_free(1 << 30);
    cluster.wait_repaired(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_without_space_for_a_repair_does_not_let_its_log_fill_the_disk() {
    crate::seed_thread(0);
    let cluster = RaftTestCluster::tuned(3, TestDisk::Tasks, |config| config.disk_reserve = 1000).await;
    cluster.fill("thing", 15).await;
    cluster.sims[&2].set_free(2000);
    sleep(Duration::from_secs(2)).await;

    cluster.sims[&2].report_corruption(RaftDatabaseKind::State);
    cluster.members[&2].snapshot().await.expect("requested");
    wait_until("it closes its storage", || cluster.members[&2].disk_problem().is_some()).await;
    assert!(cluster.members[&2].inner().published.findings.may_attempt(tokio::time::Instant::now()));
}

#[tokio::test(start_paused = true)]
async fn a_damaged_log_closes_the_storage_only_beside_a_quorum() {
    for third in ["healthy", "down", "damaged", "full"] {
        crate::seed_thread(0);
        let mut cluster = RaftTestCluster::tuned(3, TestDisk::Tasks, |config| config.disk_reserve = 64 << 20).await;
        cluster.fill("thing", 5).await;
        match third {
            "down" => cluster.kill(3).await,
            "full" => cluster.sims[&3].set_free(1 << 20),
            "damaged" => {
                assert!(cluster.sims[&3].damage(RaftDatabaseKind::Log, |_| 1));
                cluster.members[&3].inner().scrub().await.expect("a scrub").expect("damage");
            }
            _ => {}
        }
        let before = cluster.members[&2].inner();
        assert!(cluster.sims[&2].damage(RaftDatabaseKind::Log, |_| 1));
        if third == "damaged" {
            // Otherwise member 3 might repair itself first.
            before.scrub().await.expect("a scrub").expect("damage");
        }

        let closed = crate::raft::leadership::wait_until_stopped(&before.raft);
        let is_closed = tokio::time::timeout(FIRST_SCRUB, closed).await.is_ok();
        assert_eq!(is_closed, third == "healthy", "{third}");
        assert!(is_closed || cluster.severity(2) == Some(Severity::Degraded));
        cluster.fill("afterwards", 1).await;
    }
}

fn compact(revision: state::Revision) -> state::Command {
    let kind = Some(state::op::OpKind::Compact(state::CompactHistoryOp { revision }));
    state::Command { ops: vec![state::StoreTransactionOp { kind }], ..state::Command::default() }
}
