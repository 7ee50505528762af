//! Delays between retries.
//!
//! Delays that are part of the Kubernetes API, such as CrashLoopBackOff, are not computed here.

use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};

/// An endless sequence of delays whose limit doubles each time.
///
/// Each delay is random, between half of its limit and the limit, so that machines that failed together do not retry
/// together.
#[derive(Debug)]
pub struct Backoff {
    builder: ExponentialBuilder,
    delays: ExponentialBackoff,
    max: Duration,
}

impl Backoff {
    /// Creates a sequence whose limit grows from `initial` to `max`.
    pub fn new(initial: Duration, max: Duration) -> Self {
        // The jitter of `backon` adds up to the delay itself.
        let builder = ExponentialBuilder::new()
            .with_min_delay(initial / 2)
            .with_max_delay(max / 2)
            .with_jitter()
            .without_max_times();
        Self { builder, delays: builder.build(), max }
    }

    /// Makes the sequence a function of `seed`. Code that runs in the simulation needs this.
    #[must_use]
    pub fn with_seed(mut self, seed: u64) -> Self {
        self.builder = self.builder.with_jitter_seed(seed);
        self.reset();
        self
    }

    /// Returns the next delay.
    pub fn next_delay(&mut self) -> Duration {
        self.delays.next().map_or(self.max, |delay| delay.min(self.max))
    }

    /// Sleeps for the next delay.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Returns to the initial limit. Call it after a success.
    pub fn reset(&mut self) {
        self.delays = self.builder.build();
    }
}

/// Returns the delay after `failures` failures in a row: `initial` after the first, doubling up to `max`.
///
/// It has no jitter and no state. It is for a queue within one process that counts the failures of each of its keys.
pub fn delay_after(failures: u32, initial: Duration, max: Duration) -> Duration {
    let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
    initial.saturating_mul(factor).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_of_a_key_doubles_up_to_the_limit() {
        let seconds = |failures| delay_after(failures, Duration::from_secs(1), Duration::from_secs(5)).as_secs();
        assert_eq!([1, 2, 3, 4, u32::MAX].map(seconds), [1, 2, 4, 5, 5]);
    }

    fn backoff() -> Backoff {
        Backoff::new(Duration::from_secs(2), Duration::from_secs(10))
    }

    #[test]
    fn the_limit_doubles_until_the_maximum_or_a_reset() {
        let mut backoff = backoff();
        for limit in [2, 4, 8].into_iter().chain([10; 200]).map(Duration::from_secs) {
            let delay = backoff.next_delay();
            assert!((limit / 2..=limit).contains(&delay), "{delay:?} for a limit of {limit:?}");
        }

        backoff.reset();
        assert!(backoff.next_delay() <= Duration::from_secs(2));
    }

    #[test]
    fn only_equal_seeds_give_equal_delays() {
        let delays = |mut backoff: Backoff| [(); 8].map(|()| backoff.next_delay());
        assert_eq!(delays(backoff().with_seed(1)), delays(backoff().with_seed(1)));
        assert_ne!(delays(backoff().with_seed(1)), delays(backoff().with_seed(2)));
        assert_ne!(delays(backoff()), delays(backoff()));
    }
}
