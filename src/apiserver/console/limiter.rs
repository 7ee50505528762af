//! The limits on the console's sign-in requests, which anyone can send.

use std::net::IpAddr;

use base::limit::{Limiter, Permit, Share};

use crate::filters::rate_limit::{KeyedRateLimiter, TokenBucketRate};
use crate::response::status::{Result, StatusError};

const MAX_INFLIGHT_REQUESTS: usize = 256;
const MAX_INFLIGHT_REQUESTS_PER_ADDRESS: usize = 16;
/// The rate limit for the requests of one address. Each request is charged as one byte.
const ADDRESS_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 2, burst_bytes: 60 };
/// The rate limit for all calls to the provider's token endpoint. Each call is charged as one byte.
const PROVIDER_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 50, burst_bytes: 200 };

/// Limits the rate and the concurrency of sign-in requests.
pub struct SignInLimiter {
    inflight: Limiter,
    addresses: KeyedRateLimiter<String>,
    provider: KeyedRateLimiter<String>,
}

impl Default for SignInLimiter {
    fn default() -> Self {
        Self {
            inflight: Limiter::new(MAX_INFLIGHT_REQUESTS, Share::Fixed(MAX_INFLIGHT_REQUESTS_PER_ADDRESS)),
            addresses: KeyedRateLimiter::new(ADDRESS_RATE),
            provider: KeyedRateLimiter::new(PROVIDER_RATE),
        }
    }
}

impl SignInLimiter {
    /// Returns the permit for a request from the client address `from`.
    ///
    /// # Errors
    /// 429 if that address, or all addresses together, are at a limit.
    pub fn admit_request(&self, from: Option<&IpAddr>) -> Result<Permit> {
        let address = from.map(|from| objects::ip::client_key(*from).to_string()).unwrap_or_default();
        let permit = self.inflight.try_acquire(&address).map_err(|_| too_many_requests())?;
        charge(&self.addresses, address)?;
        Ok(permit)
    }

    /// Counts one call to the provider's token endpoint.
    ///
    /// # Errors
    /// 429 if such calls exceed their rate.
    pub fn admit_provider_call(&self) -> Result<()> {
        charge(&self.provider, String::new())
    }
}

fn charge(limiter: &KeyedRateLimiter<String>, key: String) -> Result<()> {
    if limiter.blocked_until(&key).is_some() {
        return Err(too_many_requests());
    }
    limiter.charge(key, 1);
    Ok(())
}

fn too_many_requests() -> StatusError {
    StatusError::too_many_requests("too many sign-in requests, please try again later")
}
