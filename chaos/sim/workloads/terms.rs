//! The `terms` workload: each leader writes its term to one key, fenced by that term. The key's history shows which
//! leader wrote when.

use std::sync::Arc;

use super::put;
use crate::SeededRng;
use crate::sim::cluster::SimCluster;

/// Name of the test object that leaders write.
pub const NAME: &str = "leader";
const MAX_INTERVAL_MS: u64 = 250;

/// Returns the term in a value that this workload wrote.
pub fn term_of(value: &str) -> Option<u64> {
    value.strip_prefix('t')?.split('-').next()?.parse().ok()
}

/// Makes every leader write its term periodically until the workloads are stopped.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    let mut number = 0u64;
    while !cluster.stop_workloads.is_cancelled() {
        for (id, process) in cluster.processes() {
            let Some(term) = process.replica.leadership().borrow().leading else { continue };
            number += 1;
            let command = put(NAME, &format!("t{term}-m{id}-{number}"));
            // Do not wait: a partitioned leader must not keep the others from writing.
            tokio::spawn(async move { process.replica.propose_as_leader(term, command).await });
        }
        cluster.think(random.between(1, MAX_INTERVAL_MS)).await;
    }
}
