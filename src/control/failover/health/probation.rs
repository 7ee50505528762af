//! Tells a return from a stray heartbeat. A machine that sends but does not receive is heard once per attempt to
//! connect. Its first return counts at once, and after a relapse its heartbeats must last.

use std::time::Duration;

/// The progress of an Unknown node's return.
#[derive(Debug, Default)]
pub(super) struct Probation {
    /// Since when no heartbeat has been late, on the monotonic clock.
    heard_since: Option<Duration>,
    has_relapsed: bool,
}

impl Probation {
    /// Returns whether a return has begun that has not yet lasted.
    pub(super) fn is_running(&self) -> bool {
        self.has_relapsed || self.heard_since.is_some()
    }

    /// Returns whether the heartbeats have stopped again during this probation.
    pub(super) fn has_relapsed(&self) -> bool {
        self.has_relapsed
    }

    /// Records one check. The probation ends once no heartbeat has been late for `period`.
    pub(super) fn observe(&mut self, is_late: bool, now: Duration, period: Duration) {
        if is_late {
            self.has_relapsed = self.is_running();
            self.heard_since = None;
            return;
        }
        let since = *self.heard_since.get_or_insert(now);
        if now >= since + period {
            *self = Self::default();
        }
    }
}
