//! The scripts of the drills in which a master is sick. They need three masters, and any number of nodes.

use std::sync::Arc;
use std::time::Duration;

use consensus::MemberHealth;
use tokio::time::sleep;

use super::cluster::SimCluster;
use super::faults::lasting::LastingFault;
use super::liveness::{self, Client};
use super::workloads::key;
use crate::SeededRng;

/// Longer than the timeout of a request, and than the time for which a master serves without a leader.
const FAULT_DURATION: Duration = Duration::from_secs(12);
/// Longer than the longest back-off before failed storage is reopened.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Long enough for several elections, and for every member to save what the others have acknowledged.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// Enough writes of [`LARGE_WRITE_BYTES`] to fill the queue of a hung state database. Until it is full, the followers'
/// disks are sufficient for a commit.
const LARGE_WRITES: usize = 24;
const LARGE_WRITE_BYTES: usize = 70_000;
/// The name of the object that a rolled-back disk has lost.
const FORGOTTEN: &str = "forgotten";

/// Returns the leader and its followers.
fn roles(cluster: &SimCluster) -> Result<(u64, [u64; 2]), String> {
    let leader = cluster.leader().ok_or("there is no leader")?;
    let followers = Vec::from_iter(cluster.master_ids().into_iter().filter(|id| *id != leader));
    let followers = <[u64; 2]>::try_from(followers).map_err(|_| "this drill needs three masters")?;
    Ok((leader, followers))
}

/// Injects `fault` on a follower and then on the leader, and checks liveness until each has recovered.
///
/// # Errors
/// Names the violated guarantee.
pub async fn sick_master(cluster: &Arc<SimCluster>, fault: LastingFault, mut random: SeededRng) -> Result<(), String> {
    let (leader, _) = roles(cluster)?;
    Client::new(cluster, leader)?.create_replica_set().await?;

    for hits_leader in [false, true] {
        let (leader, [first, second]) = roles(cluster)?;
        let (victim, healthy) = if hits_leader { (leader, second) } else { (second, leader) };
        let clients = [Client::new(cluster, first)?, Client::new(cluster, healthy)?];
        let delay = Duration::from_millis(random.between(500, 2_000));

        let script = async {
            sleep(delay).await;
            fault.during(cluster, victim, observe_fault(cluster, fault, victim, &clients[0])).await?;
            wait_for_recovery(cluster, victim).await
        };
        liveness::check(&clients, script).await?;
    }
    Ok(())
}

async fn observe_fault(
    cluster: &SimCluster,
    fault: LastingFault,
    victim: u64,
    client: &Client<'_>,
) -> Result<(), String> {
    if fault == LastingFault::DiskHung {
        for _ in 0..LARGE_WRITES {
            client.write("large", LARGE_WRITE_BYTES).await?;
        }
    }
    let is_narrow = matches!(fault, LastingFault::InboundNarrow | LastingFault::OutboundNarrow);
    if is_narrow {
        client.write("large", LARGE_WRITE_BYTES).await?;
    }
    sleep(FAULT_DURATION).await;

    if is_narrow && cluster.process(victim).is_some_and(|process| !process.consensus.health().is_disconnected()) {
        return Err(format!("m{victim} has not noticed that its link drops large messages"));
    }

    // A rolled-back master has caught up by now, and may lead again.
    if fault != LastingFault::DiskRolledBack && cluster.leader() == Some(victim) {
        return Err(format!("m{victim} still leads beside two healthy masters"));
    }
    Ok(())
}

/// Waits until the master `id` has everything that is committed now, serves and reports no problem.
async fn wait_for_recovery(cluster: &SimCluster, id: u64) -> Result<(), String> {
    let process = cluster.process(id).ok_or_else(|| format!("m{id} does not run"))?;
    let revision = cluster.stability.state().revision();
    let has_recovered = || {
        let serves = process.replica.leadership().borrow().serving;
        let is_current = process.replica.local_state().revision() >= revision;
        serves && is_current && process.consensus.health() == MemberHealth::default() && cluster.leader().is_some()
    };
    cluster.wait_until(&format!("m{id} has recovered"), RECOVERY_TIMEOUT, has_recovered).await
}

/// Leaves a rolled-back follower alone with a master that missed the same write. They must elect no leader.
///
/// # Errors
/// Names the violated guarantee.
pub async fn rollback_election(cluster: &Arc<SimCluster>) -> Result<(), String> {
    let (witness, [absent, victim]) = roles(cluster)?;
    cluster.cut_power(absent);
    sleep(SETTLE_TIME).await;

    // The image is newer than anything that the absent master knows, so only the witness can reveal the rollback.
    let image = cluster.disk(victim).expect("every master has a disk").image();
    Client::new(cluster, witness)?.write(FORGOTTEN, 0).await?;
    sleep(SETTLE_TIME).await;
    cluster.roll_back(victim, image).await;
    sleep(SETTLE_TIME).await;

    cluster.cut_power(witness);
    cluster.cut_power(victim);
    cluster.start(victim).await;
    cluster.start(absent).await;
    sleep(SETTLE_TIME).await;
    if let Some(leader) = cluster.leader() {
        return Err(format!("m{leader} was elected although it lacks an acknowledged write"));
    }

    cluster.start(witness).await;
    for (id, process) in cluster.processes() {
        wait_for_recovery(cluster, id).await?;
        if process.replica.local_state().get(&key(FORGOTTEN)).is_none() {
            return Err(format!("m{id} has lost an acknowledged write"));
        }
    }
    Ok(())
}
