//! Measures the write gap when the leader's process is killed.

use anyhow::Result;

use super::{AvailabilityBenchmarkContext, AvailabilityBenchmarkResult, format_distribution};
use crate::run::history::Micros;
use crate::run::report::quantile;
use crate::run::targets::ProcessSignal;

const MAX_MEDIAN_GAP_US: Micros = 500_000;
const MAX_P99_GAP_US: Micros = 1_500_000;

/// Kills the leader repeatedly and measures each write gap.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    let mut gaps = Vec::new();
    for _ in 0..bench.kills {
        let leader = bench.wait_until_settled().await?;
        let at = bench.session.context.history.now();
        bench.session.context.target.signal(&leader, ProcessSignal::Kill).await?;
        let gap = bench.write_gap(at).await;
        bench.session.context.target.start(&leader).await?;
        gaps.push(gap?);
        eprintln!("kill {}: {leader}, {} ms", gaps.len(), gaps.last().map_or(0, |gap| gap / 1000));
    }
    bench.wait_until_settled().await?;
    probe.stop_all("a writer").await?;
    let message = format_distribution(&mut gaps);
    let good = quantile(&gaps, 0.5) <= MAX_MEDIAN_GAP_US && quantile(&gaps, 0.99) <= MAX_P99_GAP_US;
    Ok(AvailabilityBenchmarkResult { summary: message, passed: good })
}
