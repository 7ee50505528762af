//! The one way out to a provider: each call under the lease, counted, and held back while the provider asks for that.
//!
//! **Invariant:** only what was certainly refused is sent again from here. After a lost answer the caller looks first.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use control::cloud::model::{Cause, Problem};
use rpc::http_proxy::ProxyRules;
use serde_json::Value;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::Result;

const ANSWER_MAX: Duration = Duration::from_secs(60);
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// The pauses before a throttled call is sent again; after the last its caller is told.
const THROTTLED_MS: [u64; 3] = [100, 400, 1600];
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// For an operation of the cloud to end.
pub(crate) const OPERATION_MAX: Duration = Duration::from_secs(10 * 60);

pub struct Calls {
    lease: Box<dyn Fn() -> bool + Send + Sync>,
    count: AtomicU64,
    not_before: Mutex<Instant>,
    ca_bundle: OnceLock<PathBuf>,
    client: OnceCell<reqwest::Client>,
}

impl Calls {
    /// `lease` is asked just before each call.
    pub fn under(lease: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            lease: Box::new(lease),
            count: 0.into(),
            not_before: Instant::now().into(),
            ca_bundle: OnceLock::new(),
            client: OnceCell::new(),
        })
    }

    /// Replaces the machine's root certificates by those of a PEM file. It must be called before the first request.
    pub(crate) fn trust_only(&self, ca_bundle: PathBuf) {
        self.ca_bundle.get_or_init(|| ca_bundle);
    }

    /// How many were made.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    pub(crate) async fn admit(&self) -> Result<()> {
        let not_before = *self.not_before.lock().unwrap_or_else(PoisonError::into_inner);
        tokio::time::sleep_until(not_before).await;
        if !(self.lease)() {
            return Err(Cause::Pending.because("this master does not lead"));
        }
        self.count.fetch_add(1, Ordering::Relaxed);
        metrics::counter!("hactl_cloud_calls_total").increment(1);
        Ok(())
    }

    /// `refusal` reads an answer that is no success.
    pub(crate) async fn send(
        &self,
        request: http::Request<String>,
        refusal: impl Fn(u16, &str) -> Problem,
    ) -> Result<(http::HeaderMap, String)> {
        // reqwest would connect directly if the proxy's URL were malformed.
        ProxyRules::from_env().proxy_for(request.uri()).map_err(|error| Cause::Invalid.because(error))?;
        let builder = || with_proxy_from_env(reqwest::Client::builder().timeout(ANSWER_MAX));
        let client = self.client.get_or_try_init(|| client(builder(), self.ca_bundle.get().cloned())).await?;
        let mut pauses = THROTTLED_MS.into_iter().map(Duration::from_millis);
        loop {
            self.admit().await?;
            let answer = client.execute(request.clone().try_into().map_err(unavailable)?).await.map_err(unavailable)?;
            let (status, headers) = (answer.status(), answer.headers().clone());
            let body = answer.text().await.map_err(unavailable)?;
            if status.is_success() {
                return Ok((headers, body));
            }
            let problem = refusal(status.as_u16(), &body);
            let Some(pause) = pauses.next().filter(|_| problem.cause == Cause::Throttled) else { return Err(problem) };
            let asked = headers
                .get("retry-after")
                .and_then(|value| value.to_str().ok()?.parse().ok())
                .map_or(pause, Duration::from_secs);
            let mut not_before = self.not_before.lock().unwrap_or_else(PoisonError::into_inner);
            *not_before = (Instant::now() + asked.clamp(pause, RETRY_AFTER_MAX)).max(*not_before);
        }
    }

    /// Fields that are null are left out; an empty answer is null.
    pub(crate) async fn send_json(
        &self,
        request: http::request::Builder,
        token: &str,
        mut body: Value,
        refusal: impl Fn(u16, &Value) -> Problem,
    ) -> Result<(http::HeaderMap, Value)> {
        drop_nulls(&mut body);
        let request =
            request.header("authorization", format!("Bearer {token}")).header("content-type", "application/json");
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request =
            request.header("content-length", body.len()).body(body).map_err(|error| Cause::Invalid.because(error))?;
        let (headers, text) =
            self.send(request, |status, text| refusal(status, &serde_json::from_str(text).unwrap_or_default())).await?;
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

/// Replaces reqwest's own reading of the proxy variables, which proxies loopback and metadata services too.
pub(crate) fn with_proxy_from_env(builder: reqwest::ClientBuilder) -> reqwest::ClientBuilder {
    let rules = ProxyRules::from_env();
    builder.proxy(reqwest::Proxy::custom(move |url| {
        Some(rules.proxy_for(&url.as_str().parse().ok()?).ok()??.url_with_credentials())
    }))
}

/// Trusts the certificates in `ca_bundle`, or else the machine's roots.
pub(crate) async fn tls_config(ca_bundle: Option<PathBuf>) -> Result<rustls::ClientConfig> {
    let load = move || rpc::tls::web_client_trusting(ca_bundle.as_deref());
    tokio::task::spawn_blocking(load).await.map_err(unavailable)?.map_err(unavailable)
}

pub(crate) async fn client(builder: reqwest::ClientBuilder, ca_bundle: Option<PathBuf>) -> Result<reqwest::Client> {
    let tls = tls_config(ca_bundle).await?;
    let builder =
        builder.tls_backend_preconfigured(tls).connect_timeout(CONNECT_MAX).redirect(reqwest::redirect::Policy::none());
    builder.user_agent(concat!("hactl/", env!("CARGO_PKG_VERSION"))).build().map_err(unavailable)
}

/// With its causes, in one line.
pub(crate) fn sentence(error: &dyn std::error::Error) -> String {
    Vec::from_iter(std::iter::successors(Some(error), |error| error.source()).map(ToString::to_string))
        .join(": ")
        .replace('\n', " ")
}

pub(crate) fn unavailable(error: impl std::error::Error) -> Problem {
    Cause::Unavailable.because(sentence(&error))
}

/// What a status means where the body says no more. A 404 without the provider's code may be anybody's, and proves nothing.
pub(crate) fn cause_of(status: u16) -> Cause {
    match status {
        400 => Cause::Invalid,
        401 => Cause::Unauthenticated,
        403 => Cause::PermissionDenied,
        409 | 412 => Cause::Pending,
        429 => Cause::Throttled,
        _ => Cause::Unavailable,
    }
}

/// Calls again, less and less often, while the problem is one that passes.
///
/// # Errors
/// The first other one, the last within `limit`, or the eighth in a row that brings no answer.
pub async fn patiently<T, F: Future<Output = Result<T>>>(limit: Duration, mut call: impl FnMut() -> F) -> Result<T> {
    let (until, mut pause, mut unanswered) = (Instant::now() + limit, Duration::from_millis(50), 0);
    loop {
        let problem = match call().await {
            Err(problem) if matches!(problem.cause, Cause::Pending | Cause::Throttled | Cause::Unavailable) => problem,
            result => return result,
        };
        unanswered = if problem.cause == Cause::Unavailable { unanswered + 1 } else { 0 };
        if unanswered == 8 || Instant::now() >= until {
            return Err(problem);
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 3 / 2).min(Duration::from_secs(10));
    }
}
