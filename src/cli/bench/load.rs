//! The load generator: runs concurrent clients, each with one request in flight, and collects their latencies.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use daemon::process;
use hdrhistogram::Histogram;
use tokio_util::sync::CancellationToken;

use super::options::LoadTestFlags;
use crate::cli::output::Progress;

/// Pause after a failed request, to avoid a busy loop while a server is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);
/// Timeout of a benchmark request, after which it counts as an error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Significant digits of the latency histograms, which hold microseconds.
const DIGITS: u8 = 3;

/// A client that the load generator calls in a loop.
pub trait LoadGeneratorClient: Send + 'static {
    /// Sends one request and returns the number of response bytes to count. `number` is unique within the run.
    fn send_request(&mut self, number: u64) -> impl Future<Output = Result<u64>> + Send;
}

/// Latencies, errors and transferred bytes of a benchmark run.
#[derive(Debug)]
pub struct LoadTestResults {
    /// Latencies of the successful requests, in microseconds.
    pub latencies: Histogram<u64>,
    /// Number of failed requests.
    pub errors: u64,
    /// The message of the first failure, which may be from the warm-up.
    pub first_error: Option<String>,
    /// Number of response bytes that the clients counted.
    pub bytes: u64,
    /// Duration of the measurement, without the warm-up.
    pub time: Duration,
}

impl LoadTestResults {
    /// Creates empty results.
    pub fn new() -> Self {
        Self { latencies: histogram(), errors: 0, first_error: None, bytes: 0, time: Duration::ZERO }
    }

    /// Records the latency of a successful request.
    pub fn record_latency(&mut self, latency: Duration) {
        record(&mut self.latencies, micros(latency));
    }

    fn merge(&mut self, other: Self) {
        // Cannot fail: both histograms have the same precision and resize automatically.
        let _ = self.latencies.add(&other.latencies);
        self.errors += other.errors;
        self.bytes += other.bytes;
        self.first_error = self.first_error.take().or(other.first_error);
    }

    /// Counts a failed request, and keeps its message if it is the first.
    pub fn record_error(&mut self, error: impl std::fmt::Display) {
        self.errors += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }
}

impl Default for LoadTestResults {
    fn default() -> Self {
        Self::new()
    }
}

/// Creates an empty latency histogram that resizes automatically.
pub fn histogram() -> Histogram<u64> {
    let mut histogram = Histogram::new(DIGITS).expect("3 digits are allowed");
    histogram.auto(true);
    histogram
}

/// Adds a latency in microseconds to a histogram.
pub fn record(latencies: &mut Histogram<u64>, micros: u64) {
    // Cannot fail: the histogram resizes automatically.
    let _ = latencies.record(micros);
}

/// Converts a duration to microseconds, saturating at `u64::MAX`.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Runs the clients for the warm-up and the measured time, or until the user interrupts.
///
/// # Errors
/// Fails if no request succeeded.
pub async fn run<C: LoadGeneratorClient>(
    load: &LoadTestFlags,
    clients: Vec<C>,
    stop: &CancellationToken,
) -> Result<LoadTestResults> {
    let progress = Progress::new();
    progress.update_on_terminal(format!("sending requests for up to {:?}", load.warm_up + load.duration));
    let counter = Arc::new(AtomicU64::new(0));
    let from = Instant::now() + load.warm_up;
    let until = from + load.duration;
    let mut tasks = tokio::task::JoinSet::new();
    for client in clients {
        tasks.spawn(run_client(client, counter.clone(), from, until, stop.clone()));
    }
    let mut all = LoadTestResults::new();
    while let Some(measured) = tasks.join_next().await {
        all.merge(measured?);
    }
    all.time = Instant::now().saturating_duration_since(from).min(load.duration);
    if all.latencies.is_empty() {
        match &all.first_error {
            Some(error) => bail!("no request succeeded: {error}"),
            None => bail!("no request completed within {:?}", load.duration),
        }
    }
    Ok(all)
}

async fn run_client<C: LoadGeneratorClient>(
    mut client: C,
    counter: Arc<AtomicU64>,
    from: Instant,
    until: Instant,
    stop: CancellationToken,
) -> LoadTestResults {
    let mut measured = LoadTestResults::new();
    loop {
        let sent = Instant::now();
        if sent >= until || stop.is_cancelled() {
            return measured;
        }
        let number = counter.fetch_add(1, Ordering::Relaxed);
        let response = tokio::time::timeout(REQUEST_TIMEOUT, client.send_request(number)).await;
        let counts = sent >= from;
        let error = match response {
            Ok(Ok(bytes)) if counts => {
                measured.record_latency(sent.elapsed());
                measured.bytes += bytes;
                continue;
            }
            Ok(Ok(_)) => continue,
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => format!("no response within {REQUEST_TIMEOUT:?}"),
        };
        if counts {
            measured.record_error(error);
        } else {
            measured.first_error.get_or_insert(error);
        }
        tokio::time::sleep(ERROR_BACKOFF).await;
    }
}

/// Returns a token that is cancelled on SIGINT or SIGTERM, so that an interrupted benchmark can still delete its data.
pub fn interrupt_token() -> Result<CancellationToken> {
    let stop = CancellationToken::new();
    process::cancel_on_signal(stop.clone())?;
    Ok(stop)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FakeClient(u64);

    impl LoadGeneratorClient for FakeClient {
        async fn send_request(&mut self, number: u64) -> Result<u64> {
            anyhow::ensure!(number % 2 == self.0 || self.0 > 1, "odd");
            tokio::task::yield_now().await;
            Ok(1)
        }
    }

    #[tokio::test]
    async fn a_run_counts_responses_and_errors() {
        let load = LoadTestFlags {
            clients: 2,
            value_size: 0,
            duration: Duration::from_millis(50),
            warm_up: Duration::ZERO,
            endpoints: vec![],
            connections: None,
            output: None,
        };
        let measured =
            run(&load, vec![FakeClient(2), FakeClient(2)], &CancellationToken::new()).await.expect("some succeed");
        assert_eq!(measured.latencies.len(), measured.bytes);
        assert_eq!(measured.errors, 0);
        let stopped = CancellationToken::new();
        stopped.cancel();
        assert!(run(&load, vec![FakeClient(2)], &stopped).await.is_err(), "nothing was measured");
    }
}
