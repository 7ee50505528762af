//! Tells from the delay of a periodic timer whether the consensus thread gets enough CPU time.
//!
//! No election removes a starved leader: it takes its own delays for slow links, and raises the followers' timeouts.

use std::time::Duration;

/// Number of delays in a row that must agree, so that a pause or a burst of work decides nothing.
const SAMPLES: usize = 6;

/// The latest delays of a timer on the consensus thread.
#[derive(Default)]
pub struct TimerDelays([Duration; SAMPLES]);

impl TimerDelays {
    /// Records how long after its deadline the timer's task ran.
    pub fn record(&mut self, delay: Duration) {
        self.0.rotate_right(1);
        self.0[0] = delay;
    }

    /// Returns whether the thread is always too late to renew a leader's `lease` reliably.
    pub fn is_starved(&self, lease: Duration) -> bool {
        self.0.iter().all(|delay| *delay > lease / 2)
    }

    /// Returns whether the thread always does much better than a starved one.
    pub fn is_responsive(&self, lease: Duration) -> bool {
        self.0.iter().all(|delay| *delay < lease / 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_delays_are_starvation() {
        let lease = Duration::from_millis(200);
        for (delays_ms, is_starved, is_responsive) in [
            ([1; SAMPLES], false, true),
            ([1, 1, 1, 1, 1, 60_000], false, false),
            ([60; SAMPLES], false, false),
            ([150; SAMPLES], true, false),
        ] {
            let mut delays = TimerDelays::default();
            for delay_ms in delays_ms {
                delays.record(Duration::from_millis(delay_ms));
            }
            assert_eq!(delays.is_starved(lease), is_starved, "{delays_ms:?}");
            assert_eq!(delays.is_responsive(lease), is_responsive, "{delays_ms:?}");
        }
    }
}
