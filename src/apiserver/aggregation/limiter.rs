//! The limit on each user's concurrent requests to an aggregated API server.

use base::limit::{Limiter, Permit};

use super::transport::ProxiedClientRequest;

/// Maximum number of requests and watches of one user to one Service. Each takes one of a node's limited streams.
const MAX_REQUESTS_PER_USER: usize = 40;
/// The number of those that are [`ProxiedClientRequest::Reserved`].
const RESERVED_REQUESTS_PER_USER: usize = 4;

/// Limits the proxied requests of each user. Their total is limited like that of all requests.
pub struct RequestLimiter {
    reserved: Limiter,
    shared: Limiter,
}

impl Default for RequestLimiter {
    fn default() -> Self {
        Self {
            reserved: Limiter::per_key(RESERVED_REQUESTS_PER_USER),
            shared: Limiter::per_key(MAX_REQUESTS_PER_USER - RESERVED_REQUESTS_PER_USER),
        }
    }
}

impl RequestLimiter {
    /// Returns a permit and its class for `key`, which names a Service and a user, or `None` at the limit.
    pub fn try_acquire(&self, key: &str) -> Option<(Permit, ProxiedClientRequest)> {
        if let Ok(permit) = self.reserved.try_acquire(key) {
            return Some((permit, ProxiedClientRequest::Reserved));
        }
        Some((self.shared.try_acquire(key).ok()?, ProxiedClientRequest::Shared))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_requests_of_each_user_take_reserved_connections() {
        let limiter = RequestLimiter::default();
        let permits = Vec::from_iter((0..100).map_while(|_| limiter.try_acquire("tenant")));
        let reserved = permits.iter().filter(|(_, class)| *class == ProxiedClientRequest::Reserved);
        assert_eq!((permits.len(), reserved.count()), (MAX_REQUESTS_PER_USER, RESERVED_REQUESTS_PER_USER));
        assert!(matches!(limiter.try_acquire("other"), Some((_, ProxiedClientRequest::Reserved))));
    }
}
