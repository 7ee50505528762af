//! Decides for how long an expired node certificate is still accepted for its renewal.
//!
//! Time that a master has skipped, because its clock was set forward or it was stopped, does not count. Otherwise the
//! correction of a clock that was months behind would lock out every node. This exception is short, because a
//! master that was stopped while the others ran cannot tell a current certificate from one that was replaced long ago.
//!
//! **Invariant:** a certificate whose grace period had ended before the skipped time stays rejected.

use std::time::Duration;

use super::CertificateValidity;

/// A master that renews its own certificate this many seconds late has skipped time.
const MIN_SKIPPED_SECONDS: i64 = 24 * 3600;
/// Seconds after the skipped time for which it does not count, unless the grace period is shorter.
const MAX_EXCEPTION_SECONDS: i64 = 24 * 3600;

/// The latest period that a master has skipped, in Unix seconds. The default is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SkippedTime {
    start: i64,
    end: i64,
}

impl SkippedTime {
    /// Returns the skipped time after a master has replaced its own certificate `old` at the Unix time `now`.
    #[must_use]
    pub fn after_renewal(self, old: CertificateValidity, now: i64) -> Self {
        if now - old.renew_at() > MIN_SKIPPED_SECONDS {
            return Self { start: old.renew_at(), end: now };
        }
        // If the clock was set back, the time after `now` is going to pass after all.
        Self { start: self.start.min(now), end: self.end.min(now) }
    }
}

/// The time after its expiry within which a node certificate can be renewed.
#[derive(Clone, Copy, Debug)]
pub struct GracePeriod {
    /// The setting `certificate-grace-period`.
    pub length: Duration,
    /// The time that does not count.
    pub skipped: SkippedTime,
}

impl From<Duration> for GracePeriod {
    fn from(length: Duration) -> Self {
        Self { length, skipped: SkippedTime::default() }
    }
}

impl GracePeriod {
    /// Returns true if an expired certificate can be renewed at the Unix time `now`.
    pub fn covers(&self, certificate: CertificateValidity, now: i64) -> bool {
        let SkippedTime { start, end } = self.skipped;
        let length = i64::try_from(self.length.as_secs()).unwrap_or(i64::MAX);
        let is_recent = now.saturating_sub(end) < length.min(MAX_EXCEPTION_SECONDS);
        let applies = is_recent && certificate.not_before <= start;

        let skipped = if applies { end.min(now).saturating_sub(start).max(0) } else { 0 };
        let expired_for = now.saturating_sub(skipped).saturating_sub(certificate.not_after);
        expired_for < length
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 24 * 3600;

    fn issued_on(day: i64) -> CertificateValidity {
        CertificateValidity { not_before: day * DAY - 3600, not_after: (day + 90) * DAY }
    }

    #[test]
    fn skipped_time_does_not_count_towards_the_grace_period() {
        let punctual = SkippedTime::default().after_renewal(issued_on(100), 160 * DAY);
        let forward = SkippedTime::default().after_renewal(issued_on(100), 1000 * DAY);
        let back = forward.after_renewal(issued_on(1000), 101 * DAY);

        for (what, skipped, issued, today, expected) in [
            ("within the period", punctual, 100, 219, true),
            ("after the period", punctual, 100, 221, false),
            ("in use before the jump", forward, 41, 1000, true),
            ("too old before the jump", forward, 39, 1000, false),
            ("the exception has ended", forward, 100, 1001, false),
            ("the period resumes", forward, 100, 1061, false),
            ("issued after the jump", forward, 1000, 1121, false),
            ("the jump was undone", back, 100, 221, false),
        ] {
            let grace = GracePeriod { length: Duration::from_secs(30 * 24 * 3600), skipped };
            assert_eq!(grace.covers(issued_on(issued), today * DAY), expected, "{what}");
        }

        let no_grace = GracePeriod { length: Duration::ZERO, skipped: forward };
        assert!(!no_grace.covers(issued_on(100), 1000 * DAY));
    }
}
