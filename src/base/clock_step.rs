//! Detects steps of the wall clock by comparing it with the monotonic clock.

use std::time::Duration;

use tokio::time::Instant;

/// Smaller differences are drift, or a pause between the readings of the two clocks.
const MIN_STEP_MS: u64 = 2_000;
/// Interval at which [`sleep_or_step`] reads the wall clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Steps up to this size do not end a sleep, and leave the clock steady.
const TOLERANCE_MS: u64 = 5_000;

/// Remembers the previous readings of both clocks.
#[derive(Debug, Default)]
pub struct Detector(Option<(Instant, i64)>);

impl Detector {
    /// Creates a detector whose first reading of the wall clock is `now_ms`, in Unix milliseconds.
    pub fn new(now_ms: i64) -> Self {
        Self(Some((Instant::now(), now_ms)))
    }

    /// Returns whether the wall clock `now_ms`, in Unix milliseconds, has stepped by at most 5 s since the last
    /// reading. It keeps that reading, so small steps add up over repeated calls.
    pub fn is_steady(&self, now_ms: i64) -> bool {
        Self(self.0).check(now_ms).is_none_or(|step_ms| step_ms.unsigned_abs() <= TOLERANCE_MS)
    }

    /// Takes the wall clock in Unix milliseconds. If it has stepped since the last reading, returns by how many
    /// milliseconds; the number is negative if it was set back.
    pub fn check(&mut self, now_ms: i64) -> Option<i64> {
        let (checked, checked_ms) = self.0.replace((Instant::now(), now_ms))?;
        let elapsed_ms = i64::try_from(checked.elapsed().as_millis()).unwrap_or(i64::MAX);
        let step_ms = now_ms.saturating_sub(checked_ms).saturating_sub(elapsed_ms);
        (step_ms.unsigned_abs() >= MIN_STEP_MS).then_some(step_ms)
    }
}

/// Sleeps for a `duration` that was computed from the wall clock `now_ms`, which returns Unix milliseconds. Returns
/// true, within 2 s, if that clock steps by more than 5 s in either direction.
pub async fn sleep_or_step(duration: Duration, now_ms: impl Fn() -> i64) -> bool {
    let deadline = Instant::now() + duration;
    let mut detector = Detector::new(now_ms());
    while Instant::now() < deadline {
        tokio::time::sleep_until(deadline.min(Instant::now() + CHECK_INTERVAL)).await;
        if detector.check(now_ms()).is_some_and(|step_ms| step_ms.unsigned_abs() > TOLERANCE_MS) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn small_steps_add_up_to_an_unsteady_clock() {
        let detector = Detector::new(0);
        for minute in 1..10 {
            tokio::time::advance(Duration::from_secs(60)).await;
            assert_eq!(detector.is_steady(minute * 61_500), minute <= 3, "{minute}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_sleep_ends_when_the_clock_steps() {
        for (step_ms, expected) in
            [(0, (false, 600)), (1_000, (false, 600)), (60_000, (true, 10)), (-60_000, (true, 10))]
        {
            let start = Instant::now();
            let now_ms = || {
                let elapsed_ms = start.elapsed().as_millis() as i64;
                if elapsed_ms < 9_000 { elapsed_ms } else { elapsed_ms + step_ms }
            };
            let has_stepped = sleep_or_step(Duration::from_secs(600), now_ms).await;
            assert_eq!((has_stepped, start.elapsed().as_secs()), expected, "{step_ms}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_is_reported_once_and_drift_never() {
        let mut detector = Detector::default();
        for (now_ms, step_ms) in
            [(0, None), (10_500, None), (80_500, Some(60_000)), (90_500, None), (500, Some(-100_000))]
        {
            assert_eq!(detector.check(now_ms), step_ms, "{now_ms}");
            tokio::time::advance(Duration::from_secs(10)).await;
        }
    }
}
