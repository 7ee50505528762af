//! Token buckets that limit how much each node writes to the replicated log.
//!
//! Work is charged after it is known, so a bucket can go into debt; its owner then waits until the debt is repaid.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The refill rate and the size of a token bucket.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucketRate {
    /// The rate at which the token bucket refills, in bytes per second.
    pub bytes_per_second: u32,
    /// The capacity of the token bucket, in bytes.
    pub burst_bytes: u32,
}

impl TokenBucketRate {
    fn time_for(self, bytes: usize) -> Duration {
        Duration::from_secs(bytes as u64) / self.bytes_per_second.max(1)
    }
}

/// A rate limiter with one token bucket per key, all with the same [`TokenBucketRate`]. A full bucket takes no memory.
#[derive(Debug)]
pub struct KeyedRateLimiter<K> {
    rate: TokenBucketRate,
    buckets: Mutex<TokenBuckets<K>>,
}

#[derive(Debug)]
struct TokenBuckets<K> {
    /// The time at which each bucket is full again.
    full_at: BTreeMap<K, Instant>,
    /// Full buckets are removed when there are more entries than this.
    prune_above: usize,
}

impl<K: Ord> KeyedRateLimiter<K> {
    /// Creates a rate limiter in which every bucket starts full.
    pub fn new(rate: TokenBucketRate) -> Self {
        Self { rate, buckets: Mutex::new(TokenBuckets { full_at: BTreeMap::new(), prune_above: 0 }) }
    }

    /// Returns the time at which the debt of `key` is repaid, or `None` if it has no debt.
    pub fn blocked_until(&self, key: &K) -> Option<Instant> {
        let now = Instant::now();
        let full_at = *self.buckets.lock().full_at.get(key)?;
        let burst = self.rate.time_for(self.rate.burst_bytes as usize);
        let debt = full_at.saturating_duration_since(now).saturating_sub(burst);
        (!debt.is_zero()).then(|| now + debt)
    }

    /// Takes `bytes` from the bucket of `key`.
    pub fn charge(&self, key: K, bytes: usize) {
        let now = Instant::now();
        let mut buckets = self.buckets.lock();
        let full_at = buckets.full_at.entry(key).or_insert(now);
        *full_at = now.max(*full_at) + self.rate.time_for(bytes);
        if buckets.full_at.len() > buckets.prune_above {
            buckets.full_at.retain(|_, full_at| *full_at > now);
            buckets.prune_above = 2 * buckets.full_at.len();
        }
    }
}

/// The rate limit for one node's writes. It applies separately to the node's session and to its API requests.
pub const NODE_WRITE_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 2 << 20, burst_bytes: 32 << 20 };
/// A smaller write of a node is charged as this many bytes, which limits the number of writes.
pub const MIN_NODE_WRITE_BYTES: usize = 8 * 1024;
/// The rate limit for one node's Events. Events are kept for an hour, so a node can store about 32 MiB of them.
pub const NODE_EVENT_RATE: TokenBucketRate = TokenBucketRate { bytes_per_second: 8 << 10, burst_bytes: 4 << 20 };

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_in_debt_waits_and_others_do_not() {
        let limiter = KeyedRateLimiter::new(TokenBucketRate { bytes_per_second: 100, burst_bytes: 1000 });
        limiter.charge("a", 1000);
        assert_eq!(limiter.blocked_until(&"a"), None);
        limiter.charge("a", 300);
        assert_eq!(limiter.blocked_until(&"a"), Some(Instant::now() + Duration::from_secs(3)));
        assert_eq!(limiter.blocked_until(&"b"), None);
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(limiter.blocked_until(&"a"), None);
    }
}
