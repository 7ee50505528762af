//! Waits for a condition of a cluster, always with a time limit.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

/// Timeout for every wait for a condition. It only detects what never happens; the checkers decide what is too slow.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// Repeats `check` until it succeeds.
///
/// # Errors
/// Returns the last error of `check` after the wait timeout.
pub async fn eventually<T>(condition: &str, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result.with_context(|| format!("waited {WAIT_TIMEOUT:?} until {condition}")),
        }
    }
}

/// Returns the time from `since` until `check` succeeds, and fails if that exceeds `limit`.
pub async fn measure(since: Instant, limit: Duration, check: impl AsyncFn() -> Result<()>) -> Result<Duration> {
    loop {
        match check().await {
            Ok(()) => return within(since.elapsed(), limit),
            Err(error) if since.elapsed() > limit => return Err(error.context(format!("not within {limit:?}"))),
            Err(_) => tokio::time::sleep(MEASURE_INTERVAL).await,
        }
    }
}

/// Returns `time`, and fails if it exceeds `limit`.
pub fn within(time: Duration, limit: Duration) -> Result<Duration> {
    ensure!(time <= limit, "{time:.1?}, and the limit is {limit:?}");
    Ok(time)
}
