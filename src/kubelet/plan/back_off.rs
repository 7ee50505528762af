//! When something that ended or failed may be tried again.

use jiff::{SignedDuration, Timestamp};

use super::Failure;
use crate::runtime::{Container, label};

/// Back-off between restarts: none, then this doubling up to the maximum, forgotten after a long run.
const BACK_OFF_SECONDS: i64 = 10;
const BACK_OFF_SECONDS_MAX: i64 = 300;
const BACK_OFF_RESET_SECONDS: i64 = 600;
/// The highest back-off step that a container records.
pub const BACK_OFF_STEP_MAX: u32 = 16;
/// Between attempts at something that failed on this node: doubles from one second.
const RETRY_SECONDS_MAX: i64 = 20;

pub fn after(at: Timestamp, seconds: i64) -> Timestamp {
    at.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}

/// When an ended container may start again, the back-off in seconds, and the step of the next one.
pub fn back_off(ended: &Container) -> (Timestamp, i64, u32) {
    let finished = ended.finished.unwrap_or(ended.created);
    let ran = ended.started.map_or(0, |started| finished.duration_since(started).as_secs());
    let step = ended.number(label::STEP);
    if ran >= BACK_OFF_RESET_SECONDS {
        return (finished, 0, 1);
    }
    let wait = match step {
        0 => 0,
        step => BACK_OFF_SECONDS
            .saturating_mul(1_i64.checked_shl(step - 1).unwrap_or(i64::MAX))
            .clamp(0, BACK_OFF_SECONDS_MAX),
    };
    (after(finished, wait), wait, (step + 1).min(BACK_OFF_STEP_MAX))
}

/// When something that failed may be tried again.
pub fn retry_at(failure: &Failure) -> Timestamp {
    let wait = 1_i64.checked_shl(failure.tries.saturating_sub(1)).unwrap_or(i64::MAX).clamp(1, RETRY_SECONDS_MAX);
    after(failure.at, wait)
}

/// When a failed pull may be tried again.
pub fn pull_at(at: Timestamp, tries: u32) -> Timestamp {
    let wait = BACK_OFF_SECONDS.saturating_mul(1_i64.checked_shl(tries.saturating_sub(1)).unwrap_or(i64::MAX));
    after(at, wait.clamp(BACK_OFF_SECONDS, BACK_OFF_SECONDS_MAX))
}
