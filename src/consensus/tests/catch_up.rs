//! Members that catch up over a link with little bandwidth while writes go on, on a paused clock.

use std::time::Duration;

use futures::StreamExt as _;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, sleep};

use super::cluster::{accepted, member, put};
use super::{RaftTestCluster, TestDisk};
use crate::raft::types::log_id;
use crate::raft::wire;

/// The state has 4 MB, which take 40 s at this rate.
const BYTES_PER_SECOND: u64 = 100_000;

/// Returns a cluster whose member 3 is down, and needs a snapshot from the leader, member 1.
async fn cluster() -> RaftTestCluster {
    crate::seed_thread(0);
    let tune = |config: &mut crate::Config| {
        config.snapshot_entries = 20;
        config.snapshot_bytes = 1 << 20;
        config.keep_entries = 5;
        config.disk_reserve = 64 << 20;
    };
    let mut cluster = RaftTestCluster::tuned(3, TestDisk::Tasks, tune).await;
    cluster.kill(3).await;
    for number in 0..40 {
        accepted(cluster.replica(1).propose(put(&format!("large-{number}"), &"x".repeat(100_000))).await);
    }
    write(&cluster, 10, 10).await;
    cluster
}

/// Writes five objects of `bytes` per second.
async fn write(cluster: &RaftTestCluster, seconds: u64, bytes: usize) {
    for _ in 0..5 * seconds {
        let value = format!("{:?}{}", Instant::now(), "x".repeat(bytes));
        accepted(cluster.replica(1).propose(put("small", &value)).await);
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the number of entries in the leader's log.
fn log_entries(cluster: &RaftTestCluster) -> u64 {
    let metrics = cluster.members[&1].inner().raft.metrics().borrow_watched().clone();
    metrics.last_log_index.expect("a log") - metrics.purged.expect("a purge").index
}

fn describe(cluster: &RaftTestCluster) -> String {
    let inner = cluster.members[&1].inner();
    format!("{} entries in the log; {:?}", log_entries(cluster), inner.published.retention())
}

fn assert_compacted(cluster: &RaftTestCluster) {
    assert!(log_entries(cluster) < 40, "{}", describe(cluster));
}

#[tokio::test(start_paused = true)]
async fn a_returning_voter_and_a_new_learner_need_one_snapshot() {
    for id in [3, 4] {
        let mut cluster = cluster().await;
        cluster.net.set_bandwidth(id, BYTES_PER_SECOND);
        cluster.start(id).await.expect("starts");
        cluster.members[&1].add_learner(member(id)).await.expect("a member");

        write(&cluster, 60, 1000).await;
        assert!(cluster.state(1).revision() - cluster.state(id).revision() <= 1, "{}", describe(&cluster));
        assert_eq!(*cluster.net.sent_snapshots.lock(), 1);
        assert_compacted(&cluster);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_catches_up_from_the_log_survives_a_broken_connection() {
    let mut cluster = cluster().await;
    cluster.start(3).await.expect("starts");
    cluster.catch_up(3, 1).await;

    cluster.net.set_bandwidth(3, 2000);
    write(&cluster, 10, 1000).await;
    cluster.net.set_cut(3, true);
    write(&cluster, 10, 1000).await;
    cluster.net.set_bandwidth(3, BYTES_PER_SECOND);
    cluster.net.set_cut(3, false);

    cluster.catch_up(3, 1).await;
    assert_eq!(*cluster.net.sent_snapshots.lock(), 1, "only the one at its start");
}

#[tokio::test(start_paused = true)]
async fn the_log_is_released_when_the_receiver_dies_or_stalls_or_the_disk_fills() {
    for fault in ["dead", "stalled", "full"] {
        let mut cluster = cluster().await;
        cluster.net.set_bandwidth(3, BYTES_PER_SECOND);
        cluster.start(3).await.expect("starts");
        write(&cluster, 20, 10).await;
        assert!(log_entries(&cluster) >= 100, "{}", describe(&cluster));

        match fault {
            "dead" => cluster.kill(3).await,
            "stalled" => {
                cluster.net.set_bandwidth(3, 1);
                sleep(crate::log::retention::STALL_TIMEOUT + Duration::from_secs(10)).await;
            }
            _ => cluster.sims[&1].set_free(65 << 20),
        }
        write(&cluster, 5, 10).await;
        // The next attempt holds only what follows the newest snapshot.
        assert!(log_entries(&cluster) < 60, "{fault}: {}", describe(&cluster));
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_slower_than_the_writes_does_not_fill_the_disk() {
    let mut cluster = cluster().await;
    cluster.start(3).await.expect("starts");
    cluster.catch_up(3, 1).await;

    // The entries are large and the state stays as it is, so the limit is about 5 MB, or 100 entries.
    cluster.net.set_bandwidth(3, 500_000);
    let mut longest = 0;
    for _ in 0..600 {
        let rejected = state::Command {
            preconditions: vec![state::Precondition::absent(super::cluster::key("small"))],
            ..put("small", &"x".repeat(50_000))
        };
        cluster.replica(1).propose(rejected).await.expect("an outcome");
        sleep(Duration::from_millis(50)).await;
        longest = longest.max(log_entries(&cluster));
    }
    assert!((100..250).contains(&longest), "{longest} entries");
}

#[tokio::test(start_paused = true)]
async fn the_log_is_kept_for_a_member_that_fetches_a_snapshot() {
    let cluster = cluster().await;
    let request = wire::encode_log_id(&log_id(1, 1));
    let mut chunks = cluster.members[&1].peers().fetch_snapshot(request).await.expect("a snapshot");
    chunks.next().await.expect("a chunk").expect("readable");

    write(&cluster, 20, 10).await;
    assert!(log_entries(&cluster) >= 100);

    sleep(crate::log::retention::STALL_TIMEOUT).await;
    assert_compacted(&cluster);
}
