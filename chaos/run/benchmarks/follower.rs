//! Stops a follower for a long time under load, and checks that writes do not suffer while it catches up.

use anyhow::Result;

use super::{AvailabilityBenchmarkContext, AvailabilityBenchmarkResult};
use crate::run::context::NemesisVictimPreference;
use crate::run::history::{History, Micros};
use crate::run::report::{format_micros, quantile};
use crate::run::targets::ProcessSignal;

/// Maximum length of the periods that are compared before and after the follower's restart, in microseconds.
const WINDOW: Micros = 20_000_000;
/// Minimum write rate during the catch-up, as a fraction of the rate before it.
const MIN_RATE_RATIO: f64 = 0.8;
const MAX_P99_FACTOR: Micros = 3;
/// A p99 latency up to this value passes even if it exceeds the factor, in microseconds.
const ACCEPTABLE_P99_US: Micros = 50_000;
const MAX_WRITE_GAP_US: Micros = 500_000;

/// Restarts a follower after a long downtime and compares write performance before and during its catch-up.
pub async fn measure(bench: &mut AvailabilityBenchmarkContext) -> Result<AvailabilityBenchmarkResult> {
    let probe = bench.probe();
    bench.session.wait_for_first_write().await?;
    bench.wait_until_settled().await?;
    let away = bench.follower_downtime;
    let context = &mut bench.session.context;
    let history = context.history.clone();
    let follower = context
        .reserve_master(NemesisVictimPreference::Follower)
        .ok_or_else(|| anyhow::anyhow!("there is no follower"))?;
    context.target.signal(&follower, ProcessSignal::Kill).await?;
    tokio::time::sleep(away).await;
    let from = history.now();
    context.target.start(&follower).await?;
    context.wait_until_ready(std::slice::from_ref(&follower), super::RECOVERY_TIMEOUT).await?;
    let caught_up = history.now();
    context.release(&follower);
    bench.wait_until_settled().await?;
    let to = history.now();
    probe.stop_all("a writer").await?;
    let record = history.record();
    let before = window(&record, from.saturating_sub(WINDOW), from);
    let after = window(&record, from, to.min(from + WINDOW));
    let message = format!(
        "away for {} s; serves again after {}; writes/s {:.0} before and {:.0} after, p99 {} and {}, longest gap {}",
        away.as_secs(),
        format_micros(caught_up - from),
        before.rate,
        after.rate,
        format_micros(before.p99),
        format_micros(after.p99),
        format_micros(after.gap)
    );
    let quick = after.p99 <= ACCEPTABLE_P99_US.max(MAX_P99_FACTOR * before.p99);
    Ok(AvailabilityBenchmarkResult {
        summary: message,
        passed: after.rate >= MIN_RATE_RATIO * before.rate && quick && after.gap <= MAX_WRITE_GAP_US,
    })
}

struct WriteStats {
    rate: f64,
    p99: Micros,
    gap: Micros,
}

fn window(record: &History, from: Micros, to: Micros) -> WriteStats {
    let writes = record.operations.iter().filter(|one| one.is_acknowledged_write() && (from..to).contains(&one.end()));
    let (mut times, mut ends): (Vec<Micros>, Vec<Micros>) =
        writes.map(|one| (one.end() - one.begun, one.end())).unzip();
    times.sort_unstable();
    ends.sort_unstable();
    let gap = ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(to - from);
    let rate = ends.len() as f64 / ((to - from).max(1) as f64 / 1e6);
    WriteStats { rate, p99: quantile(&times, 0.99), gap }
}
