//! Decides when a probe runs: once per period, and a readiness probe also in between while a new container has not
//! passed it yet. Kubernetes likewise runs readiness probes out of turn while a container is not Ready.
//!
//! **Invariant:** no run precedes the initial delay, and extra runs never bring a periodic run forward.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum pause before an extra run of a network probe.
pub const MIN_NETWORK_PAUSE: Duration = Duration::from_millis(50);
/// Minimum pause before an extra run of an exec probe, which costs the container runtime a process.
pub const MIN_EXEC_PAUSE: Duration = Duration::from_secs(1);
/// A pause is at least the time since the initial delay divided by this, so extra runs end after this many periods.
const AGE_PER_PAUSE: u32 = 4;
/// A pause is at least this multiple of the last run's duration, which spares a busy node or application.
const PAUSE_PER_DURATION: u32 = 4;

/// Why a probe runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// Its period has passed.
    Periodic,
    /// The container may have finished starting. Only a success counts.
    Extra,
}

/// The times at which one probe of one container runs.
pub struct Schedule {
    period: Duration,
    first_run: Instant,
    /// Time between the end of the initial delay and `first_run`. It is long after a restart of the kubelet.
    initial_age: Duration,
    last_run: Instant,
    next_periodic: Instant,
    next_extra: Option<Instant>,
    /// `None` if there are no more extra runs.
    min_pause: Option<Duration>,
}

impl Schedule {
    /// Creates the schedule for a container that started `since_start` ago. Without `min_pause`, it has no extra runs.
    pub fn new(initial_delay: Duration, period: Duration, since_start: Duration, min_pause: Option<Duration>) -> Self {
        let first_run = Instant::now() + initial_delay.saturating_sub(since_start);
        let initial_age = since_start.saturating_sub(initial_delay);
        Self {
            period,
            first_run,
            initial_age,
            last_run: first_run,
            next_periodic: first_run,
            next_extra: None,
            min_pause,
        }
    }

    /// Waits until the next run is due.
    pub async fn wait(&mut self) -> Trigger {
        let extra = self.next_extra.take();
        tokio::time::sleep_until(extra.unwrap_or(self.next_periodic)).await;
        self.last_run = Instant::now();
        if extra.is_some() {
            return Trigger::Extra;
        }

        self.next_periodic = self.last_run + self.period;
        Trigger::Periodic
    }

    /// Records whether the run that has just ended succeeded, failed or, with `None`, had no result.
    pub fn record(&mut self, result: Option<bool>) {
        match (result, self.min_pause) {
            (Some(true), _) => {
                self.min_pause = None;
                // The successes that `successThreshold` requires stay a period apart.
                self.next_periodic = self.last_run + self.period;
            }
            (Some(false), Some(min_pause)) => {
                let age = self.initial_age + self.first_run.elapsed();
                let duration = self.last_run.elapsed();
                let pause = min_pause.max(age / AGE_PER_PAUSE).max(duration * PAUSE_PER_DURATION);
                let extra = Instant::now() + pause;
                self.next_extra = (extra + duration < self.next_periodic).then_some(extra);
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of a minute's periodic and extra runs in milliseconds. The delay is 2 s, the period 10 s.
    async fn runs(since_start: Duration, duration: Duration, passes: fn(u128) -> bool) -> (Vec<u128>, Vec<u128>) {
        let started = Instant::now();
        let period = Duration::from_secs(10);
        let mut schedule = Schedule::new(Duration::from_secs(2), period, since_start, Some(MIN_NETWORK_PAUSE));
        let mut periodic = Vec::new();
        let mut extra = Vec::new();
        loop {
            let trigger = schedule.wait().await;
            let at_ms = started.elapsed().as_millis();
            match trigger {
                _ if at_ms >= 60_000 => return (periodic, extra),
                Trigger::Periodic => periodic.push(at_ms),
                Trigger::Extra => extra.push(at_ms),
            }
            tokio::time::advance(duration).await;
            schedule.record(Some(passes(at_ms)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn extra_runs_end_with_the_first_success() {
        let (periodic, extra) = runs(Duration::ZERO, Duration::ZERO, |at_ms| (2080..3000).contains(&at_ms)).await;
        assert_eq!(extra, [2050, 2100]);
        assert_eq!(periodic, [2000, 12_100, 22_100, 32_100, 42_100, 52_100]);
    }

    #[tokio::test(start_paused = true)]
    async fn extra_runs_are_limited_and_do_not_move_the_periodic_runs() {
        let (periodic, extra) = runs(Duration::ZERO, Duration::ZERO, |_| false).await;
        assert_eq!(periodic, [2000, 12_000, 22_000, 32_000, 42_000, 52_000]);
        assert!(extra.len() < 30, "{extra:?}");
        assert!(extra.iter().all(|at_ms| (2000..42_000).contains(at_ms)), "{extra:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn old_containers_and_slow_probes_get_no_extra_runs() {
        for (age, duration) in [(3600, 0), (0, 2)] {
            let (_, extra) = runs(Duration::from_secs(age), Duration::from_secs(duration), |_| false).await;
            assert!(extra.is_empty(), "{extra:?}");
        }
    }
}
