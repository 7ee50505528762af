//! Computes back-off delays for container restarts, image pulls and failed pod actions.

use jiff::{SignedDuration, Timestamp};

use super::PodSyncFailure;
use crate::runtime::{RuntimeContainer, label};

/// Initial back-off for restarts and pulls, in seconds. The first restart is immediate; later delays double up to the
/// maximum, and reset after a long run.
const BACK_OFF_SECONDS: i64 = 10;
const MAX_BACK_OFF_SECONDS: i64 = 300;
const BACK_OFF_RESET_SECONDS: i64 = 600;
/// The highest back-off step that a container records.
pub const MAX_BACK_OFF_STEP: u32 = 16;
/// Maximum delay before retrying a failed pod action, in seconds. The delay doubles from one second.
const MAX_RETRY_SECONDS: i64 = 20;

/// Adds seconds to a timestamp, returning the maximum timestamp on overflow.
pub fn add_seconds(at: Timestamp, seconds: i64) -> Timestamp {
    at.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX)
}

/// Returns the time at which an exited container may restart, the back-off in seconds, and the back-off step of its
/// successor.
pub fn back_off(ended: &RuntimeContainer) -> (Timestamp, i64, u32) {
    let finished = ended.finished.unwrap_or(ended.created);
    let ran = ended.started.map_or(0, |started| finished.duration_since(started).as_secs());
    let step = ended.numeric_label(label::BACK_OFF_STEP);
    if ran >= BACK_OFF_RESET_SECONDS {
        return (finished, 0, 1);
    }
    let wait = match step {
        0 => 0,
        step => BACK_OFF_SECONDS
            .saturating_mul(1_i64.checked_shl(step - 1).unwrap_or(i64::MAX))
            .clamp(0, MAX_BACK_OFF_SECONDS),
    };
    (add_seconds(finished, wait), wait, (step + 1).min(MAX_BACK_OFF_STEP))
}

/// Returns the time at which a failed pod action may be retried.
pub fn retry_at(failure: &PodSyncFailure) -> Timestamp {
    let wait = 1_i64.checked_shl(failure.attempts.saturating_sub(1)).unwrap_or(i64::MAX).clamp(1, MAX_RETRY_SECONDS);
    add_seconds(failure.at, wait)
}

/// Returns the time at which a failed image pull may be retried.
pub fn pull_retry_at(at: Timestamp, tries: u32) -> Timestamp {
    let wait = BACK_OFF_SECONDS.saturating_mul(1_i64.checked_shl(tries.saturating_sub(1)).unwrap_or(i64::MAX));
    add_seconds(at, wait.clamp(BACK_OFF_SECONDS, MAX_BACK_OFF_SECONDS))
}
