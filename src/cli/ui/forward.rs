//! Forwards one API request to the selected master, and streams the response or relays the WebSocket.
//!
//! **Invariant:** a write is sent again only if it certainly had no effect. A stream is aborted when its master is
//! replaced, so that the page reconnects instead of waiting for a master that hangs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header, request};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::client::legacy::Error as ClientError;
use hyper_util::rt::TokioIo;
use kube::client::Body;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::guard;
use super::masters::MasterSelector;

/// Maximum size of a request body, as in the API server.
const MAX_BODY_BYTES: usize = 3 << 20;
/// Timeout for reading a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the head of a response. It is longer than the API server's own.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(70);
/// Maximum number of times that one request is sent.
const MAX_ATTEMPTS: usize = 4;
/// Maximum time for which a failed request waits to learn whether another master is selected.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(4);
/// Time for which a write still waits for the response of a master that was replaced. It exceeds the timeout of a
/// connection attempt, after which the write is known not to have been sent.
const WRITE_GRACE: Duration = Duration::from_secs(8);
/// The paths whose POST requests change nothing.
const REVIEW_PATHS: &[&str] = &[
    "/apis/authentication.k8s.io/v1/selfsubjectreviews",
    "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
    "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
];

/// A response to the browser.
pub type BrowserResponse = Response<UnsyncBoxBody<Bytes, io::Error>>;

/// Returns a response body that is complete in memory.
pub fn full_body(bytes: Bytes) -> UnsyncBoxBody<Bytes, io::Error> {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Returns a JSON response of the proxy itself.
pub fn json_response(code: StatusCode, text: String) -> BrowserResponse {
    let mut response = Response::new(full_body(text.into()));
    *response.status_mut() = code;
    *response.headers_mut() = guard::response_headers(&HeaderMap::new(), false);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Returns an error of the proxy itself as a Kubernetes `Status`.
pub fn failure(code: StatusCode, reason: &str, message: &str) -> BrowserResponse {
    let status = json!({
        "apiVersion": "v1", "kind": "Status", "status": "Failure", "code": code.as_u16(), "reason": reason,
        "message": format!("hactl ui: {message}"),
    });
    json_response(code, status.to_string())
}

/// Forwards a request that the guard has accepted. A WebSocket holds the connection's `permit` until it closes.
pub async fn forward(
    masters: &MasterSelector,
    mut request: request::Parts,
    body: Incoming,
    is_websocket: bool,
    permit: Arc<OwnedSemaphorePermit>,
) -> BrowserResponse {
    let body = match timeout(BODY_TIMEOUT, read_body(body)).await {
        Ok(Ok(Some(body))) => body,
        Ok(Ok(None)) => {
            return failure(StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge", "the request body exceeds 3 MiB");
        }
        Ok(Err(_)) | Err(_) => return failure(StatusCode::BAD_REQUEST, "BadRequest", "the request body is incomplete"),
    };
    let browser = request.extensions.remove::<OnUpgrade>().filter(|_| is_websocket);
    let mut outgoing = Request::new(body);
    *outgoing.headers_mut() = guard::request_headers(&request.headers, is_websocket);
    *outgoing.method_mut() = request.method;
    *outgoing.uri_mut() = request.uri;

    let (response, replaced) = match send_with_failover(masters, &outgoing).await {
        Ok(sent) => sent,
        Err(ForwardError::NoEffect(message)) => {
            return failure(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", &message);
        }
        Err(ForwardError::UnknownOutcome(message)) => {
            let message = format!("{message}; the change may have been applied, so check before you repeat it");
            return failure(StatusCode::GATEWAY_TIMEOUT, "Timeout", &message);
        }
    };
    let (mut parts, body) = response.into_parts();
    let is_upgraded = parts.status == StatusCode::SWITCHING_PROTOCOLS;
    let body = match (is_upgraded, browser, parts.extensions.remove::<OnUpgrade>()) {
        (false, ..) => stream_until(body, replaced),
        (true, Some(browser), Some(master)) => {
            base::task::spawn("console-tunnel", async move {
                if let Some(Err(error)) = replaced.run_until_cancelled(relay(browser, master)).await {
                    tracing::debug!(%error, "a WebSocket of the console broke");
                }
                drop(permit);
            });
            full_body(Bytes::new())
        }
        (true, ..) => return failure(StatusCode::BAD_GATEWAY, "InternalError", "unexpected protocol upgrade"),
    };
    let mut response = Response::new(body);
    *response.status_mut() = parts.status;
    *response.headers_mut() = guard::response_headers(&parts.headers, is_upgraded);
    response
}

/// Reads a request body, which is kept for further attempts. Returns `None` if it is too large.
async fn read_body(mut body: Incoming) -> hyper::Result<Option<Bytes>> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
        if bytes.len() > MAX_BODY_BYTES {
            return Ok(None);
        }
    }
    Ok(Some(bytes.into()))
}

/// Why a request got no response, with a message for the user.
#[derive(Debug)]
pub enum ForwardError {
    /// The request changed nothing, and can be repeated.
    NoEffect(String),
    /// The request is a write that a master may have applied.
    UnknownOutcome(String),
}

/// Sends a request to the selected master, and to its successor if that is safe. Returns the response, and a token
/// that is cancelled when its body should no longer be awaited.
///
/// # Errors
/// Fails if no master responds.
pub async fn send_with_failover(
    masters: &MasterSelector,
    request: &Request<Bytes>,
) -> Result<(Response<Body>, CancellationToken), ForwardError> {
    let is_write = !matches!(*request.method(), Method::GET | Method::HEAD)
        && !REVIEW_PATHS.iter().any(|path| *path == request.uri().path());
    let mut last_failure = String::new();
    for attempt in 1..=MAX_ATTEMPTS {
        let master = masters.selected();
        let abandoned = async {
            master.replaced.cancelled().await;
            sleep(if is_write { WRITE_GRACE } else { Duration::ZERO }).await;
        };
        let outcome = tokio::select! {
            outcome = masters.send(&master.address, request.clone().map(Body::from)) => Some(outcome),
            () = abandoned => None,
            () = sleep(RESPONSE_TIMEOUT) => None,
        };
        let unavailable = match outcome {
            Some(Ok(response)) => {
                // Only a 503 with `Retry-After` guarantees that nothing was changed.
                let is_repeatable = !is_write || response.headers().contains_key(header::RETRY_AFTER);
                if response.status() != StatusCode::SERVICE_UNAVAILABLE || !is_repeatable || attempt == MAX_ATTEMPTS {
                    // The response to a write tells its outcome, so it is not cut off.
                    return Ok((response, if is_write { CancellationToken::new() } else { master.replaced.clone() }));
                }
                Some(response)
            }
            Some(Err(error)) => {
                last_failure =
                    format!("the request to {} failed: {}", master.address, base::error::chain(error.as_ref()));
                let transport = error.chain().find_map(|cause| cause.downcast_ref::<ClientError>());
                match transport {
                    // The credentials could not be refreshed, which another master does not change.
                    None if !is_write => return Err(ForwardError::NoEffect(last_failure)),
                    _ if is_write && !transport.is_some_and(ClientError::is_connect) => {
                        return Err(ForwardError::UnknownOutcome(last_failure));
                    }
                    _ => None,
                }
            }
            None => {
                last_failure = format!("{} does not respond", master.address);
                if is_write {
                    return Err(ForwardError::UnknownOutcome(last_failure));
                }
                if !master.replaced.is_cancelled() {
                    break;
                }
                None
            }
        };
        tokio::select! {
            () = masters.recheck() => {}
            () = master.replaced.cancelled() => {}
            () = sleep(FAILOVER_TIMEOUT) => {}
        }
        if let Some(response) = unavailable.filter(|_| !master.replaced.is_cancelled()) {
            return Ok((response, master.replaced));
        }
    }
    Err(ForwardError::NoEffect(last_failure))
}

/// Passes on each part of `body` as it arrives, and fails as soon as `replaced` is cancelled.
fn stream_until(body: Body, replaced: CancellationToken) -> UnsyncBoxBody<Bytes, io::Error> {
    let frames = futures::stream::unfold((body, replaced), |(mut body, replaced)| async move {
        let frame = match replaced.run_until_cancelled(body.frame()).await {
            Some(frame) => frame?.map_err(io::Error::other),
            None => Err(io::Error::other("the master was replaced")),
        };
        Some((frame, (body, replaced)))
    });
    StreamBody::new(frames).boxed_unsync()
}

/// Copies a WebSocket's bytes in both directions until one side closes.
async fn relay(browser: OnUpgrade, master: OnUpgrade) -> io::Result<()> {
    let browser = TokioIo::new(browser.await.map_err(io::Error::other)?);
    let master = TokioIo::new(master.await.map_err(io::Error::other)?);
    let (mut from_browser, mut to_browser) = tokio::io::split(browser);
    let (mut from_master, mut to_master) = tokio::io::split(master);
    let copied = tokio::select! {
        copied = tokio::io::copy(&mut from_browser, &mut to_master) => copied,
        copied = tokio::io::copy(&mut from_master, &mut to_browser) => copied,
    };
    copied.map(drop)
}
