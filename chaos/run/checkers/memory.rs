//! Checks masters with a memory limit: they reject writes before the kernel kills them, and deletes always work.

use super::Findings;
use crate::run::history::{ClientRequest, History, Operation};
use crate::run::workloads::{CHURN, HOARD, LARGE_BYTES};

/// The largest default of `history-bytes`. A writer that replaces less has not put pressure on the history.
const HISTORY_BYTES: usize = 128 << 20;

/// Checks the kernel's count of killed processes on each master.
pub fn check_no_oom_kills(record: &History) -> Findings {
    let mut result = Findings { checked: record.oom_kills.len(), ..Findings::default() };
    for (master, kills) in record.oom_kills.iter().filter(|(_, kills)| **kills > 0) {
        result.violations.push(format!("the kernel killed {kills} processes of {master}"));
    }

    let churned = record.operations.iter().filter(|one| one.workload == CHURN && one.is_acknowledged_write()).count();
    if record.intended.workloads.contains(&CHURN) && churned * LARGE_BYTES <= HISTORY_BYTES {
        result.inconclusive.push(format!("{churned} large writes do not fill the history"));
    }
    result
}

/// Checks that no delete gets 507, and that deletes make a full store accept creates again. Counts the rejections.
pub fn check_full_store(record: &History) -> Findings {
    let mut result = Findings::default();
    for one in record.operations.iter().filter(|one| one.outcome.is_insufficient_storage()) {
        if one.call == ClientRequest::Delete {
            result.violations.push(format!("{} rejected the deletion of {} with 507", one.on, one.object));
        } else if one.workload == HOARD {
            result.checked += 1;
        }
    }

    let is_delete = |one: &Operation| one.call == ClientRequest::Delete;
    // Each search continues where the previous one has ended.
    let mut hoard = record.operations.iter().filter(|one| one.workload == HOARD);
    let was_full = hoard.any(|one| one.outcome.is_insufficient_storage());
    let has_deleted = hoard.any(|one| one.is_acknowledged_write() && is_delete(one));
    let has_created = hoard.any(|one| one.is_acknowledged_write() && !is_delete(one));
    if was_full && !(has_deleted && has_created) {
        result.inconclusive.push("the full store did not accept a delete and then a create".to_owned());
    }
    result
}

#[cfg(test)]
mod tests {
    use super::super::testing::{failed, operation};
    use super::*;
    use crate::run::history::{Outcome, RunConfig};

    fn counts(result: &Findings) -> [usize; 3] {
        [result.checked, result.violations.len(), result.inconclusive.len()]
    }

    #[test]
    fn a_killed_master_and_too_little_pressure_are_found() {
        let write = operation(CHURN, "c", "o", (0, 1), ClientRequest::Write("1".into()), Outcome::Done(1));
        for (kills, writes, expected) in [(0, 200, [1, 0, 0]), (2, 200, [1, 1, 0]), (0, 100, [1, 0, 1])] {
            let record = History {
                intended: RunConfig { workloads: vec![CHURN], ..RunConfig::default() },
                operations: vec![write.clone(); writes],
                oom_kills: [("master-1".to_owned(), kills)].into(),
                ..History::default()
            };
            assert_eq!(counts(&check_no_oom_kills(&record)), expected, "{kills} kills, {writes} writes");
        }
    }

    #[test]
    fn a_full_store_must_accept_deletes_and_then_creates() {
        let create = |outcome| operation(HOARD, "c", "o", (0, 1), ClientRequest::Create("o".into()), outcome);
        let delete = |outcome| operation(HOARD, "c", "o", (0, 1), ClientRequest::Delete, outcome);
        let full = || Outcome::Failed("507 InsufficientStorage".into());
        let done = || Outcome::Done(1);
        for (operations, expected) in [
            (vec![create(done()), create(full()), delete(done()), create(done())], [1, 0, 0]),
            (vec![create(done()), create(failed())], [0, 0, 0]),
            (vec![create(full()), delete(full()), delete(done()), create(done())], [1, 1, 0]),
            (vec![create(done()), create(full()), delete(done()), create(full())], [2, 0, 1]),
        ] {
            let record = History { operations, ..History::default() };
            assert_eq!(counts(&check_full_store(&record)), expected, "{:?}", record.operations);
        }
    }
}
