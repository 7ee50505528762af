//! The limits of a fault's effects, which are checked on the history.

use std::ops::Range;

use anyhow::{Result, ensure};

use crate::run::history::{History, Micros, Operation};
use crate::run::report::{format_micros, leader_changes};

/// The times of one injection of a fault.
#[derive(Default)]
pub struct Round {
    pub begun: Micros,
    /// When the healing began.
    pub healed: Micros,
    /// When all masters served again.
    pub recovered: Micros,
    /// The longest time without an acknowledged write.
    pub pause: Micros,
}

/// What must hold in every round of a step.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// Writes pause for at most this long, at the fault and at its end.
    PauseMs(u64),
    /// Another master becomes the leader during the fault, which also proves that the fault took effect.
    NewLeader,
}

impl Limit {
    /// Checks one round.
    ///
    /// # Errors
    /// Says how the limit was exceeded.
    pub fn check(self, record: &History, round: &Round) -> Result<()> {
        match self {
            Self::PauseMs(limit) => at_most("the write pause", round.pause, limit)?,
            Self::NewLeader => ensure!(new_leaders(record, round.begun..round.healed) > 0, "no other master took over"),
        }
        Ok(())
    }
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
        let round = Round { begun: 10_000, healed: 20_000, pause: 5_000, ..Round::default() };
        let cases = [
            (Limit::PauseMs(5), history(&[], &[]), true),
            (Limit::PauseMs(4), history(&[], &[]), false),
            (Limit::NewLeader, history(&[], &[15]), true),
            (Limit::NewLeader, history(&[], &[5, 25]), false),
        ];
        for (limit, record, holds) in cases {
            assert_eq!(limit.check(&record, &round).is_ok(), holds, "{limit:?}");
        }
    }
}
