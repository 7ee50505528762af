//! Carries the requests of `instant-acme` over [`rpc::web`], and interprets what that crate does not pass on: the
//! status, `Retry-After` and `Date` of a response.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderName, Request, StatusCode, header, response};
use http_body_util::{BodyExt as _, Limited};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Identifier, Problem};
use parking_lot::Mutex;
use rpc::web;

use super::plan::{HOUR_S, StepError};

/// Maximum size of a response. The largest is a certificate chain.
const MAX_RESPONSE_BYTES: usize = 256 << 10;

/// The head of the authority's last response.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResponseHead {
    /// `None` if the request got no complete response.
    status: Option<StatusCode>,
    /// The authority's time in Unix seconds.
    pub date: Option<i64>,
    pub retry_after_s: Option<i64>,
}

impl ResponseHead {
    /// Reads a head. A `Retry-After` with a date is relative to the authority's clock.
    pub fn read(head: &response::Parts) -> Self {
        let text = |name: HeaderName| head.headers.get(name)?.to_str().ok();
        let time =
            |name| Some(jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text(name)?).ok()?.as_second());

        let date = time(header::DATE);
        let seconds = text(header::RETRY_AFTER).and_then(|text| text.parse::<u32>().ok()).map(i64::from);
        let retry_after_s = seconds.or_else(|| Some(time(header::RETRY_AFTER)? - date?));
        Self { status: Some(head.status), date, retry_after_s }
    }

    /// Returns whether the status is 2xx.
    pub fn is_success(self) -> bool {
        self.status.is_some_and(|status| status.is_success())
    }

    /// Classifies the error of the request that got this response. `hosts` are those of the order.
    pub fn classify(self, error: Error, hosts: &BTreeSet<String>) -> StepError {
        let problem = match (error, self.status) {
            (Error::Api(problem), _) => problem,
            // An error page may come from a proxy. Only a missing resource ends the order.
            (_, Some(StatusCode::NOT_FOUND)) => return StepError::Rejected("the CA responded 404 Not Found".into()),
            (_, Some(status)) if !status.is_success() => return self.later(format!("the CA responded {status}"), 0),
            (error, _) => return self.later(format!("a request to the CA failed: {error}"), 0),
        };

        let reason = describe(&problem);
        let is_busy = self.status.is_some_and(|code| code.is_server_error() || code == StatusCode::TOO_MANY_REQUESTS);
        match problem_type(&problem) {
            "rateLimited" => self.later(reason, HOUR_S),
            "badNonce" | "orderNotReady" => self.later(reason, 0),
            "accountDoesNotExist" => StepError::AccountLost(reason),
            "unauthorized" if reason.starts_with("Account") && reason.contains("deactivated") => {
                StepError::AccountLost(reason)
            }
            _ if is_busy => self.later(reason, 0),
            _ => rejection(&problem, hosts),
        }
    }

    fn later(self, reason: String, default_s: i64) -> StepError {
        StepError::Unavailable { reason, retry_after_s: self.retry_after_s.unwrap_or(default_s) }
    }
}

fn problem_type(problem: &Problem) -> &str {
    problem.r#type.as_deref().unwrap_or_default().trim_start_matches("urn:ietf:params:acme:error:")
}

/// Returns the authority's reason, followed by its type.
pub fn describe(problem: &Problem) -> String {
    format!("{} ({})", problem.detail.as_deref().unwrap_or("the CA gave no reason"), problem_type(problem))
}

/// Attributes the failure of an order to some of its `hosts`, if the problem names them.
pub fn rejection(problem: &Problem, hosts: &BTreeSet<String>) -> StepError {
    let reason = describe(problem);
    let mut rejected = BTreeMap::new();
    for part in &problem.subproblems {
        if let Some(Identifier::Dns(host)) = &part.identifier
            && hosts.contains(host)
        {
            rejected.insert(host.clone(), part.detail.clone().unwrap_or_else(|| reason.clone()));
        }
    }

    // Let's Encrypt sends no subproblem for a single host.
    if rejected.is_empty() && matches!(problem_type(problem), "rejectedIdentifier" | "caa") {
        let named = reason.split([' ', '"', ':', ',']).filter(|word| hosts.contains(*word));
        rejected.extend(named.take(1).map(|host| (host.to_owned(), reason.clone())));
    }
    if rejected.is_empty() { StepError::Rejected(reason) } else { StepError::HostsRejected(rejected) }
}

/// The HTTP client of one sequence of requests.
#[derive(Clone)]
pub struct Transport {
    client: Arc<web::Client>,
    last: Arc<Mutex<ResponseHead>>,
}

impl Transport {
    /// Creates a transport that shares the connections of `client`.
    pub fn new(client: Arc<web::Client>) -> Self {
        Self { client, last: Arc::default() }
    }

    /// Returns the head of the last response.
    pub fn last(&self) -> ResponseHead {
        *self.last.lock()
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        *self.last.lock() = ResponseHead::default();
        let (head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let request = Request::from_parts(head, web::body(body.to_bytes()));

        let response = self.client.send(request).await.map_err(|error| Error::Other(error.into()))?;
        let (mut parts, body) = response.into_parts();
        let body = read_body(body, MAX_RESPONSE_BYTES).await.map_err(Error::Other)?;
        *self.last.lock() = ResponseHead::read(&parts);

        // The crate rejects renewal information without this header, and panics if its value is huge.
        parts.headers.insert(header::RETRY_AFTER, 0.into());
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

/// Reads a body.
///
/// # Errors
/// Fails if it is incomplete or longer than `max_bytes`.
pub fn read_body(body: web::Body, max_bytes: usize) -> BoxFuture<'static, Result<Bytes, tower::BoxError>> {
    Box::pin(async move { Ok(Limited::new(body, max_bytes).collect().await?.to_bytes()) })
}

impl HttpClient for Transport {
    fn request(&self, request: Request<BodyWrapper<Bytes>>) -> BoxFuture<'static, Result<BytesResponse, Error>> {
        Box::pin(self.clone().send(request))
    }
}
