//! Simulated operator actions: leadership transfers, member replacements and snapshots.

use std::sync::Arc;
use std::time::Duration;

use crate::SeededRng;
use crate::sim::cluster::SimCluster;

/// Transfers leadership to a random master.
pub async fn transfer(cluster: Arc<SimCluster>, mut random: SeededRng, _: Duration) -> bool {
    let to = random.pick(&cluster.master_ids()).copied().unwrap_or(0);
    let Some(leader) = cluster.leader() else { return false };
    let Some(process) = cluster.process(leader) else { return false };
    // The transfer may be rejected, delayed or lost. Like an operator, do not retry.
    process.consensus.transfer_leader(to).await.is_ok() && to != leader
}

/// Removes a random master and adds a new one in its place.
pub async fn replace(cluster: Arc<SimCluster>, mut random: SeededRng, _: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied().filter(|_| cluster.begin_replacing()) else {
        return false;
    };
    cluster.replace(id).await;
    true
}

/// Makes a random master take a Raft snapshot.
pub async fn snapshot(cluster: Arc<SimCluster>, mut random: SeededRng, _: Duration) -> bool {
    let processes = cluster.processes();
    let Some((_, process)) = random.pick(&processes) else { return false };
    // This fails if the member is stopping.
    process.consensus.snapshot().await.is_ok()
}

/// Adds a new master and then removes a random existing one.
pub async fn relieve(cluster: Arc<SimCluster>, mut random: SeededRng, _: Duration) -> bool {
    let Some(id) = random.pick(&cluster.master_ids()).copied().filter(|_| cluster.begin_replacing()) else {
        return false;
    };
    cluster.add_then_remove(id).await;
    true
}

/// Makes all masters take snapshots and lose power, and then replaces one. The surviving snapshots must be enough for
/// the new member.
pub async fn reseed(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    if !cluster.begin_replacing() {
        return false;
    }
    for (_, process) in cluster.processes() {
        // This fails if the member is stopping.
        let _ = process.consensus.snapshot().await;
    }
    tokio::time::sleep(Duration::from_millis(random.between(0, 100))).await;
    let ids = cluster.master_ids();
    for id in &ids {
        cluster.hold(*id);
        cluster.cut_power(*id);
    }
    tokio::time::sleep(duration).await;
    futures::future::join_all(ids.iter().map(|id| cluster.release(*id))).await;
    if let Some(id) = random.pick(&ids) {
        cluster.replace(*id).await;
    }
    true
}
