//! A node that has lost most of the others blames itself and not them, as in Lifeguard. Pure.

use std::time::Duration;

use problem::damping::Penalty;

/// Doubt moves no floating address before it has lasted this long, because a move breaks connections.
const DELAY: Duration = Duration::from_secs(2);

/// What a node holds against itself. Times count from the start of the detector.
#[derive(Default)]
pub struct SelfDoubt {
    since: Option<Duration>,
    is_penalized: bool,
    penalty: Penalty,
}

impl SelfDoubt {
    /// Records whether most others are lost, and whether several of them failed together. Returns whether this node
    /// takes the blame. Otherwise one dead node of three would excuse every failure of the second.
    pub fn update(&mut self, has_lost_most: bool, failed_together: bool, now: Duration) -> bool {
        if !has_lost_most {
            self.since = None;
            self.is_penalized = false;
            return false;
        }

        self.since.get_or_insert(now);
        if failed_together && !self.is_penalized {
            self.is_penalized = true;
            self.penalty.record_fault(now);
        }
        failed_together
    }

    /// Returns whether the doubt has lasted long enough to act on it. Repeated doubt counts at once.
    pub fn is_lasting(&self, now: Duration) -> bool {
        self.since.is_some_and(|since| now >= since + DELAY || self.is_unsteady(now))
    }

    /// Returns whether this node has taken the blame repeatedly.
    pub fn is_unsteady(&self, now: Duration) -> bool {
        self.penalty.is_unsteady(now)
    }
}
