//! The memory of repeated faults: each adds a penalty that decays, as in BGP's route flap damping (RFC 2439). The
//! leader's health model uses it, and so does everything that must decide without a quorum.
//!
//! Times are readings of the caller's monotonic clock, from any fixed origin.

use std::time::Duration;

/// The time in which a penalty decays to half.
pub const HALF_LIFE: Duration = Duration::from_secs(300);
/// A penalty above this makes its subject unsteady. Two faults never exceed it, and three within five minutes do.
const SUPPRESS_THRESHOLD: f64 = 2.0;
/// An unsteady subject is steady again once its penalty has decayed to this.
const REUSE_THRESHOLD: f64 = 0.75;
/// The highest penalty, which keeps its subject unsteady for 15 minutes.
const MAX_PENALTY: f64 = 6.0;

/// Returns whether `lost` machines are most of `others`, so that their observer must doubt itself first, as in
/// Lifeguard. One faulty path does not show which end is to blame.
pub fn is_most(lost: usize, others: usize) -> bool {
    lost >= 2 && lost > others / 2
}

/// The decaying count of the recent faults of one machine or path.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Penalty {
    /// The penalty at `updated`.
    value: f64,
    updated: Duration,
    /// Whether the subject was unsteady at `updated`.
    was_unsteady: bool,
}

impl Penalty {
    /// Restores a penalty from what [`Self::value`] and [`Self::is_unsteady`] returned at the time `at`. The value is
    /// limited to the valid range, and NaN counts as 0.
    pub fn restore(value: f64, is_unsteady: bool, at: Duration) -> Self {
        let value = if value.is_nan() { 0.0 } else { value.clamp(0.0, MAX_PENALTY) };
        Self { value, updated: at, was_unsteady: is_unsteady }
    }

    /// Records the start of one fault.
    pub fn record_fault(&mut self, now: Duration) {
        let value = (self.value(now) + 1.0).min(MAX_PENALTY);
        let was_unsteady = self.is_unsteady(now) || value > SUPPRESS_THRESHOLD;
        *self = Self { value, updated: now, was_unsteady };
    }

    /// Returns the penalty, in which a fault that has just begun counts as 1.
    pub fn value(&self, now: Duration) -> f64 {
        let half_lives = now.saturating_sub(self.updated).div_duration_f64(HALF_LIFE);
        self.value * (-half_lives).exp2()
    }

    /// Returns whether the subject has failed repeatedly, and its penalty has not yet decayed.
    pub fn is_unsteady(&self, now: Duration) -> bool {
        self.was_unsteady && self.value(now) > REUSE_THRESHOLD
    }

    /// Returns how long the subject stays unsteady without another fault, or zero if it is steady.
    pub fn steady_after(&self, now: Duration) -> Duration {
        if !self.is_unsteady(now) {
            return Duration::ZERO;
        }
        HALF_LIFE.mul_f64((self.value(now) / REUSE_THRESHOLD).log2())
    }

    /// Returns how long the subject must work before it is used again, like Envoy's ejection time: `base` after one
    /// fault, and twice as long for each further recent fault, up to 32 times `base`.
    pub fn probation(&self, base: Duration, now: Duration) -> Duration {
        let repetitions = (self.value(now) - 1.0).max(0.0);
        base.mul_f64(repetitions.exp2())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn after_faults(seconds: &[u32]) -> Penalty {
        let mut penalty = Penalty::default();
        for &second in seconds {
            penalty.record_fault(SECOND * second);
        }
        penalty
    }

    #[test]
    fn only_three_faults_close_together_make_a_subject_unsteady() {
        assert!(!after_faults(&[0, 0]).is_unsteady(Duration::ZERO));
        assert!(after_faults(&[0, 200, 400]).is_unsteady(SECOND * 400));
        assert!(!after_faults(&[0, 600, 1200, 1800]).is_unsteady(SECOND * 1800));
    }

    #[test]
    fn any_penalty_decays_within_fifteen_minutes() {
        let penalty = after_faults(&[0; 100]);
        assert_eq!(penalty.steady_after(Duration::ZERO), SECOND * 900);
        assert!(penalty.is_unsteady(SECOND * 899));
        assert!(!penalty.is_unsteady(SECOND * 901));
    }

    #[test]
    fn a_fault_keeps_an_unsteady_subject_unsteady_below_the_threshold() {
        assert!(after_faults(&[0, 0, 0, 590]).is_unsteady(SECOND * 700));
        assert!(!after_faults(&[0, 0, 0, 610]).is_unsteady(SECOND * 610));
    }

    #[test]
    fn probation_doubles_with_each_fault_up_to_a_limit() {
        let probation = |faults: usize| after_faults(&vec![0; faults]).probation(SECOND, Duration::ZERO).as_secs();
        assert_eq!([0, 1, 2, 3, 100].map(probation), [1, 1, 2, 4, 32]);
    }
}
