//! Notices that an endpoint of a webhook or an aggregated API server has died, seconds before it becomes not ready.
//!
//! On a pooled connection, a dead machine looks like a slow server. An endpoint counts as dead only if it responds to
//! nothing, not even a new connection, while another one does. Overload or distance that affects both thus repeats no
//! call. A master cannot ask the node proxy, because it need not be a node.

use std::pin::pin;
use std::time::Duration;

use base::dial;
use control::backend::BackendError;
use futures::future::{Either, select};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::client::failed;
use super::connector::{BackendConnector, CONNECT_TIMEOUT};

/// How long a call waits before each probe, and how long the result of a probe is shared.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a probe runs alone before the other endpoint is probed too.
const PROBE_HEAD_START: Duration = Duration::from_millis(250);
/// How long other endpoints are preferred after a failed probe. The pods of a dead node are not ready by then.
const FAILURE_PENALTY_PERIOD: Duration = Duration::from_secs(5);

/// Checks on demand whether one endpoint accepts connections.
pub(super) struct Prober {
    connector: BackendConnector,
    /// The end and outcome of the last probe. It is locked during a probe, so that concurrent calls share one.
    last_probe: tokio::sync::Mutex<Option<(Instant, Result<(), BackendError>)>>,
    responses: Notify,
    /// When the endpoint was found dead, unless it has responded since.
    failed_at: Mutex<Option<Instant>>,
}

impl Prober {
    /// Creates a prober for the endpoint of `connector`.
    pub fn new(connector: BackendConnector) -> Self {
        Self { connector, last_probe: Default::default(), responses: Notify::new(), failed_at: Mutex::default() }
    }

    /// Returns whether other endpoints should be preferred.
    pub fn has_failed(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < FAILURE_PENALTY_PERIOD)
    }

    /// Records that the endpoint has responded to a request.
    pub fn record_response(&self) {
        *self.failed_at.lock() = None;
        self.responses.notify_waiters();
    }

    /// Returns when this endpoint is silent while `other` accepts a connection.
    pub async fn wait_for_failure(&self, other: &Self) {
        loop {
            tokio::select! {
                biased;
                () = self.responses.notified() => {}
                () = self.probe_until_failure(other) => break,
            }
        }
        *self.failed_at.lock() = Some(Instant::now());
    }

    async fn probe_until_failure(&self, other: &Self) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let own = async {
                match self.probe().await {
                    // The node is alive, and repeated calls would add to its overload.
                    Err(BackendError::Overloaded) => Ok(()),
                    outcome => outcome,
                }
            };
            let probes = vec![Either::Left(own), Either::Right(other.probe())];
            if let Ok((1, ())) = dial::first_success(probes, |_| PROBE_HEAD_START).await {
                return;
            }
        }
    }

    /// Completes a TLS handshake, or returns the outcome of a recent one. Cancel safe.
    async fn probe(&self) -> Result<(), BackendError> {
        let mut last_probe = self.last_probe.lock().await;
        if let Some((at, outcome)) = &*last_probe
            && at.elapsed() < PROBE_INTERVAL
        {
            return outcome.clone();
        }

        let handshake = async {
            let mut stream = self.connector.clone().connect().await.map_err(failed)?;
            // A clean close only keeps errors out of the server's log.
            let _ = stream.shutdown().await;
            Ok::<_, BackendError>(())
        };
        let outcome = timeout(CONNECT_TIMEOUT, handshake).await.unwrap_or(Err(BackendError::Timeout));
        *last_probe = Some((Instant::now(), outcome.clone()));
        outcome
    }
}

/// Runs `first`. Starts `second` if the connection of `first` fails, or beside it when `unresponsive` returns. Returns
/// the earliest success.
///
/// # Errors
/// The last error, unless an attempt was [`BackendError::Overloaded`]: that endpoint might have responded, so a
/// failure policy must not ignore the call.
pub(super) async fn race<T, F>(first: F, unresponsive: impl Future<Output = ()>, second: F) -> Result<T, BackendError>
where
    F: Future<Output = Result<T, BackendError>>,
{
    let mut first = pin!(first);
    let second = pin!(second);
    let ended = tokio::select! {
        biased;
        outcome = &mut first => Some(outcome),
        () = unresponsive => None,
    };

    let (earlier, remaining) = match ended {
        Some(Err(error @ (BackendError::Connection(_) | BackendError::Overloaded))) => (Err(error), second),
        Some(outcome) => return outcome,
        None => Either::into_inner(select(first, second).await),
    };
    match earlier {
        Ok(response) => Ok(response),
        Err(BackendError::Overloaded) => remaining.await.map_err(|_| BackendError::Overloaded),
        Err(_) => remaining.await,
    }
}
