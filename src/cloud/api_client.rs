//! The client for all cloud API requests. It checks the leader lease before each request, counts requests, and backs
//! off when throttled.
//!
//! **Invariant:** this module retries only requests that were certainly rejected. After a lost response, the caller
//! reads the resource before it retries.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::backoff::Backoff;
use control::cloud_resources::model::{CloudError, CloudErrorKind};
use parking_lot::Mutex;
use rpc::web;
use serde_json::Value;
use tokio::time::Instant;

use crate::Result;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delays before each retry of a throttled request, in milliseconds. After the last retry the error goes to the caller.
const THROTTLE_BACKOFF_MS: [u64; 3] = [100, 400, 1600];
const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);
/// Maximum time to wait for a long-running cloud operation to finish.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// HTTP client for cloud APIs that sends requests only while the leader lease is held and backs off when throttled.
pub struct CloudApiClient {
    lease: Box<dyn Fn() -> bool + Send + Sync>,
    count: AtomicU64,
    not_before: Mutex<Instant>,
    client: OnceLock<web::Client>,
}

impl CloudApiClient {
    /// Creates a client that calls `lease` immediately before each request and sends the request only if it returns
    /// true.
    pub fn with_lease(lease: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            lease: Box::new(lease),
            count: 0.into(),
            not_before: Instant::now().into(),
            client: OnceLock::new(),
        })
    }

    /// Replaces the machine's root certificates by those of a PEM file. It must be called before the first request.
    pub(crate) fn trust_only(&self, ca_bundle: PathBuf) {
        let config = web::Config { trust: web::Trust::File(ca_bundle), ..web::Config::new(RESPONSE_TIMEOUT) };
        self.client.get_or_init(|| web::Client::new(config));
    }

    /// Returns the number of cloud API requests made so far.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) async fn before_request(&self) -> Result<()> {
        let not_before = *self.not_before.lock();
        tokio::time::sleep_until(not_before).await;
        if !(self.lease)() {
            return Err(CloudErrorKind::Pending.with_message("this master is not the leader"));
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("hactl_cloud_calls_total").increment(1);
        Ok(())
    }

    /// Sends a request, retrying while it is throttled. `parse_error` converts the status and body of an unsuccessful
    /// response to an error.
    pub(crate) async fn send(
        &self,
        request: http::Request<String>,
        parse_error: impl Fn(u16, &str) -> CloudError,
    ) -> Result<(http::HeaderMap, String)> {
        let client = self.client.get_or_init(|| web::Client::new(web::Config::new(RESPONSE_TIMEOUT)));
        let mut pauses = THROTTLE_BACKOFF_MS.into_iter().map(Duration::from_millis);
        loop {
            self.before_request().await?;
            let response = client.fetch(request.clone().map(web::body)).await.map_err(unavailable)?;
            let (http::response::Parts { status, headers, .. }, body) = response.into_parts();
            let body = String::from_utf8_lossy(&body).into_owned();
            if status.is_success() {
                return Ok((headers, body));
            }
            let error = parse_error(status.as_u16(), &body);
            let Some(pause) = pauses.next().filter(|_| error.cause == CloudErrorKind::Throttled) else {
                return Err(error);
            };
            let retry_after = headers
                .get("retry-after")
                .and_then(|value| value.to_str().ok()?.parse().ok())
                .map_or(pause, Duration::from_secs);
            let mut not_before = self.not_before.lock();
            *not_before = (Instant::now() + retry_after.clamp(pause, MAX_RETRY_AFTER)).max(*not_before);
        }
    }

    /// Sends a JSON request with a bearer token. Null fields are omitted from the body, and an empty response is
    /// returned as null.
    pub(crate) async fn send_json(
        &self,
        request: http::request::Builder,
        token: &str,
        mut body: Value,
        parse_error: impl Fn(u16, &Value) -> CloudError,
    ) -> Result<(http::HeaderMap, Value)> {
        drop_nulls(&mut body);
        let request =
            request.header("authorization", format!("Bearer {token}")).header("content-type", "application/json");
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = request
            .header("content-length", body.len())
            .body(body)
            .map_err(|error| CloudErrorKind::Invalid.with_message(error))?;
        let (headers, text) = self
            .send(request, |status, text| parse_error(status, &serde_json::from_str(text).unwrap_or_default()))
            .await?;
        Ok((headers, if text.is_empty() { Value::Null } else { serde_json::from_str(&text).map_err(unavailable)? }))
    }
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        Value::Object(fields) => fields.retain(|_, field| {
            drop_nulls(field);
            !field.is_null()
        }),
        _ => {}
    }
}

/// Sends a request without a body, and returns the body of a successful response. The status 404 is `NotFound`.
pub(crate) async fn fetch(client: &web::Client, request: http::request::Builder) -> Result<Vec<u8>> {
    let request = request.body(web::Body::default()).map_err(unavailable)?;
    let url = request.uri().clone();
    let response = client.fetch(request).await.map_err(unavailable)?;

    match response.status() {
        status if status.is_success() => Ok(response.into_body()),
        http::StatusCode::NOT_FOUND => Err(CloudErrorKind::NotFound.with_message(format!("there is no {url}"))),
        status => Err(CloudErrorKind::Unavailable.with_message(format!("{url} responded with {status}"))),
    }
}

pub(crate) fn unavailable(error: impl std::error::Error) -> CloudError {
    CloudErrorKind::Unavailable.with_message(base::error::chain(&error).replace('\n', " "))
}

/// Classifies an HTTP status when the body has no known error code. A 404 without the provider's code may come from a
/// proxy, so it does not prove that a resource is absent.
pub(crate) fn classify_status(status: u16) -> CloudErrorKind {
    match status {
        400 => CloudErrorKind::Invalid,
        401 => CloudErrorKind::Unauthenticated,
        403 => CloudErrorKind::PermissionDenied,
        409 | 412 => CloudErrorKind::Pending,
        429 => CloudErrorKind::Throttled,
        _ => CloudErrorKind::Unavailable,
    }
}

/// Retries `call` with exponential backoff while it fails with a transient error.
///
/// # Errors
/// Returns the first permanent error, the last error once `limit` has elapsed, or the eighth consecutive `Unavailable`
/// error.
pub async fn retry_transient<T, F: Future<Output = Result<T>>>(
    limit: Duration,
    mut call: impl FnMut() -> F,
) -> Result<T> {
    let until = Instant::now() + limit;
    let mut backoff = Backoff::new(Duration::from_millis(25), Duration::from_secs(10));
    let mut unavailable_count = 0;

    loop {
        let error = match call().await {
            Err(error)
                if matches!(
                    error.cause,
                    CloudErrorKind::Pending | CloudErrorKind::Throttled | CloudErrorKind::Unavailable
                ) =>
            {
                error
            }
            result => return result,
        };
        unavailable_count = if error.cause == CloudErrorKind::Unavailable { unavailable_count + 1 } else { 0 };
        if unavailable_count == 8 || Instant::now() >= until {
            return Err(error);
        }
        backoff.wait().await;
    }
}
