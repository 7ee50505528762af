//! Per-port limits on connections and TLS handshakes, and idle timeouts.
//!
//! These limits apply before a client is authenticated. Limits per request and per user are in `apiserver`.
//! An IPv6 /64 counts as one address.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use base::limit::{FairPermit, FairSemaphore};
use metrics::Gauge;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Limits concurrent TLS handshakes. One IP address may hold half of the permits; further handshakes wait.
#[derive(Clone)]
pub(crate) struct TlsHandshakeLimiter {
    semaphore: Arc<FairSemaphore>,
    used: Gauge,
}

/// Permission to run one TLS handshake, released on drop.
pub(crate) struct TlsHandshakePermit {
    _permit: FairPermit,
    used: Gauge,
}

impl TlsHandshakeLimiter {
    /// Creates a limiter with the given number of permits. A non-empty `setting` labels its metrics.
    pub fn new(setting: &'static str, permits: usize) -> Self {
        let used = if setting.is_empty() {
            Gauge::noop()
        } else {
            metrics::gauge!("hactl_bound", "setting" => setting).set(permits as f64);
            metrics::gauge!("hactl_bound_used", "setting" => setting)
        };
        let permits = permits.clamp(1, Semaphore::MAX_PERMITS);
        Self { semaphore: Arc::new(FairSemaphore::new(permits, permits.div_ceil(2))), used }
    }

    /// Waits until a TLS handshake from the address `from` may run.
    pub async fn acquire(&self, from: IpAddr) -> TlsHandshakePermit {
        let key = objects::ip::client_key(from).to_string();
        let permit = self.semaphore.acquire(&key).await;
        self.used.increment(1.0);
        TlsHandshakePermit { _permit: permit, used: self.used.clone() }
    }
}

impl Drop for TlsHandshakePermit {
    fn drop(&mut self) {
        self.used.decrement(1.0);
    }
}

/// Tracks the requests of one connection in order to detect that it is idle.
///
/// The idle timer polls at the earliest time it could expire, so that a request never has to wake a task.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionIdleTracker(Arc<Mutex<ConnectionRequestCounters>>);

#[derive(Debug)]
struct ConnectionRequestCounters {
    in_flight: usize,
    total: u64,
    last_ended: Instant,
}

impl Default for ConnectionRequestCounters {
    fn default() -> Self {
        Self { in_flight: 0, total: 0, last_ended: Instant::now() }
    }
}

/// Marks one request as in flight on its connection until it is dropped.
pub(crate) struct ActiveRequestGuard(ConnectionIdleTracker);

impl ConnectionIdleTracker {
    /// Records the start of a request. The request ends when the returned guard is dropped.
    pub fn begin(&self) -> ActiveRequestGuard {
        let mut requests = self.requests();
        requests.in_flight += 1;
        requests.total += 1;
        ActiveRequestGuard(self.clone())
    }

    /// Completes if the connection receives no request within `limit`; otherwise never completes.
    pub async fn first_request_timeout(&self, limit: Duration) {
        tokio::time::sleep(limit).await;
        if self.requests().total > 0 {
            std::future::pending::<()>().await;
        }
    }

    /// Completes when the connection has had no request in flight for `limit`.
    pub async fn idle_for(&self, limit: Duration) {
        loop {
            let idle_time = {
                let requests = self.requests();
                if requests.in_flight > 0 { Duration::ZERO } else { requests.last_ended.elapsed() }
            };
            if idle_time >= limit {
                return;
            }
            tokio::time::sleep(limit - idle_time).await;
        }
    }

    fn requests(&self) -> MutexGuard<'_, ConnectionRequestCounters> {
        self.0.lock()
    }
}

impl Drop for ActiveRequestGuard {
    fn drop(&mut self) {
        let mut requests = self.0.requests();
        requests.in_flight -= 1;
        requests.last_ended = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const TWO: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    #[tokio::test(start_paused = true)]
    async fn one_address_cannot_take_all_handshake_permits() {
        let limiter = TlsHandshakeLimiter::new("", 4);
        let held = [limiter.acquire(ONE).await, limiter.acquire(ONE).await];
        let wait = Duration::from_secs(1);
        assert!(tokio::time::timeout(wait, limiter.acquire(ONE)).await.is_err(), "half is its share");
        let other = tokio::time::timeout(wait, limiter.acquire(TWO)).await;
        assert!(other.is_ok(), "another address gets in");
        drop((held, other));
        assert!(tokio::time::timeout(wait, limiter.acquire(ONE)).await.is_ok(), "its permits are released");
    }

    #[tokio::test(start_paused = true)]
    async fn an_ipv6_prefix_counts_as_one_address() {
        let limiter = TlsHandshakeLimiter::new("", 2);
        let _held = limiter.acquire("2001:db8::1".parse().expect("an address")).await;
        for (address, is_admitted) in [("2001:db8::2", false), ("2001:db8:0:1::1", true)] {
            let permit = limiter.acquire(address.parse().expect(address));
            assert_eq!(tokio::time::timeout(Duration::from_secs(1), permit).await.is_ok(), is_admitted, "{address}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_idle_only_without_open_requests() {
        let limit = Duration::from_secs(60);
        let activity = ConnectionIdleTracker::default();
        let open = activity.begin();
        assert!(tokio::time::timeout(limit * 3, activity.idle_for(limit)).await.is_err(), "one is open");
        let from = tokio::time::Instant::now();
        let idle = tokio::spawn({
            let activity = activity.clone();
            async move { activity.idle_for(limit).await }
        });
        drop(open);
        tokio::time::sleep(limit / 2).await;
        drop(activity.begin());
        idle.await.expect("ends");
        assert_eq!(from.elapsed(), limit * 3 / 2, "a short request counts too");
    }
}
