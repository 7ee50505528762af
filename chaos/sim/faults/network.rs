//! Simulated network faults between masters: partitions, latency, loss and duplication.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;

use crate::SeededRng;
use crate::sim::cluster::SimCluster;

type DirectedLinks = Vec<(u64, u64)>;

/// Timeout for the majority to elect a new leader, and for the old leader to learn of it.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(3);
/// Range of the outage in milliseconds: slightly longer than the leader lease, but too short to depose the leader.
const LAPSE_MS: (u64, u64) = (205, 600);

/// Returns the links between two groups of masters, in both directions.
fn between(these: &[u64], those: &[u64]) -> DirectedLinks {
    these.iter().flat_map(|one| those.iter().flat_map(|other| [(*one, *other), (*other, *one)])).collect()
}

/// Blocks the links for `duration`. Returns whether any message was affected.
async fn block_for(cluster: &SimCluster, directions: DirectedLinks, duration: Duration) -> bool {
    let before = cluster.net.blocked_count(&directions);
    cluster.net.block(&directions);
    tokio::time::sleep(duration).await;
    cluster.net.unblock(&directions);
    cluster.net.blocked_count(&directions) > before
}

/// Returns the ids of all masters in random order.
fn shuffled(cluster: &SimCluster, random: &mut SeededRng) -> Vec<u64> {
    let mut ids = cluster.master_ids();
    super::shuffle(&mut ids, random);
    ids
}

/// Partitions the masters into two random groups.
pub async fn halves(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = shuffled(&cluster, &mut random);
    let (these, those) = ids.split_at(random.between(1, ids.len().max(2) as u64) as usize);
    block_for(&cluster, between(these, those), duration).await
}

/// Partitions the leader from all other masters.
pub async fn isolate_leader(cluster: Arc<SimCluster>, _: SeededRng, duration: Duration) -> bool {
    let Some(leader) = cluster.leader() else { return false };
    let others: Vec<u64> = cluster.master_ids().into_iter().filter(|id| *id != leader).collect();
    block_for(&cluster, between(&[leader], &others), duration).await
}

/// Waits, with a timeout, until some master's leadership status satisfies the predicate. Returns whether one did.
async fn wait_for_leadership(
    cluster: &SimCluster,
    predicate: impl Fn(u64, &replica::Leadership) -> bool + Sync,
) -> bool {
    let leaderships = cluster.processes().into_iter().map(|(id, process)| (id, process.replica.leadership()));
    let waits = leaderships.map(|(id, mut leadership)| {
        let predicate = &predicate;
        // A process that has ended never satisfies the predicate.
        async move {
            if leadership.wait_for(|now| predicate(id, now)).await.is_err() {
                std::future::pending::<()>().await
            }
        }
        .boxed()
    });
    let waits: Vec<_> = waits.chain([std::future::pending().boxed()]).collect();
    tokio::time::timeout(ELECTION_WAIT_TIMEOUT, futures::future::select_all(waits)).await.is_ok()
}

/// Partitions the leader until another one is elected. The old leader then loses power just as it learns of the new one
/// and truncates its uncommitted entries.
pub async fn deposed(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(leader) = cluster.leader() else { return false };
    let others: Vec<u64> = cluster.master_ids().into_iter().filter(|id| *id != leader).collect();
    let directions = between(&[leader], &others);
    cluster.net.block(&directions);
    let led = wait_for_leadership(&cluster, |id, now| id != leader && now.leading.is_some()).await;
    cluster.net.unblock(&directions);
    let heard =
        wait_for_leadership(&cluster, |id, now| id == leader && now.leader.is_some_and(|next| next != leader)).await;
    tokio::time::sleep(Duration::from_millis(random.between(0, 20))).await;
    cluster.hold(leader);
    cluster.cut_power(leader);
    tokio::time::sleep(duration / 4).await;
    cluster.release(leader).await;
    led && heard
}

/// Repeatedly blocks the messages to the leader just long enough for its lease to lapse, after which it resumes in the
/// same term. The followers' disks are slow, so its pending proposals outlast the lapse.
pub async fn lapse(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let Some(leader) = cluster.leader() else { return false };
    let others: Vec<u64> = cluster.master_ids().into_iter().filter(|id| *id != leader).collect();
    let disks: Vec<_> = others.iter().filter_map(|id| cluster.disk(*id)).collect();
    disks.iter().for_each(|disk| disk.set_sync_latency(Duration::from_millis(LAPSE_MS.1 * 2)));
    let ends = tokio::time::Instant::now() + duration;
    let mut affected = false;
    while tokio::time::Instant::now() < ends {
        affected |= block_for(
            &cluster,
            others.iter().map(|other| (*other, leader)).collect(),
            Duration::from_millis(random.between(LAPSE_MS.0, LAPSE_MS.1)),
        )
        .await;
        tokio::time::sleep(Duration::from_millis(random.between(1, LAPSE_MS.1))).await;
    }
    disks.iter().for_each(|disk| disk.set_sync_latency(Duration::ZERO));
    affected
}

/// Blocks either all incoming or all outgoing messages of one master.
pub async fn one_way(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = cluster.master_ids();
    let Some(id) = random.pick(&ids).copied() else { return false };
    let hears = random.between(0, 2) == 0;
    let others = ids.into_iter().filter(|other| *other != id);
    block_for(&cluster, others.map(|other| if hears { (id, other) } else { (other, id) }).collect(), duration).await
}

/// Partitions the masters into two groups that are connected only through one master.
pub async fn bridge(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = shuffled(&cluster, &mut random);
    let Some((_, others)) = ids.split_first() else { return false };
    let (these, those) = others.split_at(others.len() / 2);
    block_for(&cluster, between(these, those), duration).await
}

/// Repeatedly blocks and unblocks the link between two masters.
pub async fn flapping(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = shuffled(&cluster, &mut random);
    let [one, other, ..] = ids[..] else { return false };
    let until = tokio::time::Instant::now() + duration;
    let mut affected = false;
    while tokio::time::Instant::now() < until {
        affected |=
            block_for(&cluster, between(&[one], &[other]), Duration::from_millis(random.between(10, 800))).await;
        tokio::time::sleep(Duration::from_millis(random.between(10, 800))).await;
    }
    affected
}

/// Adds up to 300 ms of latency to random links between masters.
pub async fn delay(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let ids = cluster.master_ids();
    let before = cluster.net.fault_counts().delayed;
    let mut slowed = Vec::new();
    for from in &ids {
        for to in ids.iter().filter(|to| *to != from) {
            if random.between(0, 3) == 0 {
                cluster.net.set_max_delay(*from, *to, Duration::from_millis(random.between(1, 300)));
                slowed.push((*from, *to));
            }
        }
    }
    tokio::time::sleep(duration).await;
    for (from, to) in slowed {
        cluster.net.set_max_delay(from, to, Duration::ZERO);
    }
    cluster.net.fault_counts().delayed > before
}

/// Makes all links lose between 1% and 30% of their packets.
pub async fn loss(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let before = cluster.net.fault_counts().lost;
    cluster.net.set_loss_rate(random.between(10, 300));
    tokio::time::sleep(duration).await;
    cluster.net.set_loss_rate(0);
    cluster.net.fault_counts().lost > before
}

/// Delivers between 1% and 50% of the calls twice.
pub async fn repeat(cluster: Arc<SimCluster>, mut random: SeededRng, duration: Duration) -> bool {
    let before = cluster.net.fault_counts().duplicated;
    cluster.net.set_duplication_rate(random.between(10, 500));
    tokio::time::sleep(duration).await;
    cluster.net.set_duplication_rate(0);
    cluster.net.fault_counts().duplicated > before
}
