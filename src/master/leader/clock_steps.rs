//! Tells the controllers' loop when to plan again, because the requeue delays come from a wall clock that has stepped.

use std::time::Duration;

use base::clock_step::Detector;
use control::context::ClockStep;
use control::timers::MAX_SKEW_MS;
use tokio::time::Instant;

/// The longest time between two checks of the clock.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time from a step to the resync. A leader whose clock has just become wrong can give up leadership meanwhile.
const RESYNC_DELAY: Duration = Duration::from_secs(20);

/// The steps of the wall clock in one term.
#[derive(Default)]
pub struct ClockSteps {
    /// The last step that was larger than skew.
    pub last: ClockStep,
    detector: Detector,
    resync_at: Option<Instant>,
}

impl ClockSteps {
    /// Takes the wall clock in Unix milliseconds, and returns whether every key must be reconciled now.
    pub fn check(&mut self, now_ms: i64) -> bool {
        if let Some(by_ms) = self.detector.check(now_ms) {
            self.resync_at = Some(Instant::now() + RESYNC_DELAY);
            if by_ms.saturating_abs() > MAX_SKEW_MS {
                self.last = ClockStep { by_ms, at_ms: now_ms };
            }
        }
        self.resync_at.take_if(|at| *at <= Instant::now()).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_in_either_direction_causes_one_resync() {
        for by_ms in [3_600_000, -3_600_000] {
            let mut steps = ClockSteps::default();
            assert!(!steps.check(0));
            assert!(!steps.check(by_ms));
            assert_eq!(steps.last.by_ms, by_ms);

            tokio::time::advance(RESYNC_DELAY).await;
            let now_ms = by_ms + RESYNC_DELAY.as_millis() as i64;
            assert!(steps.check(now_ms));
            assert!(!steps.check(now_ms));
        }
    }
}
