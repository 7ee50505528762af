//! Applies a series of one-way and flapping partitions, and counts the leader changes within each network topology.

use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

use super::{AvailabilityBenchmarkContext, AvailabilityBenchmarkResult};
use crate::run::history::Micros;
use crate::run::nemeses::network::partition::{
    NetworkPartitionShape, UndoScripts, block_links, blocked_links, run_undo_scripts,
};
use crate::run::report::leader_changes;

const SHAPES: [NetworkPartitionShape; 3] =
    [NetworkPartitionShape::OneWay, NetworkPartitionShape::InboundBlocked, NetworkPartitionShape::Flapping];
const TABLE: &str = "hactl_chaos_figure";
/// Range of the duration of one topology, in milliseconds.
const TOPOLOGY_DURATION_MS: (u64, u64) = (1_000, 6_000);

/// Changes the network topology repeatedly and checks that each change causes at most one leader change.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    bench.wait_until_settled().await?;
    let end = Instant::now() + bench.duration;
    let mut changes = Vec::new();
    let context = &mut bench.session.context;
    while Instant::now() < end {
        let names = context.masters().into_iter().map(|master| master.name).collect();
        let names = context.shuffled(names);
        let shape = *context.random.pick(&SHAPES).unwrap_or(&NetworkPartitionShape::Flapping);
        // A flapping partition is applied and healed several times, and each step is a topology change.
        let times = if shape == NetworkPartitionShape::Flapping { 3 } else { 1 };
        for _ in 0..times {
            let Some(cuts) = blocked_links(shape, &names, None) else { continue };
            let mut undo = UndoScripts::new();
            changes.push(context.history.now());
            block_links(&*context.target, TABLE, &cuts, &mut undo).await?;
            tokio::time::sleep(Duration::from_millis(
                context.random.between(TOPOLOGY_DURATION_MS.0, TOPOLOGY_DURATION_MS.1),
            ))
            .await;
            changes.push(context.history.now());
            run_undo_scripts(&*context.target, &mut undo).await?;
            tokio::time::sleep(Duration::from_millis(
                context.random.between(TOPOLOGY_DURATION_MS.0, TOPOLOGY_DURATION_MS.1),
            ))
            .await;
        }
    }
    bench.wait_until_settled().await?;
    probe.stop_all("a writer").await?;
    let samples = bench.session.context.history.record().leadership.clone();
    let (leaders, most) = per_topology(&changes, &leader_changes(&samples));
    let message =
        format!("{leaders} changes of leader in {} changes of topology, at most {most} in one", changes.len());
    Ok(AvailabilityBenchmarkResult { summary: message, passed: most <= 1 && !changes.is_empty() })
}

/// Returns the number of leader changes after the first topology change, and the maximum within one topology.
fn per_topology(changes: &[Micros], leaders: &[Micros]) -> (usize, usize) {
    let ends = changes.iter().copied().skip(1).chain([Micros::MAX]);
    let within = changes.iter().zip(ends);
    let counts: Vec<usize> =
        within.map(|(from, to)| leaders.iter().filter(|at| (*from..to).contains(*at)).count()).collect();
    (counts.iter().sum(), counts.into_iter().max().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_leader_are_counted_per_topology() {
        assert_eq!(per_topology(&[10, 20, 30], &[5, 12, 25, 40]), (3, 1));
        assert_eq!(per_topology(&[10, 20, 30], &[12, 13, 14]), (3, 3));
        assert_eq!(per_topology(&[], &[1]), (0, 0));
    }
}
