//! Ends long-running requests whose access is revoked. Kubernetes checks a request only when it starts.
//!
//! A task for each such request periodically repeats its authentication and authorization against the local state, so
//! the cost does not depend on the traffic. Client certificates are not checked here: the listener closes their
//! connections.
//!
//! **Invariant:** a request ends without the help of its client or its backend, and no other request on its connection
//! is affected.

use std::sync::Arc;
use std::time::Duration;

use base::task;
use control::auth::authorizer::{AuthorizationAttributes, AuthorizationDeniedError, MASTERS_GROUP, UserIdentity};
use control::auth::tokens::InvalidTokenError;
use tokio::time::Instant;

use super::access::Access;
use super::authn::{self, BearerToken};
use crate::context::ApiServer;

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
    /// Starts to check the grant. The access ends when a check fails or the token expires.
    pub fn monitor(self, server: Arc<ApiServer>) -> Access {
        // Nothing in the state can revoke an administrator's certificate.
        if self.token.is_none() && self.impersonation.is_none() && self.user.is_in_group(MASTERS_GROUP) {
            return Access::default();
        }

        let expiry = self.token.as_ref().and_then(|token| token.expiry);
        Access::until(Box::pin(async move { self.revoked(&server).await }), expiry)
    }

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

/// Returns the time up to which the local state is known to have all writes, and starts another read if one is due.
fn confirm_state(server: &Arc<ApiServer>) -> Option<Instant> {
    let now = Instant::now();
    let mut freshness = server.freshness.lock();
    if freshness.attempted.is_none_or(|attempted| now - attempted >= CONFIRM_INTERVAL) {
        freshness.attempted = Some(now);
        let server = server.clone();
        task::spawn("confirm-state", async move {
            // After a failure, the last confirmation grows older.
            if let Ok(Ok(_)) = tokio::time::timeout(MAX_STALENESS, server.config.replica.read()).await {
                let mut freshness = server.freshness.lock();
                freshness.confirmed = freshness.confirmed.max(Some(now));
            }
        });
    }
    freshness.confirmed
}
