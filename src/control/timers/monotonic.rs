//! Measures the time since stored timestamps on the monotonic clock, so that a step of the wall clock neither hastens
//! nor postpones an eviction.
//!
//! A timestamp is compared with the wall clock once, when this master first reads it. One that is in the future counts
//! from that moment.

use state::Key;

use crate::ReconcileContext;
use crate::context::{Starts, TimerClock};

/// The timers of one key during a reconcile.
pub(crate) struct Timers {
    clock: TimerClock,
    now_ms: i64,
    previous: Starts,
    used: Starts,
}

impl Timers {
    /// Returns the timers that the last reconcile of `key` saved.
    pub(crate) fn load(key: &Key, cx: &ReconcileContext) -> Self {
        let previous = match &cx.timers {
            TimerClock::Monotonic(store) => store.get(key),
            TimerClock::Stopped | TimerClock::Wall => Starts::new(),
        };
        Self { clock: cx.timers.clone(), now_ms: cx.now_ms(), previous, used: Starts::new() }
    }

    /// Returns timers that take timestamps as they are stored, for explaining a decision outside the leader.
    pub(crate) fn wall_clock(now_ms: i64) -> Self {
        Self { clock: TimerClock::Wall, now_ms, previous: Starts::new(), used: Starts::new() }
    }

    /// Returns the time of the reconcile, in Unix milliseconds.
    pub(crate) fn now_ms(&self) -> i64 {
        self.now_ms
    }

    /// Returns a timestamp of the object `uid` in Unix milliseconds, corrected for later steps of the wall clock.
    pub(crate) fn corrected_ms(&mut self, uid: &str, stored_ms: i64) -> i64 {
        let age_ms = self.now_ms.saturating_sub(stored_ms).max(0);
        self.start_ms(uid, stored_ms, age_ms)
    }

    /// Returns when this master first read a timestamp, in Unix milliseconds. Use it for one from a node's clock.
    pub(crate) fn first_seen_ms(&mut self, uid: &str, stored_ms: i64) -> i64 {
        self.start_ms(&format!("{uid}/seen"), stored_ms, 0)
    }

    fn start_ms(&mut self, name: &str, stored_ms: i64, initial_age_ms: i64) -> i64 {
        let monotonic_ms = match &self.clock {
            TimerClock::Stopped => return self.now_ms,
            TimerClock::Wall => return stored_ms,
            TimerClock::Monotonic(store) => store.monotonic_ms(),
        };
        let id = (name.to_owned(), stored_ms);
        let start_ms = self.previous.get(&id).copied().unwrap_or(monotonic_ms.saturating_sub(initial_age_ms));
        self.used.insert(id, start_ms);

        let age_ms = monotonic_ms.saturating_sub(start_ms);
        self.now_ms.saturating_sub(age_ms)
    }

    /// Also keeps the timers that were not used, for a reconcile that ends early.
    pub(crate) fn keep_all(&mut self) {
        self.used.extend(self.previous.clone());
    }

    /// Saves the timers that were used, and drops the others of `key`.
    pub(crate) fn save(self, key: &Key) {
        if let TimerClock::Monotonic(store) = self.clock {
            store.set(key, self.used);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::Timestamp;
    use state::State;

    use super::*;
    use crate::Services;

    #[test]
    fn without_the_leaders_clock_no_time_passes() {
        let now = Timestamp::from_second(60).expect("a time");
        let cx = Services::default().context(&State::default(), now, 0, Arc::default());
        let mut timers = Timers::load(&Key::default(), &cx);
        assert_eq!(timers.corrected_ms("uid", 0), cx.now_ms());
        assert_eq!(timers.first_seen_ms("uid", 0), cx.now_ms());
    }
}
