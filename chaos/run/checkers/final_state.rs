//! Checks the final state of the API and the container runtimes after all faults are healed.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use crate::run::history::{ClientRequest, History, Outcome};

/// Checks that every master lists the same objects at the same revisions.
pub fn check_views_equal(record: &History) -> Findings {
    let mut result = Findings { checked: record.final_state.views.len(), ..Findings::default() };
    let mut views = record.final_state.views.iter();
    let Some((first, expected)) = views.next() else { return result };
    for (master, view) in views {
        let differs = |name: &&String| expected.get(*name) != view.get(*name);
        for name in expected.keys().chain(view.keys().filter(|name| !expected.contains_key(*name))).filter(differs) {
            let here = expected.get(name);
            let there = view.get(name);
            result.violations.push(format!("{name}: {first} shows {here:?}, {master} {there:?}"));
        }
    }
    result
}

/// Checks that every acknowledged Deployment and StatefulSet exists, has the replica count that was last requested, and
/// has that many pods.
pub fn check_replicas(record: &History) -> Findings {
    let rest = &record.final_state.replicas;
    let short = rest.iter().filter(|(_, (wanted, there))| wanted != there);
    let mut broken: Vec<String> =
        short.map(|(name, (wanted, there))| format!("{name} wants {wanted} pods and has {there}")).collect();
    for (name, expected) in expected_replicas(record) {
        match rest.get(name) {
            None if expected.certainly_there => broken.push(format!("{name} was acknowledged, and is not there")),
            Some((wanted, _)) if !expected.replicas.contains(wanted) => {
                broken.push(format!("{name} wants {wanted} pods, where {:?} were asked for", expected.replicas));
            }
            _ => {}
        }
    }
    Findings { checked: rest.len(), violations: broken, ..Findings::default() }
}

/// The replica counts that a Deployment may have, given the requests in the history.
#[derive(Default)]
struct ExpectedReplicas {
    replicas: BTreeSet<u64>,
    certainly_there: bool,
}

/// Returns the expected replicas of each Deployment, from the requests of the one client that owns it. After a restore
/// only later requests count, because the snapshot may hold any earlier value.
fn expected_replicas(record: &History) -> BTreeMap<&str, ExpectedReplicas> {
    let mut all: BTreeMap<&str, ExpectedReplicas> = BTreeMap::new();
    let restored = record.restores.last().map(|restore| restore.restored);
    for one in record.operations.iter().filter(|one| one.begun >= restored.unwrap_or_default()) {
        let ClientRequest::Scale(replicas, _) = one.call else { continue };
        match one.outcome {
            Outcome::Done(_) => {
                let expected = ExpectedReplicas { replicas: [u64::from(replicas)].into(), certainly_there: true };
                all.insert(&one.object, expected);
            }
            Outcome::Unknown(_) if restored.is_none() || all.contains_key(one.object.as_str()) => {
                all.entry(&one.object).or_default().replicas.insert(u64::from(replicas));
            }
            _ => {}
        }
    }
    all
}

/// Checks that every container has a pod, every running pod has a sandbox, and none runs twice.
pub fn check_containers_match_pods(record: &History) -> Findings {
    let rest = &record.final_state;
    let mut result = Findings { checked: rest.containers.len(), ..Findings::default() };
    if !rest.engines {
        return result;
    }
    let mut counts: BTreeMap<&(String, String), usize> = BTreeMap::new();
    for container in &rest.containers {
        *counts.entry(container).or_default() += 1;
    }
    for ((uid, name), count) in counts {
        let what = if name.is_empty() { "a sandbox".to_owned() } else { format!("the container {name}") };
        match rest.pods.get(uid) {
            None => result.violations.push(format!("{what} of a pod that is not there: {uid}")),
            Some(pod) if count > 1 => result.violations.push(format!("{what} of {pod} runs {count} times")),
            Some(_) => {}
        }
    }
    for (uid, pod) in &rest.pods {
        if !rest.containers.iter().any(|(of, name)| of == uid && name.is_empty()) {
            result.violations.push(format!("{pod} runs and has no sandbox"));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::FinalState;

    fn record(rest: FinalState) -> History {
        History { final_state: rest, ..History::default() }
    }

    #[test]
    fn different_views_are_found() {
        let check = |views: &[&[(&str, &str)]], broken: usize| {
            let view = |entries: &&[(&str, &str)]| {
                entries.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
            };
            let views = views.iter().enumerate().map(|(at, entries)| (format!("m{at}"), view(entries))).collect();
            let result = check_views_equal(&record(FinalState { views, ..FinalState::default() }));
            assert_eq!(result.violations.len(), broken, "{:?}", result.violations);
        };
        check(&[], 0);
        check(&[&[("a", "1"), ("b", "2")], &[("a", "1"), ("b", "2")]], 0);
        check(&[&[("a", "1"), ("b", "2")], &[("a", "1"), ("b", "3")]], 1);
        check(&[&[("a", "1")], &[("b", "1")]], 2);
    }

    #[test]
    fn missing_replicas_are_found() {
        let check = |wanted: u64, there: u64, broken: usize| {
            let replicas = [("d".to_owned(), (wanted, there))].into();
            assert_eq!(
                check_replicas(&record(FinalState { replicas, ..FinalState::default() })).violations.len(),
                broken
            );
        };
        check(3, 3, 0);
        check(3, 2, 1);
        check(3, 4, 1);
    }

    #[test]
    fn replicas_must_match_the_last_request() {
        use super::super::testing::{operation, rejected, unknown};
        let scale =
            |replicas, outcome| operation("deployments", "c", "d", (0, 1), ClientRequest::Scale(replicas, 1), outcome);
        let check = |operations: Vec<_>, there: Option<u64>, broken: usize| {
            let replicas = there.map(|there| ("d".to_owned(), (there, there))).into_iter().collect();
            let rest = FinalState { replicas, ..FinalState::default() };
            let result = check_replicas(&History { operations, final_state: rest, ..History::default() });
            assert_eq!(result.violations.len(), broken, "{:?}", result.violations);
        };
        check(vec![scale(2, unknown())], None, 0);
        check(vec![scale(2, Outcome::Done(1)), scale(3, rejected())], Some(2), 0);
        check(vec![scale(2, Outcome::Done(1)), scale(3, unknown())], Some(3), 0);
        check(vec![scale(2, Outcome::Done(1)), scale(3, Outcome::Done(2))], Some(2), 1);
        check(vec![scale(2, Outcome::Done(1))], None, 1);
    }

    #[test]
    fn after_a_restore_only_later_requests_count() {
        use super::super::testing::operation;
        use crate::run::history::RecordedSnapshotRestore;
        let scale = |at, replicas| {
            operation("deployments", "c", "d", (at, at + 1), ClientRequest::Scale(replicas, 1), Outcome::Done(at))
        };
        let check = |operations: Vec<_>, there: u64, broken: usize| {
            let rest = FinalState { replicas: [("d".to_owned(), (there, there))].into(), ..FinalState::default() };
            let restores = vec![RecordedSnapshotRestore { saved: 10, lost: 20, restored: 21 }];
            let result = check_replicas(&History { operations, final_state: rest, restores, ..History::default() });
            assert_eq!(result.violations.len(), broken, "{:?}", result.violations);
        };
        check(vec![scale(1, 2), scale(15, 4)], 2, 0);
        check(vec![scale(1, 2), scale(15, 4), scale(30, 3)], 3, 0);
        check(vec![scale(1, 2), scale(15, 4), scale(30, 3)], 4, 1);
    }

    #[test]
    fn orphaned_and_duplicate_containers_are_found() {
        let check = |pods: &[&str], containers: &[(&str, &str)], broken: usize| {
            let pods = pods.iter().map(|uid| ((*uid).to_owned(), format!("pod-{uid}"))).collect();
            let containers = containers.iter().map(|(uid, name)| ((*uid).to_owned(), (*name).to_owned())).collect();
            let rest = FinalState { pods, containers, engines: true, ..FinalState::default() };
            let result = check_containers_match_pods(&record(rest));
            assert_eq!(result.violations.len(), broken, "{:?}", result.violations);
        };
        check(&["1"], &[("1", ""), ("1", "web")], 0);
        check(&[], &[("1", ""), ("1", "web")], 2);
        check(&["1"], &[("1", ""), ("1", ""), ("1", "web")], 1);
        check(&["1"], &[("1", ""), ("1", "web"), ("1", "web")], 1);
        check(&["1", "2"], &[("1", ""), ("1", "web")], 1);
    }
}
