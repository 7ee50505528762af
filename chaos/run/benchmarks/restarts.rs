//! Measures write latency during a graceful rolling restart of all masters.

use anyhow::Result;

use super::{AvailabilityBenchmarkContext, AvailabilityBenchmarkResult};
use crate::run::history::Micros;
use crate::run::report::{format_micros, quantile};
use crate::run::targets::ProcessSignal;

/// Maximum latency of any single write, in microseconds. A p99 would hide the few slow writes at each restart.
const MAX_WRITE_LATENCY_US: Micros = 500_000;

/// Restarts each master in turn and checks that no write fails or is slow.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    bench.wait_until_settled().await?;
    let history = bench.session.context.history.clone();
    let from = history.now();
    let masters = bench.session.context.masters();
    for master in &masters {
        let context = &bench.session.context;
        context.target.signal(&master.name, ProcessSignal::Terminate).await?;
        context.target.start(&master.name).await?;
        bench.wait_until_settled().await?;
    }
    let to = history.now();
    probe.stop_all("a writer").await?;
    let record = history.record();
    let during = record.operations.iter().filter(|one| one.begun >= from && one.end() <= to);
    let (done, failed): (Vec<_>, Vec<_>) = during.partition(|one| one.is_acknowledged_write());
    let mut times: Vec<Micros> = done.iter().map(|one| one.end() - one.begun).collect();
    times.sort_unstable();
    let p99 = quantile(&times, 0.99);
    let longest = times.last().copied().unwrap_or_default();
    let message = format!(
        "{} masters restarted: {} of {} writes failed; p50 {}, p99 {}, longest {}",
        masters.len(),
        failed.len(),
        times.len() + failed.len(),
        format_micros(quantile(&times, 0.5)),
        format_micros(p99),
        format_micros(longest)
    );
    Ok(AvailabilityBenchmarkResult {
        summary: message,
        passed: failed.is_empty() && longest <= MAX_WRITE_LATENCY_US && !times.is_empty(),
    })
}
