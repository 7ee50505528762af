//! A member's memory of its own faults, which decides whether it is a last choice as leader. It needs no quorum.

use std::time::Duration;

use problem::damping::Penalty;
use tokio::time::Instant;

/// Symptoms that are less than this apart belong to one fault.
const FAULT_GAP: Duration = Duration::from_secs(5);
/// A failure as leader is recent while its penalty is above this: for two minutes, and longer if it is repeated.
const RECENT_PENALTY: f64 = 0.75;

/// The recent faults of this member, and the verdict on its machine.
pub struct Standing {
    origin: Instant,
    faults: Penalty,
    /// The terms that it gave up for a reason that does not show in a follower.
    failed_terms: Penalty,
    symptom_at: Option<Instant>,
    is_machine_last_choice: bool,
    /// Whether it has given up or been given leadership since it became a last choice.
    is_settled: bool,
}

impl Default for Standing {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            faults: Penalty::default(),
            failed_terms: Penalty::default(),
            symptom_at: None,
            is_machine_last_choice: false,
            is_settled: false,
        }
    }
}

impl Standing {
    /// Records that the member does not work now.
    pub fn record_symptom(&mut self) {
        if !self.is_faulty() {
            self.faults.record_fault(self.origin.elapsed());
            self.is_settled = false;
        }
        self.symptom_at = Some(Instant::now());
    }

    /// Returns whether the latest fault may still last.
    pub fn is_faulty(&self) -> bool {
        self.symptom_at.is_some_and(|at| at.elapsed() <= FAULT_GAP)
    }

    /// Records that the member gives up leadership for a reason that does not show in a follower.
    pub fn record_failed_term(&mut self) {
        self.failed_terms.record_fault(self.origin.elapsed());
    }

    /// Returns whether a failed term is recent.
    pub fn has_failed_as_leader(&self) -> bool {
        self.failed_terms.value(self.origin.elapsed()) > RECENT_PENALTY
    }

    /// Sets the verdict on the member's machine.
    pub fn set_machine_last_choice(&mut self, is_last_choice: bool) {
        self.is_machine_last_choice = is_last_choice;
        self.is_settled &= self.is_last_choice();
    }

    /// Returns whether the member should lead only if no steady member can.
    pub fn is_last_choice(&self) -> bool {
        self.is_machine_last_choice || self.faults.is_unsteady(self.origin.elapsed())
    }

    /// Returns whether the member, if it leads, should hand over to a steady one.
    pub fn should_yield(&self) -> bool {
        self.is_last_choice() && !self.is_settled
    }

    /// Lets a member that is a last choice now keep any leadership until its next fault.
    pub fn settle(&mut self) {
        self.is_settled = self.is_last_choice();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_separate_faults_make_a_member_a_last_choice_until_they_decay() {
        for (gap_seconds, expected) in [(1, false), (30, true)] {
            let mut standing = Standing::default();
            for _ in 0..3 {
                standing.record_symptom();
                advance(Duration::from_secs(gap_seconds)).await;
            }
            assert_eq!(standing.is_last_choice(), expected);

            advance(Duration::from_secs(900)).await;
            assert!(!standing.is_last_choice());
        }
    }
}
