//! Limits on concurrent requests, per user and in total; the counterpart of `--max-requests-inflight`. Each limit has a
//! name, and `/metrics` shows its value, usage and rejections under that name.
//!
//! - Health and version requests are never limited, because they do not wait for anything.
//! - Nodes, and administrators who read status or metrics, use reserved permits first and shared permits next.
//! - All other requests use shared permits, with a limit per user.
//! - A watch, followed log or exec holds a request permit until it starts, and a permit of its own kind while it runs.
//!
//! Administrators have extra permits for when a pool is exhausted. The ServiceAccounts of a namespace count as one
//! user, because anyone who may create one can create many.
//!
//! A permit is held until the last byte of the response is sent, so a slow client uses up only its own share. A request
//! that gets no permit is rejected at once with 429; there is no queue.
//!
//! **Invariant:** no user exceeds the per-user limit, and ordinary users never take the permits reserved for nodes and
//! administrators.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::Response;
use base::limit::{LimitError, Limiter, Permit, Share};
use bytes::Bytes;
pub use control::auth::authorizer::user_limit_key;
use control::auth::authorizer::{MASTERS_GROUP, NODES_GROUP, UserIdentity};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

use crate::request::query::QueryParams;
use crate::request::route::{CLUSTER_API_PREFIX, RequestInfo};
use crate::response::status::{Result, StatusError};

/// Maximum number of requests that wait for a read index because their token is not valid in the local state.
const MAX_TOKEN_RECHECKS: usize = 128;

// What the pools count, in the words of a rejection.
const REQUESTS: &str = "in-flight requests (setting max-requests-inflight)";
const WATCHES: &str = "watches";
const STREAMS: &str = "streaming sessions";

/// The API server's size and concurrency limits. `docs/reference/api-limits.md` lists the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApiServerLimits {
    /// Maximum size of a request body, in bytes.
    pub body_bytes: usize,
    /// Maximum number of in-flight requests with a body over 64 KiB. One user may hold half of them.
    pub large_bodies: usize,
    /// Maximum total input of the large requests that are being processed, in bytes. Read at the start.
    pub parsed_bytes: usize,
    /// Maximum size of all caches of encoded objects, in bytes. Read at the start.
    pub cache_bytes: usize,
    /// Maximum number of in-flight requests (`max-requests-inflight`).
    pub requests: usize,
    /// Maximum number of in-flight requests of one user.
    pub requests_per_user: usize,
    /// Additional in-flight requests reserved for nodes and for administrators' status reads.
    pub requests_system: usize,
    /// Number of extra permits that administrators get in each exhausted pool.
    pub administrators: usize,
    /// Maximum number of open watches.
    pub watches: usize,
    /// Maximum number of open watches of one user.
    pub watches_per_user: usize,
    /// Maximum number of open streams to nodes: followed logs, exec, attach and port-forward.
    pub logs: usize,
    /// Maximum number of open streams to nodes of one user.
    pub logs_per_user: usize,
}

impl Default for ApiServerLimits {
    fn default() -> Self {
        Self {
            body_bytes: 3 << 20,
            large_bodies: 100,
            parsed_bytes: 16 << 20,
            cache_bytes: 128 << 20,
            requests: 600,
            requests_per_user: 300,
            requests_system: 200,
            administrators: 20,
            watches: 20_000,
            watches_per_user: 12_000,
            logs: 1_000,
            logs_per_user: 200,
        }
    }
}

/// A [`Limiter`] whose limits, in total and per key (a user or an address), have names and metrics.
#[derive(Debug)]
pub struct PermitPool {
    total: ConcurrencyLimit,
    per_key: ConcurrencyLimit,
    limiter: Limiter,
    /// The total limit and the limit per key.
    sizes: Mutex<(usize, usize)>,
    /// Computes the share of a key from `sizes`.
    share: fn(usize, usize) -> Share,
}

/// One concurrency limit, with its name and its metrics.
#[derive(Debug)]
struct ConcurrencyLimit {
    setting: &'static str,
    max: metrics::Gauge,
    used: metrics::Gauge,
    rejected: metrics::Counter,
}

impl ConcurrencyLimit {
    /// Creates a limit from a name and a maximum. A limit with an empty name exports no metrics.
    fn new((setting, max): (&'static str, usize)) -> Self {
        if setting.is_empty() {
            return Self {
                setting,
                max: metrics::Gauge::noop(),
                used: metrics::Gauge::noop(),
                rejected: metrics::Counter::noop(),
            };
        }
        let bound = metrics::gauge!("hactl_bound", "setting" => setting);
        bound.set(max as f64);
        let used = metrics::gauge!("hactl_bound_used", "setting" => setting);
        let rejected = metrics::counter!("hactl_bound_refused_total", "setting" => setting);
        Self { setting, max: bound, used, rejected }
    }

    fn reject(&self) -> ConcurrencyLimitError {
        self.rejected.increment(1);
        ConcurrencyLimitError(self.setting)
    }
}

/// The error for a permit that was denied. It holds the name of the limit that was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConcurrencyLimitError(pub &'static str);

impl PermitPool {
    /// Creates a pool from a total limit and a per-key limit, each with the name under which `/metrics` shows
    /// it. A limit with an empty name exports no metrics.
    pub fn new(all: (&'static str, usize), each: (&'static str, usize)) -> Self {
        Self::with_share(all, each, |_, max| Share::Fixed(max))
    }

    /// Like [`Self::new`], but the last tenth of a pool of 100 or more is reserved for keys that hold less than a
    /// hundredth of it.
    fn with_reserve(all: (&'static str, usize), each: (&'static str, usize)) -> Self {
        Self::with_share(all, each, |total, max| match total / 100 {
            0 => Share::Fixed(max),
            small => Share::WithReserve { max, reserve: 10 * small, small },
        })
    }

    fn with_share(all: (&'static str, usize), each: (&'static str, usize), share: fn(usize, usize) -> Share) -> Self {
        let total = ConcurrencyLimit::new(all);
        let limiter = Limiter::with_gauge(all.1, share(all.1, each.1), total.used.clone());
        Self { total, per_key: ConcurrencyLimit::new(each), limiter, sizes: Mutex::new((all.1, each.1)), share }
    }

    /// Changes the limits. The permits in use stay valid.
    pub fn resize(&self, total: usize, per_key: usize) {
        let mut sizes = self.sizes.lock();
        if *sizes == (total, per_key) {
            return;
        }
        *sizes = (total, per_key);
        self.limiter.resize(total, (self.share)(total, per_key));
        self.total.max.set(total as f64);
        self.per_key.max.set(per_key as f64);
    }

    /// Acquires a permit for `key` without waiting.
    ///
    /// # Errors
    /// Fails with the name of the limit that is reached.
    pub fn try_acquire(&self, key: &str) -> Result<Permit, ConcurrencyLimitError> {
        self.limiter.try_acquire(key).map_err(|error| match error {
            LimitError::Share => self.per_key.reject(),
            LimitError::Capacity => self.total.reject(),
        })
    }

    /// Returns whether `key` has reached the per-key limit.
    pub fn is_key_full(&self, key: &str) -> bool {
        self.limiter.used_by(key) >= self.sizes.lock().1
    }

    /// Returns the number of permits in use.
    pub fn used(&self) -> usize {
        self.limiter.used()
    }
}

/// Enforces the API server's concurrency limits, with one permit pool per kind of request.
pub(crate) struct InflightLimiter {
    requests: PermitPool,
    /// Additional request permits that only system traffic gets.
    system: Limiter,
    watches: PermitPool,
    logs: PermitPool,
    large_bodies: PermitPool,
    /// Permits for token rechecks. They are separate from `requests`, so that invalid tokens take no capacity from
    /// authenticated users.
    token_rechecks: Limiter,
    /// Extra permits for administrators when another pool is exhausted, keyed by that pool's name.
    administrators: PermitPool,
}

/// The concurrency permits that one request holds while it runs.
#[derive(Default)]
pub(crate) struct RequestConcurrencyPermits {
    request: Option<Permit>,
    /// The permit of a long-running request: a watch or a stream to a node.
    long_running: Option<Permit>,
}

impl InflightLimiter {
    /// Creates the permit pools and publishes the limits as metrics.
    pub fn new(limits: &ApiServerLimits) -> Self {
        metrics::gauge!("hactl_bound", "setting" => "api-body").set(limits.body_bytes as f64);
        let system = ConcurrencyLimit::new(("max-requests-inflight-system", limits.requests_system));
        Self {
            requests: PermitPool::with_reserve(
                ("max-requests-inflight", limits.requests),
                ("max-requests-inflight-per-user", limits.requests_per_user),
            ),
            system: Limiter::with_gauge(limits.requests_system, Share::Fixed(limits.requests_system), system.used),
            watches: PermitPool::with_reserve(
                ("api-watches", limits.watches),
                ("api-watches-per-user", limits.watches_per_user),
            ),
            logs: PermitPool::with_reserve(
                ("api-streaming-sessions", limits.logs),
                ("api-streaming-sessions-per-user", limits.logs_per_user),
            ),
            large_bodies: PermitPool::with_reserve(
                ("api-large-bodies", limits.large_bodies),
                ("", limits.large_bodies.div_ceil(2)),
            ),
            token_rechecks: Limiter::per_key(MAX_TOKEN_RECHECKS),
            administrators: PermitPool::new(("", usize::MAX), ("api-administrators", limits.administrators)),
        }
    }

    /// Adopts the limits on in-flight requests. The other pools keep their size.
    pub fn resize(&self, limits: &ApiServerLimits) {
        self.requests.resize(limits.requests, limits.requests_per_user);
    }

    /// Acquires a permit for rechecking a token with a linearizable read.
    ///
    /// # Errors
    /// 429 if too many rechecks are in flight.
    pub fn acquire_token_recheck(&self) -> Result<Permit> {
        let full = |_| StatusError::too_many_requests("too many tokens are being verified, please try again later");
        self.token_rechecks.try_acquire("").map_err(full)
    }

    /// Acquires a permit for a request whose body turns out to be large.
    ///
    /// # Errors
    /// 429 if too many large bodies are in flight.
    pub fn acquire_large_body(&self, user: &UserIdentity) -> Result<Permit> {
        self.admit(&self.large_bodies, "requests with a large body", user)
    }

    /// Acquires a permit for an additional stream to a pod within a request, such as a forwarded connection.
    ///
    /// # Errors
    /// 429 if too many streams are open.
    pub fn acquire_stream(&self, user: &UserIdentity) -> Result<Permit> {
        self.admit(&self.logs, STREAMS, user)
    }

    /// Acquires the permits that a request needs. `is_upgrade` is true if the request asks for a protocol upgrade.
    ///
    /// # Errors
    /// 429 if a limit is reached.
    pub fn acquire_request(
        &self,
        route: &RequestInfo,
        query: &QueryParams,
        user: &UserIdentity,
        is_upgrade: bool,
    ) -> Result<RequestConcurrencyPermits> {
        if is_probe(route) {
            return Ok(RequestConcurrencyPermits::default());
        }
        let system = if is_system(route, user) { self.system.try_acquire("").ok() } else { None };
        let request = Some(system.map_or_else(|| self.admit(&self.requests, REQUESTS, user), Ok)?);
        let long = match route {
            RequestInfo::Resource(resource) if resource.verb == "watch" => Some((&self.watches, WATCHES)),
            RequestInfo::Resource(resource) if resource.subresource == "log" && query.flag("follow") => {
                Some((&self.logs, STREAMS))
            }
            RequestInfo::Resource(resource) if resource.opens_stream() => Some((&self.logs, STREAMS)),
            RequestInfo::Resource(_) if is_upgrade => Some((&self.logs, STREAMS)),
            RequestInfo::NonResource { path, .. } if path.starts_with(CLUSTER_API_PREFIX) => {
                query.flag("watch").then_some((&self.watches, WATCHES))
            }
            _ => None,
        };
        let long = long.map(|(pool, what)| self.admit(pool, what, user)).transpose()?;
        Ok(RequestConcurrencyPermits { request, long_running: long })
    }

    /// Acquires a permit, or returns a 429 that says whose limit on `what` is reached.
    fn admit(&self, pool: &PermitPool, what: &str, user: &UserIdentity) -> Result<Permit> {
        self.acquire_from(pool, user).map_err(|full| {
            let owner = if full.0 == pool.total.setting { "master" } else { "user" };
            StatusError::too_many_requests(format!(
                "too many requests, please try again later: this {owner}'s limit on {what} is reached"
            ))
        })
    }

    fn acquire_from(&self, pool: &PermitPool, user: &UserIdentity) -> Result<Permit, ConcurrencyLimitError> {
        pool.try_acquire(user_limit_key(user)).or_else(|full| {
            let reserved = user.is_in_group(MASTERS_GROUP).then(|| self.administrators.try_acquire(pool.total.setting));
            reserved.and_then(Result::ok).ok_or(full)
        })
    }
}

impl RequestConcurrencyPermits {
    /// Holds the request's permit (the long-running one, if any) until the response body has been sent or the upgraded
    /// connection has closed.
    pub fn hold_until_sent(mut self, response: Response) -> Response {
        let Some(permit) = self.long_running.take().or_else(|| self.request.take()) else { return response };
        hold_until_closed(response, permit)
    }
}

/// A response extension that keeps guards alive for as long as the upgraded connection is in use.
#[derive(Clone, Default)]
pub(crate) struct UpgradedConnectionGuards(Arc<Mutex<Vec<Box<dyn Send>>>>);

/// Like [`hold_until_sent`], but if the response upgrades its connection, keeps the guard until that closes.
pub(crate) fn hold_until_closed<T: Send + Unpin + 'static>(response: Response, guard: T) -> Response {
    let Some(guards) = response.extensions().get::<UpgradedConnectionGuards>() else {
        return hold_until_sent(response, guard);
    };
    guards.0.lock().push(Box::new(guard));
    response
}

/// Returns whether a request is for a health or version endpoint. These respond at once from local data and are never
/// limited.
pub(crate) fn is_probe(route: &RequestInfo) -> bool {
    let RequestInfo::NonResource { path, .. } = route else { return false };
    let endpoint = path.trim_start_matches('/').split('/').next().unwrap_or("");
    matches!(endpoint, "healthz" | "livez" | "readyz" | "version")
}

/// Returns whether a request may use the reserved system permits: any request of a node, or an administrator's request
/// for a non-resource path or a single Node.
fn is_system(route: &RequestInfo, user: &UserIdentity) -> bool {
    match route {
        _ if user.is_in_group(NODES_GROUP) => true,
        RequestInfo::NonResource { .. } => user.is_in_group(MASTERS_GROUP),
        RequestInfo::Resource(resource) => {
            let is_node_read = resource.verb == "get" && resource.group.is_empty() && resource.resource == "nodes";
            user.is_in_group(MASTERS_GROUP) && is_node_read
        }
    }
}

/// Keeps a guard alive until the response body has been handed to the connection or dropped. A panic while the body is
/// produced aborts only this response.
pub fn hold_until_sent<T: Send + Unpin + 'static>(response: Response, guard: T) -> Response {
    response.map(|body| Body::new(GuardedBody { body, _guard: guard }))
}

struct GuardedBody<T> {
    body: Body,
    _guard: T,
}

impl<T: Unpin> http_body::Body for GuardedBody<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        catch_unwind(AssertUnwindSafe(|| Pin::new(&mut self.body).poll_frame(cx))).unwrap_or_else(|_| {
            base::task::report_panic("request", "response body");
            self.body = Body::empty();
            Poll::Ready(Some(Err(axum::Error::new("the response could not be completed"))))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use control::auth::authorizer;

    use super::*;

    #[test]
    fn permits_in_use_count_against_a_new_limit() {
        let pool = pool();
        let _held = pool.try_acquire("a").expect("a permit");
        pool.resize(1, 1);
        assert_eq!(pool.try_acquire("b").err(), Some(ConcurrencyLimitError("all")));
        pool.resize(2, 1);
        assert_eq!(pool.try_acquire("a").err(), Some(ConcurrencyLimitError("each")));
        assert!(pool.try_acquire("b").is_ok());
    }

    fn pool() -> PermitPool {
        PermitPool::new(("all", 3), ("each", 2))
    }

    #[test]
    fn a_tenant_and_its_service_accounts_leave_permits_for_others() {
        let limiter = InflightLimiter::new(&ApiServerLimits::default());
        let take =
            |name: &str| limiter.acquire_from(&limiter.requests, &UserIdentity::authenticated(name, Vec::new())).ok();
        let tenant = ["tenant", "system:serviceaccount:tenant:default"];
        let permits = tenant.map(|name| Vec::from_iter((0..600).map_while(|_| take(name))));
        assert_eq!(permits.each_ref().map(Vec::len), [300, 240]);
        assert!(take("other").is_some());
    }

    #[test]
    fn per_key_and_total_limits_are_enforced() {
        let pool = pool();
        let first = pool.try_acquire("a").expect("a permit");
        let _second = pool.try_acquire("a").expect("a permit");
        assert_eq!(pool.try_acquire("a").expect_err("full"), ConcurrencyLimitError("each"));
        let _third = pool.try_acquire("b").expect("a permit");
        assert_eq!(pool.try_acquire("c").expect_err("full"), ConcurrencyLimitError("all"));
        drop(first);
        let _again = pool.try_acquire("a").expect("given back");
        assert_eq!(pool.used(), 3);
    }

    #[test]
    fn system_permits_are_reserved() {
        let limits = ApiServerLimits { requests: 3, requests_system: 1, ..ApiServerLimits::default() };
        let limiter = InflightLimiter::new(&limits);
        let _users = ["a", "b", "c"].map(|user| limiter.requests.try_acquire(user).expect("a permit"));
        let reserved = limiter.system.try_acquire("").expect("its own");
        assert!(limiter.system.try_acquire("").is_err());
        drop(reserved);
        let error = limiter.requests.try_acquire("d").expect_err("not for users");
        assert_eq!(error, ConcurrencyLimitError("max-requests-inflight"));
    }

    #[test]
    fn invalid_tokens_take_no_capacity_from_users() {
        let limiter = InflightLimiter::new(&ApiServerLimits { requests: 1, ..ApiServerLimits::default() });
        let rechecks = Vec::from_iter(std::iter::from_fn(|| limiter.acquire_token_recheck().ok()));
        assert_eq!(rechecks.len(), MAX_TOKEN_RECHECKS);
        assert!(limiter.acquire_from(&limiter.requests, &UserIdentity::authenticated("jane", vec![])).is_ok());
    }

    #[tokio::test]
    async fn a_panic_in_a_response_body_is_an_error_of_that_body() {
        let failing = futures::stream::poll_fn(|_| -> Poll<Option<std::io::Result<Bytes>>> { panic!("on purpose") });
        let response = hold_until_sent(Response::new(Body::from_stream(failing)), ());
        assert!(axum::body::to_bytes(response.into_body(), usize::MAX).await.is_err());
    }

    #[test]
    fn service_accounts_share_a_limit_and_administrators_have_a_reserve() {
        let one = ApiServerLimits {
            requests: 4,
            requests_per_user: 2,
            watches: 2,
            logs: 2,
            large_bodies: 2,
            ..ApiServerLimits::default()
        };
        let limiter = InflightLimiter::new(&ApiServerLimits { administrators: 1, ..one });
        let account = |namespace: &str, name: &str| {
            UserIdentity::authenticated(authorizer::service_account_username(namespace, name), vec![])
        };
        let counts = [("a", "x"), ("a", "y"), ("b", "x"), ("b", "y")].map(|(namespace, name)| {
            let user = account(namespace, name);
            [&limiter.requests, &limiter.watches, &limiter.logs, &limiter.large_bodies]
                .map(|pool| limiter.acquire_from(pool, &user))
        });
        assert_eq!(counts.iter().filter(|permits| permits[0].is_ok()).count(), 4);
        assert_eq!(
            limiter.acquire_from(&limiter.requests, &account("a", "z")).expect_err("full"),
            ConcurrencyLimitError("max-requests-inflight-per-user")
        );
        let user = UserIdentity::authenticated("jane", vec![]);
        let admin = UserIdentity::authenticated("admin", vec![MASTERS_GROUP.into()]);
        for pool in [&limiter.requests, &limiter.watches, &limiter.logs, &limiter.large_bodies] {
            assert!(limiter.acquire_from(pool, &user).is_err(), "{} is full", pool.total.setting);
            let reserved = limiter.acquire_from(pool, &admin).expect("an administrator's own");
            assert!(limiter.acquire_from(pool, &admin).is_err(), "the administrators' reserve is limited too");
            drop(reserved);
        }
    }
}
