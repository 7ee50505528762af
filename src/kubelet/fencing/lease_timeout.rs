//! How long a node that holds fencing leases waits for one master before it tries the next.
//!
//! The wait must be short, because the leases run meanwhile. It must also cover the link and the masters' read index,
//! or a distant node would never renew. It therefore follows the time that renewals take.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

const MIN_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_TIMEOUT: Duration = Duration::from_secs(5);
/// A renewal takes at least one round trip, and a new session three.
const LATENCY_FACTOR: u32 = 4;

/// The timeout for a lease renewal, and for a new session while leases are held.
#[derive(Default)]
pub struct RenewalTimeout(Mutex<TimeoutState>);

#[derive(Default)]
struct TimeoutState {
    unclamped: Duration,
    /// Number of timeouts since the last successful renewal.
    expirations: usize,
}

impl RenewalTimeout {
    fn state(&self) -> MutexGuard<'_, TimeoutState> {
        self.0.lock()
    }

    /// Returns the current timeout for a lease renewal.
    pub fn get(&self) -> Duration {
        self.state().unclamped.clamp(MIN_TIMEOUT, MAX_TIMEOUT)
    }

    /// Records the latency of a successful lease renewal.
    pub fn renewed(&self, latency: Duration) {
        *self.state() = TimeoutState { unclamped: latency.saturating_mul(LATENCY_FACTOR), expirations: 0 };
    }

    /// Records that a master did not respond in time. After more timeouts than half the number of masters, a slow link
    /// is the likelier cause and the timeout doubles.
    pub fn expired(&self, masters: usize) {
        let timeout = self.get();
        let mut state = self.state();
        state.expirations += 1;
        if state.expirations > masters / 2 {
            state.unclamped = 2 * timeout;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_follows_the_link_and_not_one_dead_master() {
        let timeout = RenewalTimeout::default();
        timeout.expired(3);
        assert_eq!(timeout.get(), MIN_TIMEOUT);
        timeout.expired(3);
        assert_eq!(timeout.get(), 2 * MIN_TIMEOUT);
        timeout.expired(3);
        assert_eq!(timeout.get(), MAX_TIMEOUT);
        timeout.renewed(Duration::from_millis(600));
        assert_eq!(timeout.get(), Duration::from_millis(2400));
        timeout.renewed(Duration::from_millis(2));
        assert_eq!(timeout.get(), MIN_TIMEOUT);
    }
}
