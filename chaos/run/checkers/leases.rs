//! Checks mutual exclusion of locks: a client holds a lock alone from the response that grants it until it requests the
//! release.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use crate::run::history::{ClientRequest, History, Micros, Operation, Outcome};

/// An interval in which a client certainly held a lock.
#[derive(Debug)]
struct LockInterval<'a> {
    client: &'a str,
    from: Micros,
    to: Micros,
}

/// Checks every lock of the `leases` workload.
pub fn check_locks(record: &History) -> Findings {
    let mut locks: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for one in record.operations.iter().filter(|one| one.workload == "leases") {
        locks.entry(&one.object).or_default().push(one);
    }
    let mut result = Findings::default();
    for (lock, mut history) in locks {
        history.sort_by_key(|one| one.begun);
        let mut held = lock_intervals(&history);
        held.sort_by_key(|one| one.from);
        result.checked += held.len();
        let mut last: Option<&LockInterval> = None;
        for one in &held {
            if let Some(before) = last
                && before.to > one.from
                && before.client != one.client
            {
                result.violations.push(format!(
                    "{lock} was held by {} and {} at once, {} ms into the run",
                    before.client,
                    one.client,
                    one.from / 1000
                ));
            }
            if last.is_none_or(|before| before.to < one.to) {
                last = Some(one);
            }
        }
    }
    result
}

/// Returns the intervals in which clients held a lock. One begins with the response to an acquisition or read that
/// names the client, and ends when the client requests the release. Unknown outcomes do not count as held.
///
/// A release with an unknown outcome can take effect at any later time, so a read proves nothing until the client
/// acquires the lock again. By then the lock has been free, and the release's `resourceVersion` is outdated.
fn lock_intervals<'a>(history: &[&'a Operation]) -> Vec<LockInterval<'a>> {
    let mut open: BTreeMap<&str, Micros> = BTreeMap::new();
    let mut releasing = BTreeSet::new();
    let mut held = Vec::new();
    for one in history {
        let client = one.client.as_str();
        match (&one.call, &one.outcome) {
            (ClientRequest::Release, Outcome::Unknown(_)) => _ = releasing.insert(client),
            (ClientRequest::Acquire, _) => _ = releasing.remove(client),
            (ClientRequest::Read, _) if releasing.contains(client) => continue,
            _ => {}
        }
        match (&one.call, &one.outcome) {
            (ClientRequest::Acquire, Outcome::Done(_)) => {
                open.entry(client).or_insert(one.end());
            }
            (ClientRequest::Read, Outcome::Value(Some(holder), _)) if holder == client => {
                open.entry(client).or_insert(one.end());
            }
            (ClientRequest::Release, _) => {
                if let Some(from) = open.remove(client) {
                    held.push(LockInterval { client, from, to: one.begun });
                }
            }
            _ => {}
        }
    }
    held.extend(open.into_iter().map(|(client, from)| LockInterval { client, from, to: Micros::MAX }));
    held
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, operation, rejected, unknown, value};
    use super::*;

    fn call(client: &str, times: (u64, u64), call: ClientRequest, outcome: Outcome) -> Operation {
        operation("leases", client, "l", times, call, outcome)
    }

    #[test]
    fn good_histories_pass() {
        assert_violations(check_locks, vec![], 0);
        let usual = vec![
            call("a", (0, 1), ClientRequest::Acquire, Outcome::Done(1)),
            call("b", (0, 2), ClientRequest::Acquire, rejected()),
            call("a", (3, 6), ClientRequest::Release, Outcome::Done(2)),
            // The lock may be acquired as soon as the release has begun.
            call("b", (4, 5), ClientRequest::Acquire, unknown()),
            call("b", (7, 8), ClientRequest::Read, value("b")),
            call("b", (9, 10), ClientRequest::Release, unknown()),
            call("a", (11, 12), ClientRequest::Acquire, Outcome::Done(5)),
        ];
        assert_violations(check_locks, usual, 0);
    }

    #[test]
    fn a_release_that_timed_out_may_take_effect_after_a_later_read() {
        let history = |release: Outcome| {
            vec![
                call("a", (0, 1), ClientRequest::Acquire, Outcome::Done(1)),
                call("a", (2, 3), ClientRequest::Release, release),
                call("a", (4, 5), ClientRequest::Read, value("a")),
                call("b", (6, 7), ClientRequest::Acquire, Outcome::Done(3)),
                call("a", (8, 9), ClientRequest::Release, rejected()),
            ]
        };
        assert_violations(check_locks, history(unknown()), 0);
        assert_violations(check_locks, history(rejected()), 1);
    }

    #[test]
    fn known_bad_histories_fail() {
        let both = vec![
            call("a", (0, 1), ClientRequest::Acquire, Outcome::Done(1)),
            call("b", (2, 3), ClientRequest::Acquire, Outcome::Done(2)),
            call("a", (4, 5), ClientRequest::Release, rejected()),
        ];
        assert_violations(check_locks, both, 1);
        let shown = vec![
            call("a", (0, 1), ClientRequest::Acquire, Outcome::Done(1)),
            call("b", (2, 3), ClientRequest::Read, value("b")),
            call("a", (4, 5), ClientRequest::Release, Outcome::Done(2)),
        ];
        assert_violations(check_locks, shown, 1);
        let never_given_back = vec![
            call("a", (0, 1), ClientRequest::Acquire, Outcome::Done(1)),
            call("b", (20, 30), ClientRequest::Acquire, Outcome::Done(2)),
            call("b", (40, 50), ClientRequest::Release, Outcome::Done(2)),
        ];
        assert_violations(check_locks, never_given_back, 1);
    }
}
