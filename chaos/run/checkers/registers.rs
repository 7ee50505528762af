//! Checks each register for linearizability, with the same search as the simulation.

use std::collections::BTreeMap;

use super::ChaosCheckerFindings;
use crate::run::history::{
    ChaosClientRequest, ChaosClientRequestOutcome, ChaosRunHistory, RecordedChaosClientOperation,
};
use crate::sim::checkers as search;
use crate::sim::checkers::linearizability;

/// Checks every register of the `registers` workload.
pub fn check_registers(record: &ChaosRunHistory) -> ChaosCheckerFindings {
    let mut histories: BTreeMap<&str, Vec<&RecordedChaosClientOperation>> = BTreeMap::new();
    for one in record.operations.iter().filter(|one| one.workload == "registers") {
        histories.entry(&one.object).or_default().push(one);
    }
    let mut result = ChaosCheckerFindings { checked: histories.len(), ..ChaosCheckerFindings::default() };
    for (name, history) in histories {
        let translated = translate(&history);
        match linearizability::describe(
            linearizability::check_linearizable(&translated.iter().collect::<Vec<_>>()),
            name,
            translated.len(),
        ) {
            None => {}
            Some((true, reason)) => result.violations.push(reason),
            Some((false, reason)) => result.inconclusive.push(reason),
        }
    }
    result
}

/// Converts recorded operations into the input of the linearizability search.
fn translate(history: &[&RecordedChaosClientOperation]) -> Vec<search::LinearizabilityHistoryOperation> {
    history
        .iter()
        .filter_map(|one| {
            let call = match &one.call {
                ChaosClientRequest::Read => search::SimRegisterOperation::Read,
                ChaosClientRequest::Exists => search::SimRegisterOperation::Exists,
                ChaosClientRequest::Create(value) => search::SimRegisterOperation::Create(value.clone()),
                ChaosClientRequest::Write(value) => search::SimRegisterOperation::Write(value.clone()),
                ChaosClientRequest::Swap(from, to) => search::SimRegisterOperation::Swap(from.clone(), to.clone()),
                ChaosClientRequest::Delete => search::SimRegisterOperation::Delete,
                _ => return None,
            };
            let response = match &one.outcome {
                ChaosClientRequestOutcome::Done(revision) => search::SimRegisterOperationResult::Done(*revision),
                ChaosClientRequestOutcome::Value(value, revision) => {
                    search::SimRegisterOperationResult::Value(value.clone(), *revision)
                }
                ChaosClientRequestOutcome::Rejected(_) => search::SimRegisterOperationResult::Rejected(0),
                ChaosClientRequestOutcome::Unknown(_) => search::SimRegisterOperationResult::Unknown,
                ChaosClientRequestOutcome::Failed(_) | ChaosClientRequestOutcome::Names(..) => return None,
            };
            let client = one.client.clone();
            let name = one.object.clone();
            Some(search::LinearizabilityHistoryOperation {
                client,
                name,
                call,
                begun: one.begun,
                ended: one.ended,
                response,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, failed, operation, rejected, unknown, value};
    use super::*;

    fn calls(all: &[((u64, u64), ChaosClientRequest, ChaosClientRequestOutcome)]) -> Vec<RecordedChaosClientOperation> {
        all.iter()
            .map(|(times, call, outcome)| operation("registers", "c", "r", *times, call.clone(), outcome.clone()))
            .collect()
    }

    fn create(value: &str) -> ChaosClientRequest {
        ChaosClientRequest::Create(value.into())
    }

    fn swap(from: &str, to: &str) -> ChaosClientRequest {
        ChaosClientRequest::Swap(from.into(), to.into())
    }

    #[test]
    fn good_histories_pass() {
        assert_violations(check_registers, vec![], 0);
        let swapped = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 5), swap("1", "2"), ChaosClientRequestOutcome::Done(2)),
            ((3, 4), swap("1", "3"), rejected()),
            ((6, 7), ChaosClientRequest::Read, value("2")),
            ((8, 9), ChaosClientRequest::Delete, ChaosClientRequestOutcome::Done(3)),
            ((10, 11), ChaosClientRequest::Read, value("")),
        ]);
        assert_violations(check_registers, swapped, 0);
        // A write whose response was lost becomes visible later.
        let late = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 3), swap("1", "2"), unknown()),
            ((4, 5), ChaosClientRequest::Read, value("1")),
            ((6, 7), ChaosClientRequest::Read, value("2")),
        ]);
        assert_violations(check_registers, late, 0);
        // A write with an unknown outcome is never seen, and a blind write may have overwritten it.
        let hidden = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 3), swap("1", "2"), unknown()),
            ((4, 5), swap("1", "3"), rejected()),
            ((6, 7), ChaosClientRequest::Write("4".into()), ChaosClientRequestOutcome::Done(3)),
            ((8, 9), ChaosClientRequest::Read, value("4")),
        ]);
        assert_violations(check_registers, hidden, 0);
    }

    #[test]
    fn a_probe_must_agree_on_whether_the_register_exists() {
        for (after_create, after_delete, violations) in [("any", "", 0), ("", "", 1), ("any", "any", 1)] {
            let history = calls(&[
                ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
                ((2, 3), ChaosClientRequest::Exists, value(after_create)),
                ((4, 5), ChaosClientRequest::Delete, ChaosClientRequestOutcome::Done(2)),
                ((6, 7), ChaosClientRequest::Exists, value(after_delete)),
            ]);
            assert_violations(check_registers, history, violations);
        }
    }

    #[test]
    fn known_bad_histories_fail() {
        let stale = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 3), swap("1", "2"), ChaosClientRequestOutcome::Done(2)),
            ((4, 5), ChaosClientRequest::Read, value("1")),
        ]);
        assert_violations(check_registers, stale, 1);
        let failed_did_it = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 3), swap("1", "2"), failed()),
            ((4, 5), ChaosClientRequest::Read, value("2")),
        ]);
        assert_violations(check_registers, failed_did_it, 1);
        let both_won = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 5), swap("1", "2"), ChaosClientRequestOutcome::Done(2)),
            ((3, 4), swap("1", "3"), ChaosClientRequestOutcome::Done(3)),
        ]);
        assert_violations(check_registers, both_won, 1);
        let refused_for_nothing = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 3), swap("1", "2"), rejected()),
            ((4, 5), ChaosClientRequest::Read, value("1")),
        ]);
        assert_violations(check_registers, refused_for_nothing, 1);
        let lost = calls(&[
            ((0, 1), create("1"), ChaosClientRequestOutcome::Done(1)),
            ((2, 3), ChaosClientRequest::Read, value("")),
        ]);
        assert_violations(check_registers, lost, 1);
    }
}
