//! Ends long-running requests whose access is revoked. Kubernetes checks a request only when it starts.
//!
//! A task for each such request periodically repeats its authentication and authorization against the local state, so
//! the cost does not depend on the traffic. Client certificates are not checked here: the listener closes their
//! connections.
//!
//! **Invariant:** a request ends without the help of its client or its backend, and no other request on its connection
//! is affected.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use control::auth::authorizer::{AuthorizationAttributes, AuthorizationDeniedError, MASTERS_GROUP, UserIdentity};
use control::auth::tokens::InvalidTokenError;
use futures::future::BoxFuture;
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::authn::{self, BearerToken};
use crate::context::ApiServer;
use crate::response::status::{Result, StatusError};

/// Interval at which the access of a request is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval between the linearizable reads that confirm the local state, for all requests together.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
/// A request ends when the local state has not been confirmed for this long, because it may lack a revocation. This is
/// far longer than an election, and less than a minute together with [`CHECK_INTERVAL`].
const MAX_STALENESS: Duration = Duration::from_secs(40);

/// The credential and the permissions with which a request was allowed.
pub struct Grant {
    /// The authenticated user, before impersonation.
    pub user: UserIdentity,
    /// The token of `user`; `None` for a client certificate.
    pub token: Option<BearerToken>,
    /// The impersonated user, with the permissions that `user` needs to impersonate it.
    pub impersonation: Option<(UserIdentity, Vec<AuthorizationAttributes>)>,
    /// The permissions of the user that the request runs as.
    pub permissions: Vec<AuthorizationAttributes>,
    /// Whether a new request of this kind is rejected by a master that has no leader.
    pub needs_leader: bool,
}

/// The reason why a request is ended.
#[derive(Debug, thiserror::Error)]
enum Revocation {
    #[error(transparent)]
    Token(#[from] InvalidTokenError),
    #[error("{0}")]
    Denied(Box<AuthorizationDeniedError>),
    #[error("this master cannot confirm with a leader that the access still exists")]
    Unconfirmed,
}

impl Grant {
    /// Completes when the grant no longer holds.
    async fn revoked(&self, server: &Arc<ApiServer>) {
        let started = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(reason) = self.check(server, started).await {
                return tracing::info!(
                    user = self.user.name,
                    reason = reason.to_string(),
                    "closing stream: access revoked"
                );
            }
        }
    }

    async fn check(&self, server: &Arc<ApiServer>, started: Instant) -> Result<(), Revocation> {
        if self.needs_leader {
            let confirmed = confirm_state(server).unwrap_or(started).max(started);
            if confirmed.elapsed() >= MAX_STALENESS {
                return Err(Revocation::Unconfirmed);
            }
        }

        // The groups of a token's user can change.
        let user = match &self.token {
            Some(token) => &authn::verify_locally(server, &token.text, &[]).await?.user,
            None => &self.user,
        };

        let state = server.config.replica.local_state();
        let authorize = |user: &UserIdentity, permissions: &[AuthorizationAttributes]| {
            let check = |permission| server.authorizer.authorize(user, permission, &state);
            permissions.iter().try_for_each(check).map_err(Revocation::Denied)
        };
        match &self.impersonation {
            Some((impersonated, permissions)) => {
                authorize(user, permissions)?;
                authorize(impersonated, &self.permissions)
            }
            None => authorize(user, &self.permissions),
        }
    }
}

/// The start times of the last linearizable read that was made to confirm the local state, and of the last that did.
#[derive(Default)]
pub struct Freshness {
    attempted: Option<Instant>,
    confirmed: Option<Instant>,
}

/// Returns the time up to which the local state is known to have all writes, and starts another read if one is due.
fn confirm_state(server: &Arc<ApiServer>) -> Option<Instant> {
    let now = Instant::now();
    let mut freshness = server.freshness.lock();
    if freshness.attempted.is_none_or(|attempted| now - attempted >= CONFIRM_INTERVAL) {
        freshness.attempted = Some(now);
        let server = server.clone();
        tokio::spawn(async move {
            // After a failure, the last confirmation grows older.
            if let Ok(Ok(_)) = tokio::time::timeout(MAX_STALENESS, server.config.replica.read()).await {
                let mut freshness = server.freshness.lock();
                freshness.confirmed = freshness.confirmed.max(Some(now));
            }
        });
    }
    freshness.confirmed
}

/// The access of one request, which is checked for as long as a clone exists. The default never ends.
#[derive(Clone, Default)]
pub struct Access(Option<Arc<Monitor>>);

struct Monitor {
    expiry: Option<Instant>,
    ended: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

/// How a body ends when its request's access does.
#[derive(Clone, Copy)]
pub enum Ending {
    /// Without an error, like a watch that times out. The client's next request gets the reason.
    Clean,
    /// With an error, so that the receiver does not take a part for the whole.
    Abort,
}

impl Access {
    /// Starts to check `grant`. The access ends when a check fails or the token expires.
    pub fn monitor(server: Arc<ApiServer>, grant: Grant) -> Self {
        // Nothing in the state can revoke an administrator's certificate.
        if grant.token.is_none() && grant.impersonation.is_none() && grant.user.is_in_group(MASTERS_GROUP) {
            return Self::default();
        }

        let expiry = grant.token.as_ref().and_then(|token| token.expiry);
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let task = tokio::spawn(async move {
            // A panic in a check ends the access too.
            let _guard = guard;
            let revoked = std::pin::pin!(grant.revoked(&server));
            match expiry {
                Some(expiry) => drop(tokio::time::timeout_at(expiry, revoked).await),
                None => revoked.await,
            }
        });
        Self(Some(Arc::new(Monitor { expiry, ended, _task: AbortOnDropHandle::new(task) })))
    }

    /// Returns the time at which the access ends because its token expires.
    pub fn expiry(&self) -> Option<Instant> {
        self.0.as_ref()?.expiry
    }

    /// Runs `task` until the access ends.
    ///
    /// # Errors
    /// 401 if the access ends first.
    pub async fn run<T>(&self, task: impl Future<Output = T> + Unpin) -> Result<T> {
        match &self.0 {
            Some(monitor) => monitor.ended.run_until_cancelled(task).await.ok_or_else(StatusError::unauthorized),
            None => Ok(task.await),
        }
    }

    /// Returns a future that completes when the access ends or at `shutdown`, for an upgraded connection.
    pub fn ended_or(self, shutdown: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move { drop(self.run(std::pin::pin!(shutdown.cancelled())).await) })
    }

    /// Wraps the body of the request or its response, so that it is dropped when the access ends, even if nobody is
    /// reading it.
    pub fn guard(&self, body: Body, ending: Ending) -> Body {
        let Some(monitor) = self.0.clone() else { return body };
        if body.is_end_stream() {
            return body;
        }

        let slot = Arc::new(Mutex::new(Slot { body: Some(body), reader: Waker::noop().clone() }));
        let weak = Arc::downgrade(&slot);
        let task = tokio::spawn(async move {
            monitor.ended.cancelled().await;
            if let Some(slot) = weak.upgrade() {
                let mut slot = slot.lock();
                slot.body = None;
                slot.reader.wake_by_ref();
            }
        });
        Body::new(RevocableBody { slot, ending, _task: AbortOnDropHandle::new(task) })
    }
}

struct Slot {
    /// `None` once the access has ended.
    body: Option<Body>,
    reader: Waker,
}

struct RevocableBody {
    slot: Arc<Mutex<Slot>>,
    ending: Ending,
    _task: AbortOnDropHandle<()>,
}

impl http_body::Body for RevocableBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let mut slot = self.slot.lock();
        slot.reader.clone_from(cx.waker());
        match (&mut slot.body, self.ending) {
            (Some(body), _) => Pin::new(body).poll_frame(cx),
            (None, Ending::Clean) => Poll::Ready(None),
            (None, Ending::Abort) => Poll::Ready(Some(Err(axum::Error::new("the request's access has ended")))),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.slot.lock().body.as_ref().is_some_and(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.slot.lock().body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}
