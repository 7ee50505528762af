//! Checks each register for linearizability, with the same search as the simulation.

use std::collections::BTreeMap;

use super::Findings;
use crate::run::history::{ClientRequest, History, Operation, Outcome};
use crate::sim::checkers as search;
use crate::sim::checkers::linearizability;

/// Checks every register of the `registers` workload.
pub fn check_registers(record: &History) -> Findings {
    let mut histories: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for one in record.operations.iter().filter(|one| one.workload == "registers") {
        histories.entry(&one.object).or_default().push(one);
    }
    let mut result = Findings { checked: histories.len(), ..Findings::default() };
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
fn translate(history: &[&Operation]) -> Vec<search::LinearizabilityHistoryOperation> {
    history
        .iter()
        .filter_map(|one| {
            let call = match &one.call {
                ClientRequest::Read => search::RegisterOperation::Read,
                ClientRequest::Exists => search::RegisterOperation::Exists,
                ClientRequest::Create(value) => search::RegisterOperation::Create(value.clone()),
                ClientRequest::Write(value) => search::RegisterOperation::Write(value.clone()),
                ClientRequest::Swap(from, to) => search::RegisterOperation::Swap(from.clone(), to.clone()),
                ClientRequest::Delete => search::RegisterOperation::Delete,
                _ => return None,
            };
            let response = match &one.outcome {
                Outcome::Done(revision) => search::RegisterResult::Done(*revision),
                Outcome::Value(value, revision) => search::RegisterResult::Value(value.clone(), *revision),
                Outcome::Rejected(_) => search::RegisterResult::Rejected(0),
                Outcome::Unknown(_) => search::RegisterResult::Unknown,
                Outcome::Failed(_) | Outcome::Names(..) => return None,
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

    fn calls(all: &[((u64, u64), ClientRequest, Outcome)]) -> Vec<Operation> {
        all.iter()
            .map(|(times, call, outcome)| operation("registers", "c", "r", *times, call.clone(), outcome.clone()))
            .collect()
    }

    fn create(value: &str) -> ClientRequest {
        ClientRequest::Create(value.into())
    }

    fn swap(from: &str, to: &str) -> ClientRequest {
        ClientRequest::Swap(from.into(), to.into())
    }

    #[test]
    fn good_histories_pass() {
        assert_violations(check_registers, vec![], 0);
        let swapped = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 5), swap("1", "2"), Outcome::Done(2)),
            ((3, 4), swap("1", "3"), rejected()),
            ((6, 7), ClientRequest::Read, value("2")),
            ((8, 9), ClientRequest::Delete, Outcome::Done(3)),
            ((10, 11), ClientRequest::Read, value("")),
        ]);
        assert_violations(check_registers, swapped, 0);
        // A write whose response was lost becomes visible later.
        let late = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 3), swap("1", "2"), unknown()),
            ((4, 5), ClientRequest::Read, value("1")),
            ((6, 7), ClientRequest::Read, value("2")),
        ]);
        assert_violations(check_registers, late, 0);
        // A write with an unknown outcome is never seen, and a blind write may have overwritten it.
        let hidden = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 3), swap("1", "2"), unknown()),
            ((4, 5), swap("1", "3"), rejected()),
            ((6, 7), ClientRequest::Write("4".into()), Outcome::Done(3)),
            ((8, 9), ClientRequest::Read, value("4")),
        ]);
        assert_violations(check_registers, hidden, 0);
    }

    #[test]
    fn a_probe_must_agree_on_whether_the_register_exists() {
        for (after_create, after_delete, violations) in [("any", "", 0), ("", "", 1), ("any", "any", 1)] {
            let history = calls(&[
                ((0, 1), create("1"), Outcome::Done(1)),
                ((2, 3), ClientRequest::Exists, value(after_create)),
                ((4, 5), ClientRequest::Delete, Outcome::Done(2)),
                ((6, 7), ClientRequest::Exists, value(after_delete)),
            ]);
            assert_violations(check_registers, history, violations);
        }
    }

    #[test]
    fn known_bad_histories_fail() {
        let stale = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 3), swap("1", "2"), Outcome::Done(2)),
            ((4, 5), ClientRequest::Read, value("1")),
        ]);
        assert_violations(check_registers, stale, 1);
        let failed_did_it = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 3), swap("1", "2"), failed()),
            ((4, 5), ClientRequest::Read, value("2")),
        ]);
        assert_violations(check_registers, failed_did_it, 1);
        let both_won = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 5), swap("1", "2"), Outcome::Done(2)),
            ((3, 4), swap("1", "3"), Outcome::Done(3)),
        ]);
        assert_violations(check_registers, both_won, 1);
        let refused_for_nothing = calls(&[
            ((0, 1), create("1"), Outcome::Done(1)),
            ((2, 3), swap("1", "2"), rejected()),
            ((4, 5), ClientRequest::Read, value("1")),
        ]);
        assert_violations(check_registers, refused_for_nothing, 1);
        let lost = calls(&[((0, 1), create("1"), Outcome::Done(1)), ((2, 3), ClientRequest::Read, value(""))]);
        assert_violations(check_registers, lost, 1);
    }
}
