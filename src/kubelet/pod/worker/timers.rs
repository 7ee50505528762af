//! Keeps a pod's back-offs, grace periods and deadline at their lengths when the wall clock steps.
//!
//! They count from wall-clock times, because those come from the runtime and survive a restart. A worker sleeps on the
//! monotonic clock, and moves these times along with any step before it plans.

use std::collections::BTreeMap;

use base::clock_step::Detector;
use jiff::{SignedDuration, Timestamp};
use tokio::time::Instant;

use crate::plan::PodGoal;
use crate::runtime::RuntimeContainer;

/// The wall clock at one sync.
#[derive(Clone, Copy)]
pub struct Reading {
    now: Timestamp,
    /// The step since the previous sync.
    step: SignedDuration,
}

impl Reading {
    /// Corrects a past time that was recorded before or after the step. In doubt, it returns the later time.
    pub fn correct(self, at: Timestamp) -> Timestamp {
        if self.step.is_positive() || at > self.now { self.shift(at) } else { at }
    }

    /// Corrects a past time that was recorded before the step.
    fn shift(self, at: Timestamp) -> Timestamp {
        at.checked_add(self.step).map_or(self.now, |shifted| shifted.min(self.now))
    }
}

/// A time that the worker cannot change, and its corrected value.
#[derive(Default)]
struct Corrected(Option<(Timestamp, Timestamp)>);

impl Corrected {
    fn get(&mut self, recorded: Timestamp, clock: Reading) -> Timestamp {
        self.0.take_if(|(known, _)| *known != recorded);
        self.0.get_or_insert_with(|| (recorded, clock.correct(recorded))).1
    }
}

/// The clock of one pod worker.
#[derive(Default)]
pub struct Timers {
    detector: Detector,
    /// Both clocks at the last sync.
    last: Option<(Timestamp, Instant)>,
    start: Corrected,
    stop: Corrected,
    /// Exit times of containers by ID, limited to the time at which each exit was observed.
    exit_times: BTreeMap<String, Timestamp>,
}

impl Timers {
    /// Takes note of the wall clock. It is called once for each sync.
    pub fn read(&mut self, now: Timestamp) -> Reading {
        self.last = Some((now, Instant::now()));
        let step_ms = self.detector.check(now.as_millisecond()).unwrap_or(0);
        let clock = Reading { now, step: SignedDuration::from_millis(step_ms) };
        for (_, corrected) in self.start.0.iter_mut().chain(self.stop.0.iter_mut()) {
            *corrected = clock.shift(*corrected);
        }
        clock
    }

    /// Returns the current time without any step since the last [`Self::read`].
    pub fn steady_now(&self) -> Timestamp {
        let steady = self.last.and_then(|(then, read_at)| then.checked_add(read_at.elapsed()).ok());
        steady.unwrap_or_else(Timestamp::now)
    }

    /// Returns the time from which `activeDeadlineSeconds` counts, given the pod's `status.startTime`.
    pub fn start_time(&mut self, recorded: Option<Timestamp>, clock: Reading) -> Timestamp {
        recorded.map_or(clock.now, |recorded| self.start.get(recorded, clock))
    }

    /// Corrects the containers' exit times if the clock was set back.
    pub fn correct_exit_times(&mut self, containers: &mut [RuntimeContainer], clock: Reading) {
        self.exit_times.retain(|id, _| containers.iter().any(|container| container.id == *id));
        for container in containers {
            let Some(finished) = &mut container.finished else { continue };
            let end = self.exit_times.entry(container.id.clone()).or_insert(*finished);
            *end = clock.correct(*end).min(*end);
            *finished = *end;
        }
    }

    /// Returns the goal with the corrected start of its grace period.
    pub fn goal(&mut self, mut goal: PodGoal, clock: Reading) -> PodGoal {
        if let PodGoal::Stop { since, .. } = &mut goal {
            *since = self.stop.get(*since, clock);
        }
        goal
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_changes_no_age() {
        let at = |second| Timestamp::from_second(second).expect("a time");
        let stop = |second| PodGoal::Stop { grace_seconds: 30, since: at(second) };
        for step in [0, 3_600, -3_600] {
            let mut timers = Timers::default();
            let clock = timers.read(at(50_000));
            assert_eq!(timers.start_time(Some(at(10_000)), clock), at(10_000));
            assert_eq!(timers.goal(stop(50_000), clock), stop(50_000));

            tokio::time::advance(Duration::from_secs(10)).await;
            let clock = timers.read(at(50_010 + step));
            assert_eq!(timers.start_time(Some(at(10_000)), clock), at(10_000 + step));
            assert_eq!(timers.goal(stop(50_000), clock), stop(50_000 + step));
            assert_eq!(clock.correct(at(50_001)), at(50_001 + step), "recorded before the step");
            assert_eq!(clock.correct(at(50_010 + step)), at(50_010 + step), "recorded after the step");
        }
    }
}
