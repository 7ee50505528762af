//! The time of a decision, and when that decision can change by itself.

use std::time::Duration;

use super::timing;
use crate::{ReconcilePlan, timers};

/// The current time. It remembers the earliest later time that a decision has asked about, so no rule can wait for a
/// time without being woken then. All times are in Unix milliseconds.
#[derive(Debug)]
pub(crate) struct Clock {
    now_ms: i64,
    wait: Option<Duration>,
}

impl Clock {
    /// Creates a clock that stands at `now_ms`.
    pub fn at(now_ms: i64) -> Self {
        Self { now_ms, wait: None }
    }

    /// Returns whether the time `at_ms` has come.
    pub fn has_reached(&mut self, at_ms: i64) -> bool {
        if at_ms <= self.now_ms {
            return true;
        }
        self.wake_after(Duration::from_millis(at_ms.abs_diff(self.now_ms)));
        false
    }

    /// Returns whether a delay is over that began at a stored time. It is if that time is far ahead; see [`timers`].
    pub fn has_passed(&mut self, delay: Duration, since_ms: i64) -> bool {
        self.has_reached(timers::delay_end_ms(since_ms, timing::millis(delay), self.now_ms))
    }

    /// Asks for the next decision after this delay at the latest.
    pub fn wake_after(&mut self, delay: Duration) {
        self.wait = Some(self.wait.map_or(delay, |wait| wait.min(delay)));
    }

    /// Returns the delay after which to decide again, or `None` if only a change of the state matters.
    pub fn wait(&self) -> Option<Duration> {
        self.wait
    }

    /// Requeues the plan's key for the next decision.
    pub fn requeue(self, plan: &mut ReconcilePlan) {
        if let Some(wait) = self.wait() {
            plan.requeue_after(wait);
        }
    }
}
