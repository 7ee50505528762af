//! The limits of a fault's effects, which are checked on the history.

use std::ops::Range;

use anyhow::{Context, Result, ensure};

use crate::run::history::{History, Micros, Operation};
use crate::run::report::{format_micros, leader_changes, quantile};

/// The longest period before and after a follower's return in which the writes are compared.
const CATCH_UP_WINDOW_US: Micros = 20_000_000;
const CATCH_UP_MIN_RATE_RATIO: f64 = 0.8;
const CATCH_UP_MAX_P99_FACTOR: u64 = 3;
/// A p99 latency up to this value passes even if it exceeds the factor.
const CATCH_UP_ACCEPTABLE_P99_MS: u64 = 50;
const CATCH_UP_MAX_PAUSE_MS: u64 = 500;

/// The times of one injection of a fault.
pub struct Round {
    pub begun: Micros,
    /// When the healing began.
    pub healed: Micros,
    /// When all masters served again.
    pub recovered: Micros,
    /// When the observation ended.
    pub ended: Micros,
    /// The longest time without an acknowledged write.
    pub pause: Micros,
    /// The time from the new leader's first write until a new Deployment had a pod, if a limit needs it.
    pub controller_delay: Option<Micros>,
}

/// What must hold in the rounds of a step.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// Writes pause for at most this long, at the fault and at its end.
    PauseMs(u64),
    /// Another master becomes the leader during the fault, which also proves that the fault took effect.
    NewLeader,
    /// The median of the rounds' write pauses is at most this long.
    MedianPauseMs(u64),
    /// Each request that is sent during the fault succeeds, or fails so that it can be retried, within this time.
    LatencyMs(u64),
    /// The leader changes at most once during the fault, and once after it.
    StableLeader,
    /// Controllers act within this time of the new leader's first write.
    ControllerDelayMs(u64),
    /// Writes keep their rate and latency while the victim catches up.
    CatchUp,
}

impl Limit {
    /// Checks the completed rounds of a step.
    ///
    /// # Errors
    /// Says how the limit was first exceeded.
    pub fn check(self, record: &History, rounds: &[Round]) -> Result<()> {
        let mut each = rounds.iter();
        match self {
            Self::PauseMs(limit) => each.try_for_each(|round| at_most("the write pause", round.pause, limit)),
            Self::MedianPauseMs(limit) => at_most("the median write pause", quantile(&pauses(rounds), 0.5), limit),
            Self::LatencyMs(limit) => each.try_for_each(|round| check_latency(record, round, limit)),
            Self::NewLeader => each.try_for_each(|round| check_new_leader(record, round)),
            Self::StableLeader => each.try_for_each(|round| check_stable_leader(record, round)),
            Self::ControllerDelayMs(limit) => each.try_for_each(|round| check_controllers(round, limit)),
            Self::CatchUp => each.try_for_each(|round| check_catch_up(record, round)),
        }
    }
}

/// Returns the write pause of each round, sorted.
pub fn pauses(rounds: &[Round]) -> Vec<Micros> {
    let mut pauses = Vec::from_iter(rounds.iter().map(|round| round.pause));
    pauses.sort_unstable();
    pauses
}

fn check_latency(record: &History, round: &Round, limit_ms: u64) -> Result<()> {
    let during = record.operations.iter().filter(|one| (round.begun..round.healed).contains(&one.begun));
    let longest = during.map(|one| one.ended.unwrap_or(round.ended) - one.begun).max();
    at_most("the longest latency", longest.context("no request was sent")?, limit_ms)
}

fn check_new_leader(record: &History, round: &Round) -> Result<()> {
    ensure!(new_leaders(record, round.begun..round.healed) > 0, "no other master took over");
    Ok(())
}

fn check_stable_leader(record: &History, round: &Round) -> Result<()> {
    let during = new_leaders(record, round.begun..round.healed);
    let after = new_leaders(record, round.healed..round.ended);
    ensure!(during <= 1 && after <= 1, "the leader changed {during} times during the fault, and {after} after it");
    Ok(())
}

fn check_controllers(round: &Round, limit_ms: u64) -> Result<()> {
    let delay = round.controller_delay.context("the controllers were not measured")?;
    at_most("the delay of the controllers", delay, limit_ms)
}

fn check_catch_up(record: &History, round: &Round) -> Result<()> {
    let before = round.healed.saturating_sub(CATCH_UP_WINDOW_US)..round.healed;
    let after = round.healed..round.ended.min(round.healed + CATCH_UP_WINDOW_US);
    let (usual_rate, usual_p99) = rate_and_p99(record, before);
    let (rate, p99) = rate_and_p99(record, after.clone());

    ensure!(rate >= CATCH_UP_MIN_RATE_RATIO * usual_rate, "the writes fell from {usual_rate:.0}/s to {rate:.0}/s");
    at_most("the p99 latency", p99, CATCH_UP_ACCEPTABLE_P99_MS.max(CATCH_UP_MAX_P99_FACTOR * usual_p99 / 1000))?;
    at_most("the write pause", longest_pause(record, after), CATCH_UP_MAX_PAUSE_MS)
}

/// Returns the acknowledged writes per second, and their p99 latency.
fn rate_and_p99(record: &History, period: Range<Micros>) -> (f64, Micros) {
    let seconds = (period.end - period.start) as f64 / 1e6;
    let mut latencies = Vec::from_iter(acknowledged(record, period).map(|one| one.end() - one.begun));
    latencies.sort_unstable();
    (latencies.len() as f64 / seconds, quantile(&latencies, 0.99))
}

fn at_most(what: &str, time: Micros, limit_ms: u64) -> Result<()> {
    ensure!(time <= limit_ms * 1000, "{what} was {}, and the limit is {limit_ms} ms", format_micros(time));
    Ok(())
}

fn new_leaders(record: &History, period: Range<Micros>) -> usize {
    leader_changes(&record.leadership).into_iter().filter(|at| period.contains(at)).count()
}

fn acknowledged(record: &History, period: Range<Micros>) -> impl Iterator<Item = &Operation> {
    record.operations.iter().filter(move |one| period.contains(&one.end()) && one.is_acknowledged_write())
}

/// Returns the longest part of the period in which no write was acknowledged.
pub fn longest_pause(record: &History, period: Range<Micros>) -> Micros {
    let mut times = vec![period.start, period.end];
    times.extend(acknowledged(record, period).map(Operation::end));
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::{ClientRequest, LeadershipStatus, Outcome};

    /// Returns a history with acknowledged writes that take 2 ms, and changes of leader, at these milliseconds.
    fn history(writes_ms: &[u64], elections_ms: &[u64]) -> History {
        let mut record = History::default();
        for &ms in writes_ms {
            record.operations.push(Operation {
                workload: "writers",
                client: String::new(),
                on: String::new(),
                object: String::new(),
                call: ClientRequest::Delete,
                begun: (ms - 2) * 1000,
                ended: Some(ms * 1000),
                outcome: Outcome::Done(ms),
            });
        }
        for &ms in [0_u64].iter().chain(elections_ms) {
            let master = ms.to_string();
            record.leadership.push(LeadershipStatus { at: ms * 1000, master, reachable: true, leads: true, term: ms });
        }
        record
    }

    #[test]
    fn a_pause_counts_from_the_fault_and_also_if_it_never_ends() {
        assert_eq!(longest_pause(&history(&[2, 16, 17], &[]), 10_000..20_000), 6_000);
        assert_eq!(longest_pause(&history(&[11, 30], &[]), 10_000..20_000), 9_000);
        assert_eq!(longest_pause(&history(&[], &[]), 10_000..20_000), 10_000);
    }

    #[test]
    fn an_exceeded_limit_is_found() {
        let rounds = [1_000, 5_000, 2_000].map(|pause: Micros| Round {
            begun: 10_000,
            healed: 20_000,
            recovered: 30_000,
            ended: 40_000,
            pause,
            controller_delay: Some(3_000),
        });
        let cases = [
            (Limit::PauseMs(5), history(&[], &[]), true),
            (Limit::PauseMs(4), history(&[], &[]), false),
            (Limit::NewLeader, history(&[], &[15]), true),
            (Limit::NewLeader, history(&[], &[5, 25]), false),
            (Limit::MedianPauseMs(2), history(&[], &[]), true),
            (Limit::MedianPauseMs(1), history(&[], &[]), false),
            (Limit::LatencyMs(2), history(&[15], &[]), true),
            (Limit::LatencyMs(1), history(&[15], &[]), false),
            (Limit::StableLeader, history(&[], &[15, 25]), true),
            (Limit::StableLeader, history(&[], &[15, 16]), false),
            (Limit::StableLeader, history(&[], &[25, 35]), false),
            (Limit::ControllerDelayMs(3), history(&[], &[]), true),
            (Limit::ControllerDelayMs(2), history(&[], &[]), false),
            (Limit::CatchUp, history(&[5, 15, 25, 35], &[]), true),
            (Limit::CatchUp, history(&[5, 15, 25], &[]), false),
        ];
        for (limit, record, holds) in cases {
            assert_eq!(limit.check(&record, &rounds).is_ok(), holds, "{limit:?}");
        }
    }
}
