//! Retries API requests while the masters have no leader. It waits silently at first, then shows progress, and fails
//! after a timeout, so that a command never hangs without explanation when the quorum is lost.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::Instant;

use crate::cli::output::ProgressLine;

/// Delay before progress is shown. A normal failover completes sooner.
const PROGRESS_DELAY: Duration = Duration::from_millis(1500);
/// Timeout for one API request, including retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between two attempts of an API request.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Retries a request on 503 and 429, which guarantee that nothing was changed. The outer error is a timeout; the inner
/// result is the outcome of the last attempt.
pub async fn with_retries<T>(attempt: impl AsyncFnMut() -> Result<T, kube::Error>) -> Result<Result<T, kube::Error>> {
    retry_until_timeout(REQUEST_TIMEOUT, attempt).await
}

async fn retry_until_timeout<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, kube::Error>,
) -> Result<Result<T, kube::Error>> {
    let started = Instant::now();
    let deadline = started + limit;
    let seconds = limit.as_secs();
    let mut last_message = None;
    let mut progress: Option<ProgressLine> = None;
    loop {
        let outcome = {
            let attempt = attempt();
            let mut attempt = std::pin::pin!(attempt);
            loop {
                tokio::select! {
                    biased;
                    outcome = &mut attempt => break Some(outcome),
                    () = tokio::time::sleep_until(deadline) => break None,
                    () = tokio::time::sleep(RETRY_INTERVAL) => {
                        show_progress(started, seconds, &mut progress, last_message.as_deref());
                    }
                }
            }
        };
        match outcome {
            Some(Err(kube::Error::Api(status))) if matches!(status.code, 429 | 503) => {
                let late = Instant::now() + RETRY_INTERVAL >= deadline;
                last_message = Some(status.message.clone());
                if late {
                    bail!("gave up after {seconds} s: {}", status.message);
                }
            }
            Some(outcome) => {
                if let Some(progress) = progress {
                    progress.done("done");
                }
                return Ok(outcome);
            }
            None => {
                let last =
                    last_message.map_or(String::new(), |last_message| format!(" (the last one: {last_message})"));
                bail!("no response within {seconds} s{last}; `hactl cluster status` shows which masters are up");
            }
        }
        show_progress(started, seconds, &mut progress, last_message.as_deref());
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn show_progress(started: Instant, seconds: u64, progress: &mut Option<ProgressLine>, last_message: Option<&str>) {
    if started.elapsed() < PROGRESS_DELAY {
        return;
    }
    progress
        .get_or_insert_with(|| ProgressLine::start(format!("waiting for the masters to respond, at most {seconds} s")))
        // The rest of the message changes every second. It appears in the error if the request times out.
        .update(last_message.and_then(|last_message| last_message.split(';').next()).unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api_error(code: u16, message: &str) -> kube::Error {
        let status = serde_json::json!({ "status": "Failure", "code": code, "message": message, "reason": "" });
        kube::Error::Api(serde_json::from_value(status).expect("a status"))
    }

    #[tokio::test]
    async fn requests_are_retried_until_the_timeout() {
        let mut tries = 0;
        let response = retry_until_timeout(REQUEST_TIMEOUT, async || {
            tries += 1;
            if tries < 2 { Err(api_error(503, "no leader")) } else { Ok(tries) }
        });
        assert_eq!(response.await.expect("in time").expect("an answer"), 2);

        let limit = Duration::from_millis(1);
        let silence = std::future::pending::<Result<(), kube::Error>>;
        let error =
            retry_until_timeout(limit, async || Err::<(), _>(api_error(503, "no leader"))).await.expect_err("never");
        assert_eq!(error.to_string(), "gave up after 0 s: no leader");

        let error = retry_until_timeout(limit, async || silence().await).await.expect_err("never");
        assert!(error.to_string().starts_with("no response within 0 s;"), "{error}");
    }

    #[tokio::test]
    async fn a_request_with_an_unknown_outcome_is_not_retried() {
        let mut tries = 0;
        let response = with_retries(async || {
            tries += 1;
            Err::<(), _>(api_error(504, "unknown"))
        });
        assert!(response.await.expect("an answer").is_err());
        assert_eq!(tries, 1);
    }
}
