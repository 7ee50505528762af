//! Static stability: whatever happens to hactl, no container restarts, no pod is replaced, no session breaks and no
//! connection or lookup fails. `ExemptionCause` lists the only failures that do not count.

use std::collections::{BTreeMap, BTreeSet};

use super::record::{Attempt, RequestKind, WorkloadResults, micros};
use crate::run::checkers::Findings;
use crate::run::history::Micros;
use crate::run::report::format_micros;

/// Maximum pause between a client's attempts, in microseconds. After a longer one it may have missed an outage.
const MAX_PAUSE_US: Micros = 10_000_000;

/// Reports any disturbance of the application as a violation. The result is inconclusive if a client made fewer than
/// half of its attempts, paused, or never succeeded.
pub fn check_undisturbed(record: &WorkloadResults) -> Findings {
    let mut result = Findings { checked: record.attempts.len(), violations: changes(record), inconclusive: Vec::new() };
    let baseline = record.inventories.first().filter(|first| !first.pods.is_empty() && !first.containers.is_empty());
    let last_fault = record.faults.last().map_or(record.from, |(at, _)| *at);
    if baseline.is_none() || record.inventories.last().is_none_or(|last| last.at <= last_fault) {
        result.inconclusive.push("pods and containers were not listed both before and after the faults".to_owned());
    }
    result.violations.extend(failures(record));
    for machine in &record.machines {
        for kind in RequestKind::ALL {
            let attempts: Vec<&Attempt> =
                record.attempts.iter().filter(|one| one.machine == *machine && one.kind == kind).collect();
            let shortfall = insufficient_evidence(record, kind, &attempts);
            result.inconclusive.extend(shortfall.map(|reason| format!("{machine}: {}: {reason}", kind.description())));
        }
    }
    result
}

/// Returns the index of the latest fault that began before `at`.
fn fault_index(record: &WorkloadResults, at: Micros) -> Option<usize> {
    record.faults.iter().rposition(|(begun, _)| *begun <= at)
}

fn fault_name(record: &WorkloadResults, index: Option<usize>) -> &str {
    index.map_or("before any fault", |index| &record.faults[index].1)
}

/// Returns, for each fault, one finding if the API shows a changed pod and one if Docker shows a changed container.
fn changes(record: &WorkloadResults) -> Vec<String> {
    let mut found = Vec::new();
    for (before, after) in record.inventories.iter().zip(record.inventories.iter().skip(1)) {
        let fault = fault_name(record, fault_index(record, after.at));
        let pods = differences("pod", &before.pods, &after.pods);
        let containers = differences("container", &before.containers, &after.containers);
        let changed = [pods, containers].into_iter().filter(|differences| !differences.is_empty());
        found.extend(changed.map(|differences| format!("{fault}: {}", differences.join("; "))));
    }
    found
}

fn differences(what: &str, old: &BTreeMap<String, String>, new: &BTreeMap<String, String>) -> Vec<String> {
    let difference = |name: &String| match (old.get(name), new.get(name)) {
        (Some(old), Some(new)) => (old != new).then(|| format!("{what} {name} was {old}, and is {new}")),
        (Some(_), None) => Some(format!("{what} {name} is gone")),
        (None, _) => Some(format!("{what} {name} is new")),
    };
    old.keys().chain(new.keys()).collect::<BTreeSet<_>>().into_iter().filter_map(difference).collect()
}

/// Returns one finding for each fault and kind of client with failures that are not exempt.
fn failures(record: &WorkloadResults) -> Vec<String> {
    let mut groups: BTreeMap<(Option<usize>, RequestKind), Vec<&Attempt>> = BTreeMap::new();
    for attempt in record.attempts.iter().filter(|one| one.failure.is_some() && !record.is_exempt(one)) {
        groups.entry((fault_index(record, attempt.ended), attempt.kind)).or_default().push(attempt);
    }
    let describe = |((fault, kind), attempts): ((Option<usize>, RequestKind), Vec<&Attempt>)| {
        let first = attempts.iter().min_by_key(|one| one.ended)?;
        let machines: BTreeSet<&str> = attempts.iter().map(|one| one.machine.as_str()).collect();
        let begun = fault.map_or(record.from, |index| record.faults[index].0);
        Some(format!(
            "{}: {} {} failed on {machines:?}, the first after {} with {:?}",
            fault_name(record, fault),
            attempts.len(),
            kind.description(),
            format_micros(first.ended.saturating_sub(begun)),
            first.failure.as_ref()?
        ))
    };
    groups.into_iter().filter_map(describe).collect()
}

/// Returns the reason why one client's attempts are not enough to show that nothing failed.
fn insufficient_evidence(record: &WorkloadResults, kind: RequestKind, attempts: &[&Attempt]) -> Option<String> {
    let expected = record.to.saturating_sub(record.from) / micros(kind.period());
    if (attempts.len() as u64) < expected / 2 {
        return Some(format!("only {} of {expected} attempts were made", attempts.len()));
    }
    if attempts.iter().all(|one| one.failure.is_some()) {
        return Some("no attempt succeeded".to_owned());
    }
    let times: Vec<Micros> =
        [record.from].into_iter().chain(attempts.iter().map(|one| one.begun)).chain([record.to]).collect();
    let pause = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max()?;
    (pause > MAX_PAUSE_US).then(|| format!("no attempt was made for {}", format_micros(pause)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::stability::record::{ExemptionCause, ExemptionWindow, Inventory, RequestFailure};

    const SECOND: Micros = 1_000_000;

    /// Returns a history of one minute on two machines, in which a fault at 10 s disturbs nothing.
    fn undisturbed() -> WorkloadResults {
        let machines = vec!["a".to_owned(), "b".to_owned()];
        let mut attempts = Vec::new();
        for (machine, kind) in machines.iter().flat_map(|machine| RequestKind::ALL.map(|kind| (machine, kind))) {
            let attempt = |begun| Attempt { machine: machine.clone(), kind, begun, ended: begun + 1000, failure: None };
            attempts.extend((0..60 * SECOND).step_by(micros(kind.period()) as usize).map(attempt));
        }
        let inventory = |at| Inventory {
            at,
            pods: [("pg-0".into(), "uid on a, 0 restarts".into())].into(),
            containers: [("a/pg".into(), "id, running, started 1".into())].into(),
        };
        WorkloadResults {
            machines,
            from: 0,
            to: 60 * SECOND,
            faults: vec![(10 * SECOND, "stop".into())],
            exemptions: Vec::new(),
            attempts,
            inventories: vec![inventory(0), inventory(60 * SECOND)],
        }
    }

    /// Returns the numbers of violations and inconclusive findings after applying `change` to the good history.
    fn findings(change: impl FnOnce(&mut WorkloadResults)) -> (usize, usize) {
        let mut applications = undisturbed();
        change(&mut applications);
        let result = check_undisturbed(&applications);
        (result.violations.len(), result.inconclusive.len())
    }

    #[test]
    fn an_undisturbed_history_passes() {
        assert_eq!(findings(|_| {}), (0, 0));
    }

    #[test]
    fn a_restart_is_found_by_the_api_or_by_docker_alone() {
        let pod =
            |name: &str, state: &str| findings(|all| drop(all.inventories[1].pods.insert(name.into(), state.into())));
        assert_eq!(pod("pg-0", "uid on a, 1 restarts"), (1, 0));
        assert_eq!(pod("pg-1", "other on b, 0 restarts"), (1, 0));
        assert_eq!(findings(|all| all.inventories[1].pods.clear()), (1, 0));
        let restarted = [("a/pg".into(), "id, running, started 2".into())];
        assert_eq!(findings(|all| all.inventories[1].containers = restarted.into()), (1, 0));
    }

    #[test]
    fn one_failure_is_a_violation_unless_it_is_exempt() {
        use ExemptionCause::{ApiServerEnds, NoMaster};
        use RequestKind::{Api, Database, Ingress, Session};
        let lookup = || RequestFailure::Lookup(String::new());
        let rejected = || RequestFailure::Unavailable(String::new());
        let reset = || RequestFailure::Interrupted(String::new());
        // The exemption lasts from 10 s to 30 s, and the attempt fails on machine `a`.
        for (exemption, kind, failure, second, broken) in [
            (NoMaster, Api, rejected(), 9, 1),
            (NoMaster, Api, rejected(), 31, 1),
            (NoMaster, Ingress, rejected(), 20, 1),
            (ApiServerEnds, Ingress, reset(), 20, 1),
            (ApiServerEnds, Session, reset(), 20, 1),
            (ApiServerEnds, Api, reset(), 20, 0),
            (ApiServerEnds, Api, rejected(), 20, 1),
            (NoMaster, Api, rejected(), 20, 0),
            (NoMaster, Api, lookup(), 20, 1),
            (NoMaster, Database, rejected(), 20, 1),
        ] {
            let case = format!("{exemption:?}, {kind:?}, {failure:?} at {second} s");
            let found = findings(|all| {
                all.exemptions.push(ExemptionWindow { kind: exemption, from: 10 * SECOND, to: 30 * SECOND });
                let attempt = all.attempts.iter_mut().find(|one| one.kind == kind && one.begun == second * SECOND);
                attempt.expect("an attempt").failure = Some(failure);
            });
            assert_eq!(found, (broken, 0), "{case}");
        }
    }

    #[test]
    fn too_little_evidence_is_unknown() {
        let without = |dropped: fn(Micros) -> bool| {
            findings(|all| {
                all.attempts
                    .retain(|one| one.machine == "a" || one.kind != RequestKind::Database || !dropped(one.begun))
            })
        };
        assert_eq!(without(|_| true), (0, 1));
        assert_eq!(without(|begun| begun % SECOND != 0), (0, 1));
        assert_eq!(without(|begun| (10 * SECOND..25 * SECOND).contains(&begun)), (0, 1));
        assert_eq!(without(|begun| begun > 45 * SECOND), (0, 1));
        assert_eq!(findings(|all| all.inventories.truncate(1)), (0, 1));
        assert_eq!(findings(|all| all.inventories.iter_mut().for_each(|one| one.containers.clear())), (0, 1));
    }
}
