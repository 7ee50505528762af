//! Checks revisions across all objects and masters. Each acknowledged write has its own revision, and a write that
//! began after another was acknowledged has a higher one.

use std::collections::BTreeMap;

use super::Findings;
use crate::run::history::{History, ObservedRevision, Operation, Outcome};

/// Checks that the revisions of acknowledged writes are unique and follow real-time order.
pub fn check_revisions(record: &History) -> Findings {
    let revision = |one: &Operation| match one.outcome {
        // The response to a deletion may have no revision.
        Outcome::Done(revision) if one.call.is_write() && revision > 0 => Some(revision),
        _ => None,
    };
    let mut writes: Vec<(&Operation, ObservedRevision)> =
        record.operations.iter().filter_map(|one| Some((one, revision(one)?))).collect();
    let mut result = Findings { checked: writes.len(), ..Findings::default() };
    let mut taken: BTreeMap<ObservedRevision, &Operation> = BTreeMap::new();
    for (one, revision) in &writes {
        if let Some(other) = taken.insert(*revision, one)
            && !same_change(other, one)
        {
            result.violations.push(format!(
                "revision {revision} is {:?} of {} and {:?} of {}",
                other.call, other.object, one.call, one.object
            ));
        }
    }
    writes.sort_by_key(|(one, _)| one.begun);
    let mut ended: Vec<(u64, ObservedRevision)> = writes.iter().map(|(one, revision)| (one.end(), *revision)).collect();
    ended.sort_unstable();
    let mut highest = 0;
    let mut at = 0;
    for (one, revision) in &writes {
        while at < ended.len() && ended[at].0 < one.begun {
            highest = highest.max(ended[at].1);
            at += 1;
        }
        // A write that changes nothing returns the object's existing revision.
        if *revision < highest && !matches!(one.call, crate::run::history::ClientRequest::Scale(..)) {
            result.violations.push(format!(
                "{:?} of {} took revision {revision} after {highest} had been acknowledged",
                one.call, one.object
            ));
        }
    }
    result
}

/// Returns whether two operations write the same thing, in which case they may return the same revision.
fn same_change(one: &Operation, other: &Operation) -> bool {
    one.object == other.object && one.call == other.call
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, operation};
    use super::*;
    use crate::run::history::ClientRequest;

    fn wrote(times: (u64, u64), value: &str, revision: ObservedRevision) -> Operation {
        operation("registers", "c", "o", times, ClientRequest::Write(value.into()), Outcome::Done(revision))
    }

    #[test]
    fn good_and_known_bad_histories() {
        assert_violations(check_revisions, vec![], 0);
        assert_violations(
            check_revisions,
            vec![wrote((0, 1), "a", 5), wrote((2, 3), "b", 6), wrote((2, 3), "d", 0)],
            0,
        );
        // Concurrent writes may be ordered either way.
        assert_violations(check_revisions, vec![wrote((0, 3), "a", 6), wrote((1, 2), "b", 5)], 0);
        assert_violations(check_revisions, vec![wrote((0, 3), "a", 5), wrote((1, 2), "b", 5)], 1);
        assert_violations(check_revisions, vec![wrote((0, 1), "a", 6), wrote((2, 3), "b", 5)], 1);
    }
}
