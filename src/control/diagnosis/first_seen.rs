//! Remembers when problems were first seen, because not every detector knows when its problem began.
//!
//! **Invariant:** it holds only the problems of the last two rounds.

use std::collections::BTreeMap;

use problem::{Code, Problem, Subject};

use super::Entry;

/// After this many seconds without a round, a problem may have ended and begun again.
const MAX_GAP_S: i64 = 120;

/// The times at which the current problems were first seen. All times are in Unix seconds.
#[derive(Default)]
pub struct FirstSeen {
    now: i64,
    previous: BTreeMap<(Code, Subject), i64>,
    current: BTreeMap<(Code, Subject), i64>,
}

impl FirstSeen {
    /// Begins a round at `now` that knows the times in `entries`.
    pub fn from_entries(entries: &[Entry], now: i64) -> Self {
        let causes = entries.iter().filter_map(|entry| entry.cause.as_ref());
        let problems = causes.flat_map(|cause| cause.upstream.iter().chain([&cause.problem]));
        let previous = problems.filter_map(|one| Some(((one.code, one.subject.clone()), one.since?))).collect();
        Self { now, previous, current: BTreeMap::new() }
    }

    /// Begins a round at `now`, and forgets the problems that the last round has not seen.
    pub fn begin_round(&mut self, now: i64) {
        self.previous = std::mem::take(&mut self.current);
        if (now - self.now).abs() > MAX_GAP_S {
            self.previous.clear();
        }
        self.now = now;
    }

    /// Sets `since` where `problems` and their consequences lack it.
    pub fn stamp(&mut self, problems: &mut [Problem]) {
        for problem in problems {
            if problem.since.is_none() {
                self.observe(problem);
            }
            self.stamp(&mut problem.consequences);
        }
    }

    /// Sets `since` in all causes, also in those that have one: a crash loop records only the time of its last run.
    pub fn stamp_entries(&mut self, entries: &mut [Entry]) {
        for cause in entries.iter_mut().filter_map(|entry| entry.cause.as_mut()) {
            for problem in cause.upstream.iter_mut().chain([&mut cause.problem]) {
                self.observe(problem);
            }
        }
    }

    /// Gives `problem` the earliest time at which it is known to have existed.
    fn observe(&mut self, problem: &mut Problem) {
        let key = (problem.code, problem.subject.clone());
        let since = [self.previous.get(&key).copied(), problem.since].into_iter().flatten().fold(self.now, i64::min);
        problem.since = Some(since);
        self.current.insert(key, since);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_keeps_its_time_while_it_is_seen() {
        let mut first_seen = FirstSeen::default();
        for (now, code, since, expected) in [
            (10, Code::DiskFull, None, 10),
            (40, Code::DiskFull, None, 10),
            (50, Code::ClockSkew, Some(3), 3),
            (60, Code::DiskFull, None, 60),
            (900, Code::DiskFull, None, 900),
        ] {
            let mut problems = [Problem { since, ..Problem::new(code, "", "") }];
            first_seen.begin_round(now);
            first_seen.stamp(&mut problems);
            assert_eq!(problems[0].since, Some(expected), "at {now}");
        }
    }
}
