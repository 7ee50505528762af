//! Checks Raft's election safety from the masters' own metrics.

use std::collections::BTreeMap;

use super::Findings;
use crate::run::history::History;

/// Checks that at most one master leads in each term. Terms start again after a restore.
pub fn check_one_leader_per_term(record: &History) -> Findings {
    let mut result = Findings::default();
    let mut leaders: BTreeMap<(usize, u64), &str> = BTreeMap::new();
    for sample in record.leadership.iter().filter(|sample| sample.reachable && sample.leads) {
        let epoch = record.restores.iter().filter(|restore| restore.restored <= sample.at).count();
        let first = leaders.entry((epoch, sample.term)).or_insert(&sample.master);
        if *first != sample.master {
            result.violations.push(format!("{first} and {} both led in term {}", sample.master, sample.term));
        }
    }
    result.checked = leaders.len();
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::{LeadershipStatus, RecordedSnapshotRestore};

    #[test]
    fn two_leaders_of_a_term_are_found() {
        let check = |samples: &[(u64, &str, bool, u64)],
                     restores: Vec<RecordedSnapshotRestore>,
                     (checked, broken): (usize, usize)| {
            let sample = |&(at, master, leads, term): &(u64, &str, bool, u64)| LeadershipStatus {
                at,
                master: master.into(),
                reachable: true,
                leads,
                term,
            };
            let record = History { leadership: samples.iter().map(sample).collect(), restores, ..History::default() };
            let result = check_one_leader_per_term(&record);
            assert_eq!((result.checked, result.violations.len()), (checked, broken), "{:?}", result.violations);
        };
        check(&[], vec![], (0, 0));
        check(&[(1, "a", true, 1), (2, "b", false, 1), (3, "b", true, 2), (4, "a", true, 3)], vec![], (3, 0));
        check(&[(1, "a", true, 1), (2, "a", false, 1), (3, "b", true, 1)], vec![], (1, 1));
        let restored = RecordedSnapshotRestore { saved: 1, lost: 2, restored: 3 };
        check(&[(1, "a", true, 1), (3, "b", true, 1)], vec![restored], (2, 0));
    }
}
