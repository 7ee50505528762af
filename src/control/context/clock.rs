//! What the leader knows about time besides the wall clock. [`crate::timers`] has the rules that use it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use state::Key;

/// A step of the leader's wall clock. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockStep {
    /// The size of the step, which is negative if the clock was set back.
    pub by_ms: i64,
    /// The time just after the step.
    pub at_ms: i64,
}

impl ClockStep {
    /// Returns the time from which a deadline counts whose stored start is `since_ms`. It is never earlier than that.
    pub fn deadline_start_ms(self, since_ms: i64) -> i64 {
        let shifted_ms = since_ms.saturating_add(self.by_ms).min(self.at_ms);
        since_ms.max(shifted_ms)
    }
}

/// The clock on which the timers of evictions and detachments run.
#[derive(Clone, Debug)]
pub enum TimerClock {
    /// No time passes, so no timer expires.
    Stopped,
    /// Stored timestamps are taken as they are. It is for simulations and tests, whose wall clock never steps.
    Wall,
    /// The leader's monotonic clock.
    Monotonic(TimerStore),
}

/// The start of each timer on the monotonic clock in milliseconds, by object UID and stored timestamp.
pub(crate) type Starts = BTreeMap<(String, i64), i64>;

/// The running timers of all reconciled keys, with a reading of the monotonic clock. Clones share the timers.
#[derive(Clone, Debug, Default)]
pub struct TimerStore {
    starts: Arc<Mutex<BTreeMap<Key, Starts>>>,
    monotonic_ms: i64,
}

impl TimerStore {
    /// Returns the same timers at a reading of the monotonic clock, in milliseconds since any fixed time.
    pub fn at(&self, monotonic_ms: i64) -> Self {
        Self { starts: self.starts.clone(), monotonic_ms }
    }

    /// Returns the reading of the monotonic clock, in milliseconds.
    pub(crate) fn monotonic_ms(&self) -> i64 {
        self.monotonic_ms
    }

    /// Returns the timers of a key.
    pub(crate) fn get(&self, key: &Key) -> Starts {
        self.starts.lock().get(key).cloned().unwrap_or_default()
    }

    /// Replaces the timers of a key.
    pub(crate) fn set(&self, key: &Key, timers: Starts) {
        let mut starts = self.starts.lock();
        if timers.is_empty() {
            starts.remove(key);
        } else {
            starts.insert(key.clone(), timers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_time_does_not_count_towards_a_deadline() {
        for (by_ms, since_ms, start_ms) in [(900, 90, 990), (900, 500, 1_000), (900, 1_010, 1_010), (-900, 90, 90)] {
            assert_eq!(ClockStep { by_ms, at_ms: 1_000 }.deadline_start_ms(since_ms), start_ms, "{by_ms} {since_ms}");
        }
    }
}
