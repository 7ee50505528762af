//! Partitions the leader from the other masters while clients can reach all of them. Measures the time until a write is
//! accepted again, and checks registers on both sides for linearizability to detect stale reads.

use std::time::Duration;

use anyhow::Result;

use super::{AvailabilityBenchmarkContext, AvailabilityBenchmarkResult, format_distribution};
use crate::run::checkers;
use crate::run::history::Micros;
use crate::run::nemeses::network::partition::{UndoScripts, between, block_links, run_undo_scripts};
use crate::run::workloads;

const MAX_WRITE_GAP_US: Micros = 2_000_000;
/// Duration of the partition. It exceeds the request timeout, so that the client pinned to the old leader sends it a
/// new request.
const PARTITION_DURATION: Duration = Duration::from_secs(7);
const TABLE: &str = "hactl_chaos_figure";

/// Partitions the leader repeatedly, measures the write gaps and checks for stale reads.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    let registers = bench.session.start(&[workloads::find("registers")?], false);
    bench.session.wait_for_first_write().await?;
    let mut gaps = Vec::new();
    let mut cuts = Vec::new();
    for _ in 0..bench.kills {
        let leader = bench.wait_until_settled().await?;
        let context = &bench.session.context;
        let others: Vec<String> =
            context.masters().into_iter().map(|master| master.name).filter(|name| *name != leader).collect();
        let at = context.history.now();
        let mut undo = UndoScripts::new();
        block_links(&*context.target, TABLE, &between(std::slice::from_ref(&leader), &others), &mut undo).await?;
        let from = context.history.now();
        let gap = bench.write_gap(at).await;
        tokio::time::sleep(PARTITION_DURATION).await;
        cuts.push((leader, from, bench.session.context.history.now()));
        run_undo_scripts(&*bench.session.context.target, &mut undo).await?;
        gaps.push(gap?);
        eprintln!("cut {}: {} ms", gaps.len(), gaps.last().map_or(0, |gap| gap / 1000));
    }
    bench.wait_until_settled().await?;
    registers.stop_all("a client").await?;
    probe.stop_all("a writer").await?;
    let record = bench.session.context.history.record();
    let result = checkers::registers(&record);
    // A stale read can only be detected if requests reached the partitioned leader.
    let asked = |(leader, from, to): &(String, Micros, Micros)| {
        let there = record.operations.iter().filter(|one| one.workload == "registers" && one.on == *leader);
        there.filter(|one| (*from..*to).contains(&one.begun)).count()
    };
    let asked: Vec<usize> = cuts.iter().map(asked).collect();
    let least = asked.iter().min().copied().unwrap_or_default();
    let stale = match (result.violations.first(), result.inconclusive.first()) {
        (Some(broken), _) => format!("STALE: {broken}"),
        (None, Some(unknown)) => format!("UNKNOWN: {unknown}"),
        (None, None) => format!(
            "nothing stale in {} registers, {} calls to leaders that were cut off, {least} or more to each",
            result.checked,
            asked.iter().sum::<usize>()
        ),
    };
    let fresh = result.violations.is_empty() && result.inconclusive.is_empty();
    let message = format!("{}; {stale}", format_distribution(&mut gaps));
    Ok(AvailabilityBenchmarkResult {
        summary: message,
        passed: fresh && least > 0 && gaps.last().is_some_and(|longest| *longest <= MAX_WRITE_GAP_US),
    })
}
