//! Detects steps of the wall clock by comparing it with the monotonic clock.

use tokio::time::Instant;

/// Smaller differences are drift, or a pause between the readings of the two clocks.
const MIN_STEP_MS: u64 = 2_000;

/// Remembers the previous readings of both clocks.
#[derive(Debug, Default)]
pub struct Detector(Option<(Instant, i64)>);

impl Detector {
    /// Takes the wall clock in Unix milliseconds. If it has stepped since the previous call, returns by how many
    /// milliseconds; the number is negative if it was set back.
    pub fn check(&mut self, now_ms: i64) -> Option<i64> {
        let (checked, checked_ms) = self.0.replace((Instant::now(), now_ms))?;
        let elapsed_ms = i64::try_from(checked.elapsed().as_millis()).unwrap_or(i64::MAX);
        let step_ms = now_ms.saturating_sub(checked_ms).saturating_sub(elapsed_ms);
        (step_ms.unsigned_abs() >= MIN_STEP_MS).then_some(step_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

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
