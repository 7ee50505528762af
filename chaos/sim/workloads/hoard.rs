//! The `hoard` workload: fills the store until its quota rejects writes, and then frees the space. It runs only if the
//! quota is small.

use std::sync::Arc;

use state::{Command, CommandRejection, StoreTransactionOp};

use super::{key, put};
use crate::SeededRng;
use crate::sim::cluster::SimCluster;

const OBJECT_BYTES: usize = 256 << 10;
const OBJECT_COUNT: usize = 64;
const THINK_MS: u64 = 15_000;

/// Repeatedly fills and empties the store until the workloads are stopped.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    let mut round = 0;
    while !cluster.stop_workloads.is_cancelled() && cluster.quota() > 0 {
        cluster.think(random.between(0, THINK_MS)).await;
        round += 1;
        fill(&cluster, &mut random, round).await;
        cluster.think(random.between(0, 2000)).await;
        for number in 0..OBJECT_COUNT {
            delete_with_retries(&cluster, &mut random, &format!("hoard-{number}")).await;
        }
    }
}

/// Writes large objects until one is rejected or fails.
async fn fill(cluster: &SimCluster, random: &mut SeededRng, round: u64) {
    for number in 0..OBJECT_COUNT {
        let processes = cluster.processes();
        let Some((_, process)) = random.pick(&processes) else { return };
        let value = format!("h{round}-{number}-{}", "x".repeat(OBJECT_BYTES));
        let outcome = process.replica.propose(put(&format!("hoard-{number}"), &value)).await;
        if outcome.as_ref().is_ok_and(|outcome| matches!(outcome.rejection, Some(CommandRejection::StoreFull(_)))) {
            cluster.record_over_quota();
        }
        if !outcome.is_ok_and(|outcome| outcome.rejection.is_none()) || cluster.stop_workloads.is_cancelled() {
            return;
        }
    }
}

/// Deletes one object, retrying until that succeeds.
async fn delete_with_retries(cluster: &SimCluster, random: &mut SeededRng, name: &str) {
    loop {
        let processes = cluster.processes();
        if let Some((_, process)) = random.pick(&processes) {
            if process.replica.local_state().get(&key(name)).is_none() && cluster.stop_workloads.is_cancelled() {
                return;
            }
            let command = Command { ops: vec![StoreTransactionOp::delete(key(name))], ..Command::default() };
            if process.replica.propose(command).await.is_ok() {
                return;
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(random.between(100, 1000))).await;
    }
}
