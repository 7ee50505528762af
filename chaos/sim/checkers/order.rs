//! Checkers that need no search, because each response names its revision and revisions order all changes.

use std::collections::BTreeMap;

use state::Revision;

use super::{LinearizabilityHistoryOperation, RegisterOperation, RegisterResult, SimulationHistory, is_listed};

impl LinearizabilityHistoryOperation {
    /// Returns the revision in the response, if it has one.
    fn revision(&self) -> Option<Revision> {
        match self.response {
            RegisterResult::Value(_, revision)
            | RegisterResult::Listed(_, revision)
            | RegisterResult::Done(revision)
            | RegisterResult::Rejected(revision) => Some(revision),
            RegisterResult::ValueWithoutRevision(_)
            | RegisterResult::DoneWithoutRevision
            | RegisterResult::RejectedWithoutRevision
            | RegisterResult::Failed
            | RegisterResult::Unknown => None,
        }
    }
}

/// Checks that every acknowledged write appears in the watch history at its revision.
pub fn check_acknowledged_writes(record: &SimulationHistory) -> Vec<String> {
    let done = record.operations.iter().filter_map(|one| match one.response {
        RegisterResult::Done(revision) => Some((one, revision)),
        _ => None,
    });
    done.filter(|(one, revision)| {
        record
            .events
            .get(revision)
            .is_none_or(|seen| seen.name != one.name || seen.value.as_deref() != one.call.written_value())
    })
    .map(|(one, revision)| format!("{one:?}, but revision {revision} is {:?}", record.events.get(&revision)))
    .collect()
}

/// Checks that no write that certainly failed appears in the watch history.
pub fn check_failed_writes(record: &SimulationHistory) -> Vec<String> {
    let written: BTreeMap<&str, Revision> =
        record.events.values().filter_map(|seen| Some((seen.value.as_deref()?, seen.revision))).collect();
    let did_nothing = |response: &RegisterResult| {
        matches!(
            response,
            RegisterResult::Failed | RegisterResult::Rejected(_) | RegisterResult::RejectedWithoutRevision
        )
    };
    let failed = record.operations.iter().filter(|one| did_nothing(&one.response));
    failed
        .filter_map(|one| Some((one, written.get(one.call.written_value()?)?)))
        .map(|(one, revision)| format!("{one:?} took revision {revision}"))
        .collect()
}

/// Checks that no write was applied twice. Each value is written by one operation, so no two changes may share it.
pub fn check_no_duplicate_writes(record: &SimulationHistory) -> Vec<String> {
    let mut first: BTreeMap<&str, Revision> = BTreeMap::new();
    let mut found = Vec::new();
    for seen in record.events.values() {
        if let Some(value) = &seen.value
            && let Some(earlier) = first.insert(value, seen.revision)
        {
            found.push(format!("{value} at revisions {earlier} and {}", seen.revision));
        }
    }
    found
}

/// Checks strict serializability over all keys: an operation that begins after another has ended sees a later revision.
pub fn check_real_time_order(record: &SimulationHistory) -> Vec<String> {
    enum Boundary<'a> {
        Begin(usize),
        End(&'a LinearizabilityHistoryOperation),
    }
    let mut moments: BTreeMap<u64, Boundary<'_>> = BTreeMap::new();
    for (at, one) in record.operations.iter().enumerate() {
        moments.insert(one.begun, Boundary::Begin(at));
        if let (Some(ended), Some(_)) = (one.ended, one.revision()) {
            moments.insert(ended, Boundary::End(one));
        }
    }
    let mut found = Vec::new();
    let mut latest: (Revision, Option<&LinearizabilityHistoryOperation>) = (0, None);
    for moment in moments.values() {
        match moment {
            Boundary::End(one) => {
                let revision = one.revision().unwrap_or_default();
                if revision > latest.0 {
                    latest = (revision, Some(one));
                }
            }
            Boundary::Begin(at) => {
                let one = &record.operations[*at];
                let late = match one.response {
                    RegisterResult::Done(revision) => revision <= latest.0,
                    _ => one.revision().is_some_and(|revision| revision < latest.0),
                };
                if late {
                    found.push(format!("{one:?} began after the end of {:?}", latest.1));
                }
            }
        }
    }
    found
}

/// The values of one key, by the revision at which each was written.
type KeyHistory<'a> = BTreeMap<Revision, Option<&'a str>>;

fn value_at<'a>(history: &KeyHistory<'a>, revision: Revision) -> Option<&'a str> {
    history.range(..=revision).next_back().and_then(|(_, value)| *value)
}

/// Checks that each read, list and rejection agrees with the watch history at its revision.
pub fn check_responses(record: &SimulationHistory) -> Vec<String> {
    let mut histories: BTreeMap<&str, KeyHistory<'_>> = BTreeMap::new();
    for seen in record.events.values() {
        histories.entry(&seen.name).or_default().insert(seen.revision, seen.value.as_deref());
    }
    let mut found = Vec::new();
    for one in &record.operations {
        let Some(revision) = one.revision() else { continue };
        if let RegisterResult::Listed(listed, _) = &one.response {
            let shown = histories.iter().filter(|(name, _)| is_listed(&one.name, name));
            let actual = shown.filter_map(|(name, history)| Some((*name, value_at(history, revision)?)));
            if !listed.iter().map(|(name, value)| (name.as_str(), value.as_str())).eq(actual) {
                found.push(format!("{one:?} is not what was there at that revision"));
            }
            continue;
        }
        let actual = histories.get(one.name.as_str()).and_then(|history| value_at(history, revision));
        let is_true = match (&one.call, &one.response) {
            (_, RegisterResult::Value(value, _)) => value.as_deref() == actual,
            (RegisterOperation::Create(_), RegisterResult::Rejected(_)) => actual.is_some(),
            (RegisterOperation::Swap(expected, _), RegisterResult::Rejected(_)) => actual != Some(expected.as_str()),
            (RegisterOperation::Delete, RegisterResult::Rejected(_)) => actual.is_none(),
            (_, RegisterResult::Rejected(_)) => false,
            _ => true,
        };
        if !is_true {
            found.push(format!("{one:?}, but it held {actual:?} at that revision"));
        }
    }
    found
}

/// Checks that deposed leaders write nothing: the term in the key that leaders write never decreases.
pub fn check_terms_increase(record: &SimulationHistory) -> Vec<String> {
    let mut latest = (0, 0);
    let mut found = Vec::new();
    let of_leaders = record.events.values().filter(|seen| seen.name == super::super::workloads::terms::NAME);
    for seen in of_leaders {
        let Some(term) = seen.value.as_deref().and_then(super::super::workloads::terms::term_of) else { continue };
        if term < latest.0 {
            found.push(format!(
                "revision {} is of term {term}, revision {} of term {}",
                seen.revision, latest.1, latest.0
            ));
        }
        latest = latest.max((term, seen.revision));
    }
    found
}
