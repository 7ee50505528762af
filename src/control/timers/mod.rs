//! The rule for timers that count from a stored timestamp, which a wrong clock may have written.
//!
//! A timestamp more than [`MAX_SKEW_MS`] in the future is wrong, and no timer waits for it:
//!
//! - A **delay** holds work back, like a back-off. It is over: [`delay_end_ms`].
//! - A **deadline** fails or deletes something. It starts again: [`restart_if_wrong`]. The time that the leader's clock
//!   has skipped does not count towards it: [`crate::context::ClockStep`].
//!
//! These rules keep nothing per object. Evictions count from timestamps that cannot be rewritten, such as a pod's
//! creation, so they use [`crate::timers::monotonic`].
//!
//! All times are in Unix milliseconds.

pub mod monotonic;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use objects::typed;

/// Clocks that differ by no more than this count as right, so their difference skips no delay.
pub const MAX_SKEW_MS: i64 = 30_000;

/// Returns whether `at_ms` is further ahead of `now_ms` than skew explains.
pub fn is_future(at_ms: i64, now_ms: i64) -> bool {
    at_ms.saturating_sub(now_ms) > MAX_SKEW_MS
}

/// Returns the end of a delay that began at `since_ms`, which is `now_ms` if that beginning is in the future.
pub fn delay_end_ms(since_ms: i64, delay_ms: i64, now_ms: i64) -> i64 {
    if is_future(since_ms, now_ms) { now_ms } else { since_ms.saturating_add(delay_ms) }
}

/// Sets the start of a deadline to `now` if it is in the future or precedes `earliest_ms`, such as the object's
/// creation. The second case undoes a restart by a leader whose own clock was behind. The caller stores the result.
pub fn restart_if_wrong(start: &mut Option<Time>, earliest_ms: i64, now: Timestamp) {
    let Some(start_ms) = typed::time_ms(start) else { return };
    let now_ms = now.as_millisecond();

    let is_too_early = earliest_ms <= now_ms && is_future(earliest_ms, start_ms);
    if is_too_early || is_future(start_ms, now_ms) {
        *start = Some(typed::time(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_skips_no_delay_and_a_wrong_clock_prolongs_none() {
        for (since_ms, end_ms) in [(-4_000, 6_000), (2_000, 12_000), (30_000, 40_000), (30_001, 0), (i64::MAX, 0)] {
            assert_eq!(delay_end_ms(since_ms, 10_000, 0), end_ms, "{since_ms}");
        }
    }
}
