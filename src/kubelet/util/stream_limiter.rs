//! Limits the streams that are open on this node, in total and per user, across all masters. As in the API server, the
//! ServiceAccounts of one namespace count as one user.
//!
//! The connections of masters to webhooks and aggregated API servers have a total of their own, so that users cannot
//! cut those servers off.

use base::limit::{self, Limiter, Permit, Share};

/// Maximum number of log, exec, attach and port-forward streams that are open on this node, and separately of
/// the connections to webhooks and aggregated API servers.
const MAX_STREAMS: usize = 256;
const MAX_STREAMS_PER_USER: usize = MAX_STREAMS / 2;
/// The last streams of the users' total are reserved for those who have fewer than [`FEW_STREAMS`], because a tenant
/// and its ServiceAccounts count as two users.
const RESERVED_STREAMS: usize = 32;
const FEW_STREAMS: usize = 4;
/// The prefix of the names under which masters connect to webhooks and aggregated API servers. Only an administrator
/// can issue a credential with such a name.
const BACKEND_USER_PREFIX: &str = "system:apiserver:";

/// The limit that rejects a new stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LimitError {
    /// The node has too many streams.
    #[error("node has too many streams open; try again later")]
    Node,
    /// This user has too many streams.
    #[error("user {0:?} has {MAX_STREAMS_PER_USER} streams open on this node; end some first")]
    User(String),
}

/// Counts the open streams of each user on this node and enforces their limits.
pub struct StreamLimiter {
    users: Limiter,
    backends: Limiter,
}

impl Default for StreamLimiter {
    fn default() -> Self {
        let share = Share::WithReserve { max: MAX_STREAMS_PER_USER, reserve: RESERVED_STREAMS, small: FEW_STREAMS };
        Self {
            users: Limiter::new(MAX_STREAMS, share),
            backends: Limiter::new(MAX_STREAMS, Share::Fixed(MAX_STREAMS_PER_USER)),
        }
    }
}

impl StreamLimiter {
    /// Acquires a permit for a new stream of `user`.
    ///
    /// # Errors
    /// Fails if the node's or the user's limit is reached.
    pub fn try_acquire(&self, user: &str) -> Result<Permit, LimitError> {
        let account = user.strip_prefix("system:serviceaccount:").and_then(|_| user.rsplit_once(':'));
        let user = account.map_or(user, |(namespace, _)| namespace);
        let limiter = if user.starts_with(BACKEND_USER_PREFIX) { &self.backends } else { &self.users };
        limiter.try_acquire(user).map_err(|error| match error {
            limit::LimitError::Capacity => LimitError::Node,
            limit::LimitError::Share => LimitError::User(user.to_owned()),
        })
    }

    /// Returns the number of streams that are open on this node.
    pub fn open_count(&self) -> usize {
        self.users.used() + self.backends.used()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_leaves_half_and_two_leave_a_reserve() {
        let limiter = StreamLimiter::default();
        let mut accounts = ["a", "b"].map(|name| format!("system:serviceaccount:shop:{name}")).into_iter().cycle();
        let one: Vec<_> = std::iter::from_fn(|| limiter.try_acquire(&accounts.next()?).ok()).collect();
        assert_eq!(one.len(), MAX_STREAMS_PER_USER);
        let other: Vec<_> = std::iter::from_fn(|| limiter.try_acquire("other").ok()).collect();
        assert_eq!(other.len(), MAX_STREAMS - MAX_STREAMS_PER_USER - RESERVED_STREAMS);
        let rest = Vec::from_iter((0..MAX_STREAMS).map_while(|user| limiter.try_acquire(&user.to_string()).ok()));
        assert_eq!((rest.len(), limiter.open_count()), (RESERVED_STREAMS, MAX_STREAMS));
        assert!(
            limiter
                .try_acquire("third")
                .is_err_and(|reason| reason.to_string().starts_with("node has too many streams open"))
        );
        assert!(limiter.try_acquire("system:apiserver:hook.shop.svc").is_ok());
        drop((one, other, rest));
        assert_eq!(limiter.open_count(), 0);
    }
}
