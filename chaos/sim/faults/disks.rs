//! Simulated disk faults: slow, full, failing and corrupted disks.

use std::sync::Arc;
use std::time::Duration;

use consensus::storage::RaftDatabaseKind;

use crate::SeededRng;
use crate::sim::cluster::SimCluster;

/// Time that a corrupted member gets to start before it is replaced.
const DETECTION_DELAY: Duration = Duration::from_millis(100);

/// Makes each log sync of one master take up to a second.
pub async fn slow(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(disk) = random.pick(&cluster.master_ids()).and_then(|id| cluster.disk(*id)) else { return false };
    let before = disk.syncs();
    disk.set_sync_latency(Duration::from_millis(random.between(2, 1000)));
    tokio::time::sleep(duration).await;
    disk.set_sync_latency(Duration::ZERO);
    disk.syncs() > before
}

/// Fills the disk of one master.
pub async fn full(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    let Some(disk) = cluster.disk(id) else { return false };
    let runs = cluster.process(id).is_some();
    // Either the disk reports low free space, or writes fail without warning.
    let reported = random.between(0, 2) == 0;
    if reported {
        disk.set_free(1 << 20);
    } else {
        disk.set_out_of_space(true);
    }
    tokio::time::sleep(duration).await;
    disk.set_free(u64::MAX);
    disk.set_out_of_space(false);
    runs
}

/// Makes every sync of one master's log or state fail.
pub async fn failing(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    let Some(disk) = cluster.disk(id) else { return false };
    let runs = cluster.process(id).is_some();
    let purpose = if random.between(0, 2) == 0 { RaftDatabaseKind::Log } else { RaftDatabaseKind::State };
    disk.fail_syncs(purpose);
    tokio::time::sleep(duration).await;
    disk.fail_syncs(None);
    runs
}

/// Makes a row of one master's Raft log unreadable, and waits until the master has repaired itself.
pub async fn damaged_log(cluster: Arc<SimCluster>, random: SeededRng, duration: Duration) -> bool {
    corrupt_row(cluster, random, duration, RaftDatabaseKind::Log).await
}

/// Makes a row of one master's state unreadable, and replaces the master.
pub async fn damaged_state(cluster: Arc<SimCluster>, random: SeededRng, duration: Duration) -> bool {
    corrupt_row(cluster, random, duration, RaftDatabaseKind::State).await
}

/// Corrupts a row on one master. Only one master at a time, because data that a majority has lost needs an operator.
async fn corrupt_row(
    cluster: Arc<SimCluster>,
    mut random: SeededRng,
    duration: Duration,
    purpose: RaftDatabaseKind,
) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied().filter(|_| cluster.begin_replacing()) else {
        return false;
    };
    let Some(disk) = cluster.disk(id) else { return false };
    cluster.expect_damage(id);
    cluster.hold(id);
    cluster.kill(id);
    let damaged = disk.damage(purpose, |rows| random.between(0, rows as u64) as usize);
    tokio::time::sleep(duration).await;
    cluster.release(id).await;
    if purpose == RaftDatabaseKind::Log {
        cluster.wait_until_repaired(id).await;
        return damaged;
    }

    tokio::time::sleep(DETECTION_DELAY).await;
    // The master has repaired its state or refused to start. Its disk is discarded in both cases.
    cluster.replace(id).await;
    damaged
}

/// Misdirects a write to one master's Raft log, and replaces the master.
pub async fn misdirected_log(cluster: Arc<SimCluster>, random: SeededRng, duration: Duration) -> bool {
    misdirect_write(cluster, random, duration, RaftDatabaseKind::Log).await
}

/// Misdirects a write to one master's state, and replaces the master.
pub async fn misdirected_state(cluster: Arc<SimCluster>, random: SeededRng, duration: Duration) -> bool {
    misdirect_write(cluster, random, duration, RaftDatabaseKind::State).await
}

/// Misdirects a write on one master, cuts its power and then replaces it. On restart it detects the corruption or
/// rebuilds its state. Only one master at a time.
async fn misdirect_write(
    cluster: Arc<SimCluster>,
    mut random: SeededRng,
    duration: Duration,
    purpose: RaftDatabaseKind,
) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied().filter(|_| cluster.begin_replacing()) else {
        return false;
    };
    let Some(disk) = cluster.disk(id) else { return false };
    cluster.expect_damage(id);
    disk.misdirect(purpose, random.next_u64());
    tokio::time::sleep(duration).await;
    cluster.hold(id);
    cluster.cut_power(id);
    tokio::time::sleep(Duration::from_millis(random.between(0, 1000))).await;
    cluster.release(id).await;
    tokio::time::sleep(Duration::from_millis(random.between(0, 3000))).await;
    cluster.replace(id).await;
    true
}
