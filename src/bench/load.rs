//! The load generator: runs concurrent clients, each with one request in flight, and collects their latencies.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use daemon::process;
use hactl::cli::output::Progress;
use tokio_util::sync::CancellationToken;

use super::flags::LoadTestFlags;
use super::results::LoadTestResults;

/// Pause after a failed request, to avoid a busy loop while a server is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(20);
/// Timeout of a benchmark request, after which it counts as an error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A client that the load generator calls in a loop.
pub trait LoadGeneratorClient: Send + 'static {
    /// Sends one request and returns the number of response bytes to count. `number` is unique within the run.
    fn send_request(&mut self, number: u64) -> impl Future<Output = Result<u64>> + Send;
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
