//! Tests of proposal deduplication through the table of outcomes.

use super::*;
use crate::{MAX_OUTCOMES, ProposalId};

fn proposed(id: ProposalId, ops: Vec<StoreTransactionOp>) -> Command {
    Command { proposal: Bytes::copy_from_slice(&id.to_be_bytes()), ..command(ops) }
}

#[test]
fn a_repeated_proposal_gets_its_first_outcome() {
    let mut state = state([vec![test_object("@a").put()]]);
    let first = apply(&mut state, &proposed(7, vec![test_object("a/x").put()]));
    assert_eq!(first.outcome, accepted(2, &[2]));
    apply(&mut state, &command(vec![delete("a/x")]));
    // A repeated ID is not applied again, even in a later entry and with different content.
    let again = apply(&mut state, &proposed(7, vec![test_object("a/y").put()]));
    assert_eq!((again.outcome, again.events.len(), again.recorded_outcome), (first.outcome, 0, None));
    assert_eq!(state.revision(), 3);
}

#[test]
fn rejection_is_recorded_as_an_outcome() {
    let mut state = State::default();
    let create = proposed(7, vec![test_object("a/x").put()]);
    let missing = rejected(0, CommandRejection::NamespaceMissing(key("@a")));
    assert_eq!(apply(&mut state, &create).outcome, missing);
    apply(&mut state, &command(vec![test_object("@a").put()]));
    assert_eq!(apply(&mut state, &create).outcome, missing);
    assert_eq!(state.outcome_of(7), Some(&missing));
}

#[test]
fn a_command_without_an_id_is_not_remembered() {
    let mut state = State::default();
    assert_eq!(apply(&mut state, &command(vec![test_object("@a").put()])).recorded_outcome, None);
    assert_eq!(state.outcomes.entries.len(), 0);
}

#[test]
fn oldest_outcome_is_evicted_first() {
    let mut state = State::default();
    for id in 1..=MAX_OUTCOMES as ProposalId {
        assert_eq!(apply(&mut state, &proposed(id, vec![])).recorded_outcome.and_then(|row| row.evicted), None);
    }
    let row = apply(&mut state, &proposed(1 << 100, vec![])).recorded_outcome.expect("has an id");
    assert_eq!((row.number, row.evicted), (MAX_OUTCOMES as u64, Some(0)));
    assert_eq!(state.outcomes.entries.len(), MAX_OUTCOMES);
    assert_eq!((state.outcome_of(1), state.outcome_of(2).is_some()), (None, true));
    let copy = state.clone();
    assert_eq!(
        (copy.outcome_of(1), copy.outcome_of(2).is_some(), copy.outcome_of(1 << 100).is_some()),
        (None, true, true)
    );
}
