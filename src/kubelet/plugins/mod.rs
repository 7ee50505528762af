//! What CSI drivers and device plugins have in common: calls over Unix sockets, and registration by [`watcher`].

pub mod watcher;

use std::path::Path;
use std::time::Duration;

use base::backoff::Backoff;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(32);

/// The failure of a call to a plugin.
#[derive(Debug, thiserror::Error)]
#[error("rpc error: code = {code:?} desc = {message}")]
pub struct CallError {
    /// The gRPC status code.
    pub code: Code,
    /// The plugin's message, or the reason why it was not reached.
    pub message: String,
}

/// Connects to a socket and makes one call.
///
/// # Errors
/// Fails with the call's status. A lost connection counts as `Unavailable`, and the timeout as `DeadlineExceeded`.
pub async fn call<Q, R, F: Future<Output = Result<Response<R>, Status>>>(
    socket: &Path,
    timeout: Duration,
    message: Q,
    send: impl FnOnce(Channel, Request<Q>) -> F,
) -> Result<R, CallError> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    let attempt = async {
        let unavailable = |error: tonic::transport::Error| CallError {
            code: Code::Unavailable,
            message: format!("cannot connect to {}: {error}", socket.display()),
        };
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(unavailable)?;
        let channel = rpc::channel::connect_plain(endpoint).await.map_err(unavailable)?;
        send(channel, request).await.map(Response::into_inner).map_err(|status| {
            // Only a status that the plugin did not send has a source. Its code would be `Unknown`, which is final.
            let is_lost = std::error::Error::source(&status).is_some();
            let code = if is_lost { Code::Unavailable } else { status.code() };
            CallError { code, message: status.message().to_owned() }
        })
    };
    let timed_out = || CallError { code: Code::DeadlineExceeded, message: "context deadline exceeded".into() };
    tokio::time::timeout(timeout, attempt).await.unwrap_or_else(|_| Err(timed_out()))
}

/// How often an operation has failed, and when it may be tried again.
pub struct RetryBackOff {
    /// The number of failures in a row.
    pub failures: u32,
    /// The earliest time of the next attempt.
    pub retry_at: Option<Instant>,
    delays: Backoff,
}

impl Default for RetryBackOff {
    fn default() -> Self {
        let delays = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY).with_seed(rand::random());
        Self { failures: 0, retry_at: None, delays }
    }
}

impl RetryBackOff {
    /// Counts a failure and delays the next attempt.
    pub fn record_failure(&mut self) {
        self.failures = self.failures.saturating_add(1);
        self.retry_at = Some(Instant::now() + self.delays.next_delay());
    }
}
