//! Checks lists over many keys for linearizability. A list is a cut through the histories of all its keys. Each key's
//! values are ordered by the revisions that watchers saw; the list's own revision is ignored. Cuts and operations must
//! follow real-time order, and any two cuts must be ordered.

use std::collections::{BTreeMap, BTreeSet};

use super::{LinearizabilityHistoryOperation, RegisterOperation, RegisterResult, SimulationHistory, is_listed};

/// The version of each key that one list response showed, as the number of changes that the key had had.
struct ListedVersions<'a> {
    operation: &'a LinearizabilityHistoryOperation,
    versions: BTreeMap<&'a str, usize>,
}

/// Checks all list responses in a simulation, and describes each violation.
pub fn lists_are_linearizable(record: &SimulationHistory) -> Vec<String> {
    let lists = record.operations.iter().filter(|one| one.call == RegisterOperation::List);
    let scopes: BTreeSet<&str> = lists.map(|one| one.name.as_str()).collect();
    scopes.into_iter().flat_map(|scope| check_scope(record, scope)).collect()
}

/// Checks the lists of one scope.
fn check_scope(record: &SimulationHistory, scope: &str) -> Vec<String> {
    // Number each key's values in order. 0 stands for the time before the first.
    let mut changes: BTreeMap<&str, usize> = BTreeMap::new();
    let mut places: BTreeMap<&str, usize> = BTreeMap::new();
    let mut deletions: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for seen in record.events.values().filter(|seen| is_listed(scope, &seen.name)) {
        let number = changes.entry(&seen.name).or_default();
        *number += 1;
        match &seen.value {
            Some(value) => {
                places.insert(value, *number);
            }
            None => deletions.entry(&seen.name).or_default().push(*number),
        }
    }
    let mut found = Vec::new();
    let mut cuts: Vec<ListedVersions<'_>> = Vec::new();
    for one in record.operations.iter().filter(|one| one.name == scope) {
        let RegisterResult::Listed(listed, _) = &one.response else { continue };
        let mut versions = BTreeMap::new();
        for (name, value) in listed {
            match places.get(value.as_str()) {
                Some(version) => drop(versions.insert(name.as_str(), *version)),
                None => found.push(format!("{one:?} lists {value}, which nobody ever saw written")),
            }
        }
        cuts.push(ListedVersions { operation: one, versions });
    }
    for pair in 0..cuts.len() {
        // The cuts are in order of their start. Compare each with the next few, which overlap or follow it.
        for other in cuts[pair + 1..].iter().take(COMPARISON_WINDOW) {
            found.extend(disagree(&cuts[pair], other));
        }
    }
    // A write that had ended before a list began is in it, or was overwritten.
    let mut written: Vec<(u64, &str, usize)> = Vec::new();
    for one in record.operations.iter().filter(|one| is_listed(scope, &one.name)) {
        if let (RegisterResult::Done(_), Some(ended), Some(value)) =
            (&one.response, one.ended, one.call.written_value())
            && let Some(version) = places.get(value)
        {
            written.push((ended, one.name.as_str(), *version));
        }
    }
    written.sort_unstable();
    let mut latest: BTreeMap<&str, usize> = BTreeMap::new();
    let mut written = written.into_iter().peekable();
    for cut in &cuts {
        while let Some((_, name, version)) = written.next_if(|(ended, ..)| *ended < cut.operation.begun) {
            let known = latest.entry(name).or_default();
            *known = version.max(*known);
        }
        for (name, version) in &latest {
            match cut.versions.get(name) {
                Some(seen) if seen < version => {
                    found.push(format!(
                        "{:?} lists version {seen} of {name}, though {version} was acknowledged",
                        cut.operation
                    ));
                }
                None if !deletions.get(name).is_some_and(|deletions| deletions.iter().any(|at| at > version)) => {
                    found.push(format!("{:?} lacks {name}, which was written and never deleted since", cut.operation));
                }
                _ => {}
            }
        }
    }
    found
}

/// Number of following lists with which each list is compared.
const COMPARISON_WINDOW: usize = 16;

/// Describes a violation if two cuts are not ordered, or if their order contradicts real time.
fn disagree(one: &ListedVersions<'_>, other: &ListedVersions<'_>) -> Option<String> {
    let both = || one.versions.iter().filter_map(|(name, version)| Some((version, other.versions.get(name)?)));
    let is_before = both().any(|(a, b)| a < b);
    let is_after = both().any(|(a, b)| a > b);
    let apart = one.operation.ended.is_some_and(|ended| ended < other.operation.begun);
    if is_after && (is_before || apart) {
        return Some(format!("no order explains {:?} and {:?}", one.operation, other.operation));
    }
    None
}
