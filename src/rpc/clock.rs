//! Compares the wall clocks of two machines by one request and its response.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::Instant;

/// Clocks that differ by more than this are reported.
const MAX_OFFSET_MS: u64 = 5_000;

/// The start of 2026 in Unix seconds. A clock that shows an earlier time is certainly wrong.
pub const EARLIEST_PLAUSIBLE_TIME: i64 = 1_767_225_600;

/// The text that explains the consequences of clock skew and how to fix it, for use in messages.
pub const ADVICE: &str = "Synchronize the clocks of all machines (`timedatectl set-ntp true`, and open UDP port 123 to \
                          the time servers), because certificates, tokens and timestamps depend on the time";

/// The milliseconds by which one clock is at least ahead of another. It is negative if the clock is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockOffset(pub i64);

impl ClockOffset {
    /// Returns the offset of the local clock, given its times of sending and receiving and the remote time in the
    /// response. A slow link or machine can only make the result smaller.
    pub fn of_local(sent_ms: i64, remote_ms: i64, received_ms: i64) -> Self {
        Self(remote_ms.min(received_ms).max(sent_ms).saturating_sub(remote_ms))
    }

    /// Returns true if the offset is large enough to be reported to the operator.
    pub fn is_excessive(self) -> bool {
        self.0.unsigned_abs() > MAX_OFFSET_MS
    }
}

/// Prints, for example, "about 3 min ahead of".
impl fmt::Display for ClockOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let milliseconds = self.0.unsigned_abs();
        let (unit_ms, unit) = match milliseconds / 1000 {
            0..100 => (1000, "s"),
            100..6000 => (60_000, "min"),
            6000..172_800 => (3_600_000, "h"),
            _ => (86_400_000, "d"),
        };
        let direction = if self.0 < 0 { "behind" } else { "ahead of" };
        write!(f, "about {} {unit} {direction}", milliseconds.saturating_add(unit_ms / 2) / unit_ms)
    }
}

/// A reading of some wall clock that advances with the monotonic clock, so that setting the local clock does not
/// affect it.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    unix_ms: i64,
    taken: Instant,
}

impl Reading {
    /// Records that a clock shows `unix_ms` now.
    pub fn new(unix_ms: i64) -> Self {
        Self { unix_ms, taken: Instant::now() }
    }

    /// Returns the time since the clock was read.
    pub fn age(&self) -> Duration {
        self.taken.elapsed()
    }

    /// Returns the Unix milliseconds that the clock shows now, unless it has been set.
    pub fn now_ms(&self) -> i64 {
        self.unix_ms.saturating_add(i64::try_from(self.age().as_millis()).unwrap_or(i64::MAX))
    }
}

/// Returns the local wall clock's time in Unix milliseconds.
pub fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

/// Returns true if the text of a connection error says that a certificate has expired or is not valid yet. tonic does
/// not keep the type of a TLS error.
pub fn is_validity_error(error: &str) -> bool {
    let words = ["not valid yet", "NotValidYet", "certificate expired", "certificate: Expired"];
    words.iter().any(|word| error.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_response_is_no_offset() {
        assert_eq!(ClockOffset::of_local(0, 29_000, 30_000), ClockOffset(0));
        assert_eq!(ClockOffset::of_local(600_000, 10, 600_020).to_string(), "about 10 min ahead of");
        assert_eq!(ClockOffset::of_local(0, 7_010, 20).to_string(), "about 7 s behind");
    }
}
