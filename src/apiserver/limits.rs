//! The bounds of the API: how much one request, one user and all together may take. Each is a setting with a name, and
//! shows in `/metrics` under that name with its value, its use and its refusals.
//!
//! ```text
//! request ─┬─ health, version                       never refused: they wait for nothing
//!          ├─ a node, or an administrator's look at status and metrics ─▶ seats of their own, then those of all
//!          ├─ anyone else                                               ─▶ seats of all, so many per user
//!          └─ watch, followed log, exec and the like ─▶ a seat among the requests until it begins, then one among its own kind
//! ```
//!
//! Where the others have taken all, an administrator finds seats of his own. The ServiceAccounts of a namespace share what one
//! user gets: whoever may make one there makes as many as he likes.
//!
//! A seat is held until the last byte of the answer is on its way, so that a client that reads slowly spends its own share.
//! Whoever finds no seat is told so at once (429) and nothing waits in a queue here.
//!
//! **Invariant:** a user can take at most its own bound, and ordinary users together never what is kept for nodes and
//! administrators.

use std::collections::HashMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use control::authz::{self, MASTERS, NODES, User};
use http_body::{Frame, SizeHint};

use crate::query::Query;
use crate::route::Route;
use crate::status::{Failure, Result};

/// Requests that wait for a read index because their token is not valid in the local state.
const TOKEN_RECHECKS_MAX: usize = 128;

/// The bounds of the API server; the settings `api-…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Bytes of one request body (`api-body`).
    pub body_bytes: usize,
    /// Requests under way with a body of more than 64 KiB (`api-large-bodies`); one user gets half of them.
    pub large_bodies: usize,
    /// Requests in flight (`api-requests`), of one user (`api-requests-per-user`), and kept for nodes and administrators'
    /// looks at status (`api-requests-system`).
    pub requests: usize,
    pub requests_per_user: usize,
    pub requests_system: usize,
    /// Seats of each kind kept for administrators (`api-administrators`), beyond all that are named here.
    pub administrators: usize,
    /// Open watches (`api-watches`), of one user (`api-watches-per-user`).
    pub watches: usize,
    pub watches_per_user: usize,
    /// Open streams of nodes: followed logs, exec, attach, port-forward (`api-logs`), of one user (`api-logs-per-user`).
    pub logs: usize,
    pub logs_per_user: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            body_bytes: 3 << 20,
            large_bodies: 100,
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

/// Seats of one kind: so many in all, so many per key (a user, an address), and some kept for the system.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    all: Bound,
    each: Bound,
    system: Bound,
    taken: Mutex<Taken>,
}

/// One bound, the setting that names it, and how it shows in `/metrics`.
#[derive(Debug)]
struct Bound {
    setting: &'static str,
    most: usize,
    used: metrics::Gauge,
    refused: metrics::Counter,
}

impl Bound {
    /// Unnamed ("") ones do not show.
    fn new((setting, most): (&'static str, usize)) -> Self {
        if setting.is_empty() {
            return Self { setting, most, used: metrics::Gauge::noop(), refused: metrics::Counter::noop() };
        }
        metrics::gauge!("hactl_bound", "setting" => setting).set(most as f64);
        let used = metrics::gauge!("hactl_bound_used", "setting" => setting);
        let refused = metrics::counter!("hactl_bound_refused_total", "setting" => setting);
        Self { setting, most, used, refused }
    }

    fn full(&self) -> Full {
        self.refused.increment(1);
        Full(self.setting)
    }
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    system: usize,
    each: HashMap<String, usize>,
}

/// The setting whose bound was met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Full(pub &'static str);

/// One place in a [`Pool`], given up when dropped.
#[derive(Debug)]
pub struct Seat {
    pool: Pool,
    /// `None`: among those of the system.
    key: Option<String>,
}

impl Pool {
    /// Bounds with the settings that name them in `/metrics`; unnamed ("") ones do not show there.
    pub fn new(all: (&'static str, usize), each: (&'static str, usize)) -> Self {
        Self::with_system(all, each, ("", 0))
    }

    /// With seats that only [`Pool::take_system`] may take.
    pub fn with_system(all: (&'static str, usize), each: (&'static str, usize), system: (&'static str, usize)) -> Self {
        let [all, each, system] = [all, each, system].map(Bound::new);
        Self(Arc::new(Inner { all, each, system, taken: Mutex::default() }))
    }

    /// A seat for this key.
    ///
    /// # Errors
    /// The setting whose bound is met.
    pub fn take(&self, key: &str) -> Result<Seat, Full> {
        let mut taken = self.taken();
        let of_key = taken.each.get(key).copied().unwrap_or(0);
        if of_key >= self.0.each.most {
            return Err(self.0.each.full());
        }
        if taken.all >= self.0.all.most {
            return Err(self.0.all.full());
        }
        taken.all += 1;
        match taken.each.get_mut(key) {
            Some(count) => *count += 1,
            None => drop(taken.each.insert(key.to_owned(), 1)),
        }
        self.0.all.used.set(taken.all as f64);
        Ok(Seat { pool: self.clone(), key: Some(key.to_owned()) })
    }

    /// Like [`Pool::take`], but the last tenth of a pool of 100 or more is reserved for keys that hold less than a hundredth
    /// of it. A tenant with a few identities therefore cannot lock out the others.
    fn take_outside_reserve(&self, key: &str) -> Result<Seat, Full> {
        let small_share = self.0.all.most / 100;
        let taken = self.taken();
        let is_in_reserve = small_share > 0 && taken.all >= self.0.all.most - 10 * small_share;
        if is_in_reserve && taken.each.get(key).is_some_and(|count| *count >= small_share) {
            return Err(self.0.all.full());
        }
        drop(taken);
        self.take(key)
    }

    /// A seat of the system's own, if one is free.
    pub fn take_system(&self) -> Option<Seat> {
        let mut taken = self.taken();
        if taken.system >= self.0.system.most {
            return None;
        }
        taken.system += 1;
        self.0.system.used.set(taken.system as f64);
        Some(Seat { pool: self.clone(), key: None })
    }

    /// Returns whether `key` has all the seats that one key may have.
    pub fn is_key_full(&self, key: &str) -> bool {
        self.taken().each.get(key).is_some_and(|count| *count >= self.0.each.most)
    }

    /// How many seats are taken, the system's included.
    pub fn used(&self) -> usize {
        let taken = self.taken();
        taken.all + taken.system
    }

    fn give_back(&self, key: Option<&str>) {
        let mut taken = self.taken();
        let Some(key) = key else {
            taken.system -= 1;
            return self.0.system.used.set(taken.system as f64);
        };
        taken.all -= 1;
        if let Some(count) = taken.each.get_mut(key) {
            *count -= 1;
            if *count == 0 {
                taken.each.remove(key);
            }
        }
        self.0.all.used.set(taken.all as f64);
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.0.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.pool.give_back(self.key.as_deref());
    }
}

/// The pools of one API server.
pub(crate) struct Gates {
    requests: Pool,
    watches: Pool,
    logs: Pool,
    large_bodies: Pool,
    /// Apart from `requests`, so that invalid tokens take no capacity from authenticated users.
    token_rechecks: Pool,
    /// What administrators have of each of these, where they find nothing else; the key is the other pool's setting.
    administrators: Pool,
}

/// What one request holds while it runs.
#[derive(Default)]
pub(crate) struct Seats {
    request: Option<Seat>,
    /// Of a watch or a stream of a node.
    long: Option<Seat>,
}

impl Gates {
    pub fn new(limits: &Limits) -> Self {
        metrics::gauge!("hactl_bound", "setting" => "api-body").set(limits.body_bytes as f64);
        Self {
            requests: Pool::with_system(
                ("api-requests", limits.requests),
                ("api-requests-per-user", limits.requests_per_user),
                ("api-requests-system", limits.requests_system),
            ),
            watches: Pool::new(("api-watches", limits.watches), ("api-watches-per-user", limits.watches_per_user)),
            logs: Pool::new(("api-logs", limits.logs), ("api-logs-per-user", limits.logs_per_user)),
            large_bodies: Pool::new(("api-large-bodies", limits.large_bodies), ("", limits.large_bodies.div_ceil(2))),
            token_rechecks: Pool::new(("", TOKEN_RECHECKS_MAX), ("", TOKEN_RECHECKS_MAX)),
            administrators: Pool::new(("", usize::MAX), ("api-administrators", limits.administrators)),
        }
    }

    /// The seat of a request while it is found out whose it is.
    pub fn doubtful(&self) -> Result<Seat> {
        let full = |_| Failure::too_many_requests("too many tokens are being verified, please try again later");
        self.token_rechecks.take("").map_err(full)
    }

    /// The seat of a request whose body turns out to be large.
    pub fn large_body(&self, user: &User) -> Result<Seat> {
        // A user's half has no setting of its own.
        self.take(&self.large_bodies, user).map_err(|_| refuse(Full("api-large-bodies")))
    }

    /// The seat of one more stream into a pod, beside that of the request it came with.
    pub fn stream(&self, user: &User) -> Result<Seat> {
        self.take(&self.logs, user).map_err(refuse)
    }

    /// The seats that a request needs; `switches`: it asks to go on with another protocol.
    pub fn enter(&self, route: &Route, query: &Query, user: &User, switches: bool) -> Result<Seats> {
        if is_probe(route) {
            return Ok(Seats::default());
        }
        let system = if is_system(route, user) { self.requests.take_system() } else { None };
        let request = Some(system.map_or_else(|| self.take(&self.requests, user), Ok).map_err(refuse)?);
        let long = match route {
            Route::Resource(resource) if resource.verb == "watch" => Some(&self.watches),
            Route::Resource(resource) if resource.subresource == "log" && query.flag("follow") => Some(&self.logs),
            Route::Resource(resource) if resource.opens_stream() => Some(&self.logs),
            Route::Resource(resource) if resource.subresource == "proxy" && switches => Some(&self.logs),
            _ => None,
        };
        let long = long.map(|pool| self.take(pool, user).map_err(refuse)).transpose()?;
        Ok(Seats { request, long })
    }

    fn take(&self, pool: &Pool, user: &User) -> Result<Seat, Full> {
        pool.take_outside_reserve(share(user)).or_else(|full| {
            let own = user.is_in(MASTERS).then(|| self.administrators.take(pool.0.all.setting));
            own.and_then(Result::ok).ok_or(full)
        })
    }
}

/// Returns the key by which per-user limits count. The ServiceAccounts of a namespace have the same one.
pub fn share(user: &User) -> &str {
    match authz::split_service_account(&user.name) {
        Some((_, account)) => user.name.strip_suffix(account).unwrap_or(&user.name),
        None => &user.name,
    }
}

impl Seats {
    /// Holds the request's seat, or that of its long-running kind, until the body has been sent, or what the connection
    /// is used for from now on has ended.
    pub fn until_sent(mut self, response: Response) -> Response {
        let Some(seat) = self.long.take().or_else(|| self.request.take()) else { return response };
        match response.extensions().get::<Stay>() {
            // It is filled once: each request has an answer of its own.
            Some(stay) => drop(stay.0.set(seat)),
            None => return until_sent(response, seat),
        }
        response
    }
}

/// Where the seat of a request is kept whose connection goes on to be used for something else.
#[derive(Clone, Default)]
pub(crate) struct Stay(Arc<OnceLock<Seat>>);

/// What only looks at what is at hand and answers at once, whoever asks.
fn is_probe(route: &Route) -> bool {
    let Route::Path { path, .. } = route else { return false };
    let root = path.trim_start_matches('/').split('/').next().unwrap_or("");
    matches!(root, "healthz" | "livez" | "readyz" | "version")
}

/// Traffic that keeps the cluster running, or shows how it does.
fn is_system(route: &Route, user: &User) -> bool {
    match route {
        _ if user.is_in(NODES) => true,
        Route::Path { .. } => user.is_in(MASTERS),
        Route::Resource(resource) => {
            let looks_at_nodes = resource.verb == "get" && resource.group.is_empty() && resource.resource == "nodes";
            user.is_in(MASTERS) && looks_at_nodes
        }
    }
}

fn refuse(full: Full) -> Failure {
    Failure::too_many_requests(format!(
        "too many requests, please try again later: the bound `{}` of this master is met",
        full.0
    ))
}

/// Keeps something until the body of an answer has been handed to the connection, or was given up. A panic while the
/// body is produced aborts this response alone.
pub fn until_sent<T: Send + Unpin + 'static>(response: Response, held: T) -> Response {
    response.map(|body| Body::new(Holding { body, _held: held }))
}

struct Holding<T> {
    body: Body,
    _held: T,
}

impl<T: Unpin> http_body::Body for Holding<T> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        catch_unwind(AssertUnwindSafe(|| Pin::new(&mut self.body).poll_frame(cx))).unwrap_or_else(|_| {
            crate::record_panic("response body");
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
    use super::*;

    fn pool() -> Pool {
        Pool::with_system(("all", 3), ("each", 2), ("system", 1))
    }

    #[test]
    fn a_tenant_and_its_service_accounts_leave_seats_for_others() {
        let gates = Gates::new(&Limits::default());
        let take = |name: &str| gates.take(&gates.requests, &User::authenticated(name, Vec::new())).ok();
        let tenant = ["tenant", "system:serviceaccount:tenant:default"];
        let seats = tenant.map(|name| Vec::from_iter((0..600).map_while(|_| take(name))));
        assert_eq!(seats.each_ref().map(Vec::len), [300, 240]);
        assert!(take("other").is_some());
    }

    #[test]
    fn one_user_gets_its_share_and_all_together_the_whole() {
        let pool = pool();
        let first = pool.take("a").expect("a seat");
        let _second = pool.take("a").expect("a seat");
        assert_eq!(pool.take("a").expect_err("full"), Full("each"));
        let _third = pool.take("b").expect("a seat");
        assert_eq!(pool.take("c").expect_err("full"), Full("all"));
        drop(first);
        let _again = pool.take("a").expect("given back");
        assert_eq!(pool.used(), 3);
    }

    #[test]
    fn the_system_has_seats_that_nobody_else_takes() {
        let pool = pool();
        let _users: Vec<_> = ["a", "b", "c"].map(|user| pool.take(user).expect("a seat")).into();
        let own = pool.take_system().expect("its own");
        assert!(pool.take_system().is_none());
        assert_eq!(pool.used(), 4);
        drop(own);
        assert_eq!(pool.take("d").expect_err("not for users"), Full("all"));
    }

    #[test]
    fn invalid_tokens_take_no_capacity_from_users() {
        let gates = Gates::new(&Limits { requests: 1, ..Limits::default() });
        let rechecks = Vec::from_iter(std::iter::from_fn(|| gates.doubtful().ok()));
        assert_eq!(rechecks.len(), TOKEN_RECHECKS_MAX);
        assert!(gates.take(&gates.requests, &User::authenticated("jane", vec![])).is_ok());
    }

    #[tokio::test]
    async fn a_panic_in_a_response_body_is_an_error_of_that_body() {
        let failing = futures::stream::poll_fn(|_| -> Poll<Option<std::io::Result<Bytes>>> { panic!("on purpose") });
        let response = until_sent(Response::new(Body::from_stream(failing)), ());
        assert!(axum::body::to_bytes(response.into_body(), usize::MAX).await.is_err());
    }

    #[test]
    fn nothing_is_kept_of_those_who_left() {
        let pool = pool();
        drop((pool.take("a"), pool.take_system(), pool.take("b")));
        assert_eq!(pool.used(), 0);
        assert!(pool.taken().each.is_empty());
    }

    #[test]
    fn accounts_of_a_namespace_are_one_user_and_administrators_always_get_in() {
        let one =
            Limits { requests: 4, requests_per_user: 2, watches: 2, logs: 2, large_bodies: 2, ..Limits::default() };
        let gates = Gates::new(&Limits { administrators: 1, ..one });
        let account =
            |namespace: &str, name: &str| User::authenticated(authz::service_account(namespace, name), vec![]);
        let taken = [("a", "x"), ("a", "y"), ("b", "x"), ("b", "y")].map(|(namespace, name)| {
            let user = account(namespace, name);
            [&gates.requests, &gates.watches, &gates.logs, &gates.large_bodies].map(|pool| gates.take(pool, &user))
        });
        assert_eq!(taken.iter().filter(|seats| seats[0].is_ok()).count(), 4);
        assert_eq!(gates.take(&gates.requests, &account("a", "z")).expect_err("full"), Full("api-requests-per-user"));
        let user = User::authenticated("jane", vec![]);
        let admin = User::authenticated("admin", vec![MASTERS.into()]);
        for pool in [&gates.requests, &gates.watches, &gates.logs, &gates.large_bodies] {
            assert!(gates.take(pool, &user).is_err(), "{} is full", pool.0.all.setting);
            let own = gates.take(pool, &admin).expect("an administrator's own");
            assert!(gates.take(pool, &admin).is_err(), "of each kind there are so many");
            drop(own);
        }
    }
}
