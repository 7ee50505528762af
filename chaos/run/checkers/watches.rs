//! Checks watches. Each watch client sees changes once and in revision order, clients agree where their ranges overlap,
//! and every acknowledged write appears with its value at its revision.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use crate::run::history::{ClientRequest, History, ObservedRevision, Outcome, RecordedWatchEvent};

/// The workloads whose objects the watch clients follow.
const WATCHED_WORKLOADS: [&str; 6] = ["writers", "registers", "set", "append", "counter", "pages"];

/// Checks the changes that the clients of the `followers` workload received.
pub fn check_watches(record: &History) -> Findings {
    let mut result = Findings::default();
    // Every change that any client saw, as the first client saw it.
    let mut known: BTreeMap<ObservedRevision, &RecordedWatchEvent> = BTreeMap::new();
    for (name, followed) in &record.followers {
        for part in &followed.parts {
            let mut last = part.after;
            for change in &part.changes {
                if change.revision <= last {
                    result.violations.push(format!("{name} saw {} ({}) after {last}", change.revision, change.object));
                }
                last = change.revision;
                let first = *known.entry(change.revision).or_insert(change);
                if first != change {
                    result.violations.push(format!("{name} saw {change:?}, another {first:?}"));
                }
            }
        }
    }
    result.checked = known.len();
    for one in &record.operations {
        let (Outcome::Done(revision), true) = (&one.outcome, WATCHED_WORKLOADS.contains(&one.workload)) else {
            continue;
        };
        let covered =
            |part: &crate::run::history::WatchSegment| (part.after..part.until).contains(&revision.saturating_sub(1));
        match known.get(revision) {
            Some(change) => {
                if let Some(written) = written(&one.call)
                    && (change.object != *written.0.unwrap_or(&one.object) || change.value.as_ref() != written.1)
                {
                    result.violations.push(format!(
                        "{:?} of {} took revision {revision}, where followers saw {change:?}",
                        one.call, one.object
                    ));
                }
            }
            None if *revision > 0 && record.followers.values().flat_map(|one| &one.parts).any(covered) => {
                result
                    .violations
                    .push(format!("{:?} of {} took revision {revision}, which no follower saw", one.call, one.object));
            }
            None => {}
        }
    }
    for (name, followed) in &record.followers {
        for part in &followed.parts {
            let own: BTreeSet<ObservedRevision> = part.changes.iter().map(|change| change.revision).collect();
            for revision in known.range(part.after + 1..=part.until.max(part.after + 1)).map(|(at, _)| *at) {
                if !own.contains(&revision) && revision <= part.until {
                    result.violations.push(format!("{name} missed revision {revision}, which another saw"));
                }
            }
        }
    }
    result
}

/// Returns the object and value that a request writes, if the request alone determines them.
fn written(call: &ClientRequest) -> Option<(Option<&String>, Option<&String>)> {
    match call {
        ClientRequest::Write(value) | ClientRequest::Swap(_, value) => Some((None, Some(value))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::operation;
    use super::*;
    use crate::run::history::{Operation, WatchHistory, WatchSegment};

    fn change(revision: ObservedRevision, value: &str) -> RecordedWatchEvent {
        RecordedWatchEvent { revision, object: "o".into(), value: Some(value.into()) }
    }

    /// A test watch segment: its start revision, its end revision and the changes received.
    type TestWatchSegment<'a> = (u64, u64, &'a [(ObservedRevision, &'a str)]);

    fn check(followers: &[TestWatchSegment<'_>], operations: Vec<Operation>, broken: usize) {
        let mut record = History { operations, ..History::default() };
        for (number, (after, until, changes)) in followers.iter().enumerate() {
            let changes = changes.iter().map(|(revision, value)| change(*revision, value)).collect();
            let part = WatchSegment { after: *after, until: *until, changes };
            record.followers.insert(format!("f{number}"), WatchHistory { parts: vec![part], moves: 0 });
        }
        let result = check_watches(&record);
        assert_eq!(result.violations.len(), broken, "{:?}", result.violations);
    }

    fn wrote(revision: ObservedRevision, value: &str) -> Operation {
        operation("registers", "c", "o", (0, 1), ClientRequest::Write(value.into()), Outcome::Done(revision))
    }

    #[test]
    fn good_histories_pass() {
        check(&[], vec![wrote(1, "a")], 0);
        check(&[(0, 5, &[(1, "a"), (4, "b")]), (0, 4, &[(1, "a"), (4, "b")])], vec![wrote(1, "a"), wrote(4, "b")], 0);
        // A client may start later or end earlier than another.
        check(&[(0, 9, &[(1, "a"), (4, "b"), (8, "c")]), (2, 5, &[(4, "b")])], vec![wrote(8, "c")], 0);
        check(&[(0, 5, &[(1, "a")])], vec![wrote(7, "z")], 0);
    }

    #[test]
    fn known_bad_histories_fail() {
        // Out of order; duplicated; missed; different values; a write that no client saw; a write seen with another
        // value.
        check(&[(0, 5, &[(4, "b"), (1, "a")])], vec![], 1);
        check(&[(0, 5, &[(1, "a"), (1, "a")])], vec![], 1);
        check(&[(0, 5, &[(1, "a"), (4, "b")]), (0, 5, &[(4, "b")])], vec![], 1);
        check(&[(0, 5, &[(1, "a")]), (0, 5, &[(1, "x")])], vec![], 1);
        check(&[(0, 5, &[(1, "a")])], vec![wrote(3, "b")], 1);
        check(&[(0, 5, &[(1, "a")])], vec![wrote(1, "b")], 1);
    }
}
