//! Simulated faults of master processes and machines: kills, restarts, upgrades, power failures and clock drift.

use std::sync::Arc;
use std::time::Duration;

use consensus::storage::RaftDatabaseKind;
use consensus::storage::sim::{DiskOperation, SimulatedDisk};
use futures::FutureExt as _;
use futures::future::BoxFuture;

use crate::SeededRng;
use crate::sim::cluster::{NEXT_VERSION, SimCluster};

/// Maximum clock drift in either direction, in parts per million.
const MAX_DRIFT_PPM: u64 = 100_000;

async fn kill_for(cluster: Arc<SimCluster>, id: u64, duration: Duration) -> bool {
    cluster.hold(id);
    let ran = cluster.kill(id);
    tokio::time::sleep(duration).await;
    cluster.release(id).await;
    ran
}

/// Kills a random master and later restarts it.
pub async fn kill(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    kill_for(cluster, id, duration).await
}

/// Kills the leader and later restarts it.
pub async fn kill_leader(cluster: Arc<SimCluster>, _: SeededRng, duration: Duration) -> bool {
    let Some(id) = cluster.leader() else { return false };
    kill_for(cluster, id, duration).await
}

/// Cuts the power of a random master and later restarts it.
pub async fn power(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    cluster.hold(id);
    let ran = cluster.cut_power(id);
    tokio::time::sleep(duration).await;
    cluster.release(id).await;
    ran
}

/// Cuts the power of all masters at once.
pub async fn power_all(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = cluster.master_ids();
    let mut ran = true;
    for id in &ids {
        cluster.hold(*id);
        ran &= cluster.cut_power(*id);
    }
    // The masters restart one after another, in random order.
    let returns = ids.iter().map(|id| {
        let cluster = cluster.clone();
        let after = Duration::from_millis(random.between(0, duration.as_millis() as u64 + 1));
        async move {
            tokio::time::sleep(after).await;
            cluster.release(*id).await;
        }
    });
    futures::future::join_all(returns.collect::<Vec<_>>()).await;
    ran
}

async fn stop_for(cluster: &Arc<SimCluster>, id: u64, away: Duration) -> bool {
    cluster.hold(id);
    let ran = cluster.stop(id).await;
    tokio::time::sleep(away).await;
    cluster.release(id).await;
    ran
}

/// Stops a random master gracefully and later restarts it.
pub async fn restart(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    stop_for(&cluster, id, duration).await
}

/// Restarts every master gracefully, one at a time.
pub async fn restart_each(cluster: Arc<SimCluster>, _: SeededRng, duration: Duration) -> bool {
    let ids = cluster.master_ids();
    let mut ran = true;
    for id in &ids {
        ran &= stop_for(&cluster, *id, duration / ids.len() as u32).await;
    }
    ran
}

/// Stops all masters at once, each gracefully or by a kill, and later restarts them.
pub async fn restart_all(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = cluster.master_ids();
    let stops = ids.iter().map(|id| {
        let cluster = cluster.clone();
        let gracefully = random.between(0, 2) == 0;
        async move {
            cluster.hold(*id);
            if gracefully { cluster.stop(*id).await } else { cluster.kill(*id) }
        }
    });
    let ran = futures::future::join_all(stops.collect::<Vec<_>>()).await;
    tokio::time::sleep(duration).await;
    let starts = ids.iter().map(|id| cluster.release(*id));
    futures::future::join_all(starts.collect::<Vec<_>>()).await;
    ran.iter().all(|ran| *ran)
}

/// Upgrades every master in turn to the newest state version. Some are killed rather than stopped, and other faults may
/// interfere.
pub async fn upgrade(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let mut ids = cluster.master_ids();
    super::shuffle(&mut ids, &mut random);
    let mut installed = false;
    for id in &ids {
        if cluster.version(*id) == NEXT_VERSION {
            continue;
        }
        installed = true;
        cluster.hold(*id);
        if random.between(0, 3) == 0 {
            cluster.kill(*id);
        } else {
            cluster.stop(*id).await;
        }
        cluster.install(*id, NEXT_VERSION);
        tokio::time::sleep(duration / ids.len() as u32).await;
        cluster.release(*id).await;
    }
    installed
}

/// Makes a master's clock, including its timers, run fast or slow by up to 10%.
pub async fn drift(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied() else { return false };
    let ppm = random.between(0, 2 * MAX_DRIFT_PPM) as i64 - MAX_DRIFT_PPM as i64;
    cluster.hold(id);
    cluster.set_drift(id, ppm);
    let ran = cluster.kill(id);
    cluster.release(id).await;
    // The drift is reset for the next start; the running process keeps its drifting timers.
    tokio::time::sleep(duration * 3).await;
    cluster.set_drift(id, 0);
    ran
}

/// The disk operations at which a power failure can be scheduled.
const POWER_CUT_POINTS: &[DiskOperation] = &[
    DiskOperation::Write(RaftDatabaseKind::Log),
    DiskOperation::Write(RaftDatabaseKind::State),
    DiskOperation::OverwriteInPlace,
    DiskOperation::OverwriteInPlace,
    DiskOperation::Replace,
    DiskOperation::Checkpoint,
    DiskOperation::Append,
];

/// Schedules a power failure at a specific disk operation on every master, and cuts the power of the first to reach it.
pub async fn power_at(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(operation) = random.pick(POWER_CUT_POINTS).copied() else { return false };
    // Rare operations are never skipped.
    let pass = if matches!(operation, DiskOperation::Write(_)) { random.between(0, 20) } else { 0 };
    let then = random.between(0, 4);
    let disks: Vec<(u64, SimulatedDisk)> =
        cluster.master_ids().into_iter().filter_map(|id| Some((id, cluster.disk(id)?))).collect();
    let mut hits: Vec<_> = disks.iter().map(|(_, disk)| disk.power_cuts()).collect();
    let before: Vec<u64> = hits.iter().map(|hits| *hits.borrow()).collect();
    disks.iter().for_each(|(_, disk)| disk.schedule_power_cut(operation, pass, then));
    let waits = hits.iter_mut().zip(&before).map(|(hits, before)| {
        async move {
            // Its sender lives as long as the disk.
            let _ = hits.wait_for(|now| now > before).await;
        }
        .boxed()
    });
    let waits: Vec<BoxFuture<'_, ()>> = waits.collect();
    // No master may ever reach that operation.
    let _ = tokio::time::timeout(duration * 2, futures::future::select_all(waits)).await;
    let mut without = Vec::new();
    for (at, (id, disk)) in disks.iter().enumerate() {
        disk.cancel_power_cut();
        if *hits[at].borrow() > before[at] {
            cluster.trace.log(format_args!("m{id} at {operation:?}"));
            cluster.hold(*id);
            cluster.cut_power(*id);
            without.push(*id);
        }
    }
    let hit = !without.is_empty();
    for id in without {
        tokio::time::sleep(Duration::from_millis(random.between(0, duration.as_millis() as u64 + 1))).await;
        cluster.release(id).await;
    }
    hit
}
