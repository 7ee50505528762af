//! Remembers when this master first listed the problems whose detectors do not know when they began.
//!
//! **Invariant:** it holds only the problems of the last status, whose size is limited.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use problem::Subject;
use rpc::pb;

/// After this many seconds without a status, a problem may have ended and begun again. The leader's gaps are shorter.
const MAX_GAP_S: i64 = 120;

/// The times at which the current problems were first seen.
#[derive(Default)]
pub struct FirstSeen(Mutex<Memory>);

#[derive(Default)]
struct Memory {
    updated: i64,
    /// Unix seconds by code and subject.
    times: BTreeMap<(String, Subject), i64>,
}

impl FirstSeen {
    /// Sets `since` where `entries` and their consequences lack it, and forgets all other problems. `now` is in Unix
    /// seconds.
    pub fn stamp(&self, entries: &mut [pb::Problem], now: i64) {
        let mut memory = self.0.lock();
        let mut previous = std::mem::take(&mut memory.times);
        if (now - memory.updated).abs() > MAX_GAP_S {
            previous.clear();
        }
        memory.updated = now;

        let mut stamp = |problem: &mut pb::Problem| {
            let subject = Subject::object(&problem.subject_kind, &problem.subject_namespace, &problem.subject_name);
            let key = (problem.code.clone(), subject);
            let since = *problem.since.get_or_insert(previous.get(&key).copied().unwrap_or(now));
            memory.times.insert(key, since);
        };
        for entry in entries {
            stamp(entry);
            entry.consequences.iter_mut().for_each(&mut stamp);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_keeps_its_time_while_it_is_seen() {
        let first_seen = FirstSeen::default();
        for (now, code, known, expected) in [
            (10, "DiskFull", None, 10),
            (40, "DiskFull", None, 10),
            (50, "ClockSkew", Some(3), 3),
            (60, "DiskFull", None, 60),
            (900, "DiskFull", None, 900),
        ] {
            let mut entries = [pb::Problem { code: code.into(), since: known, ..Default::default() }];
            first_seen.stamp(&mut entries, now);
            assert_eq!(entries[0].since, Some(expected), "at {now}");
        }
    }
}
