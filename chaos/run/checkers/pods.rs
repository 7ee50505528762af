//! Checks the pod observations from watches and from the container runtimes.

use std::collections::BTreeMap;

use super::Findings;
use crate::controllers::STATEFUL_CONTAINER;
use crate::run::history::{History, Micros, ObservedDuplicateContainer, PodObservation};

/// Time after the start of a restore within which every node has reconnected, even if another fault delays it.
const RECONNECT_MICROS: Micros = 120_000_000;

/// Checks that a pod's node, terminal phase and deletion timestamp never change once set.
pub fn check_pod_transitions(record: &History) -> Findings {
    let mut pods: BTreeMap<&str, &PodObservation> = BTreeMap::new();
    let mut result = Findings::default();
    let mut restores = record.restores.iter().map(|restore| restore.restored).peekable();
    for seen in &record.pods {
        // A restored cluster schedules again the pods that were unbound in its snapshot.
        while restores.next_if(|restored| *restored <= seen.at).is_some() {
            result.checked += pods.len();
            pods.clear();
        }
        if let Some(before) = pods.insert(&seen.uid, seen) {
            let who = format!("{} ({})", seen.name, seen.uid);
            if !before.node.is_empty() && before.node != seen.node {
                result.violations.push(format!("{who} was on {} and then on {:?}", before.node, seen.node));
            }
            if is_final(&before.phase) && before.phase != seen.phase {
                result.violations.push(format!("{who} was {} and then {}", before.phase, seen.phase));
            }
            if before.ending && !seen.ending {
                result.violations.push(format!("{who} lost its deletion timestamp"));
            }
        }
    }
    result.checked += pods.len();
    result
}

fn is_final(phase: &str) -> bool {
    matches!(phase, "Succeeded" | "Failed")
}

/// Checks that no pod ever had two running sandboxes or two running containers with the same name, and that no ordinal
/// of a StatefulSet had two running pods.
pub fn check_no_duplicate_containers(record: &History) -> Findings {
    let found = record.duplicate_containers.iter().filter(|duplicate| !is_caused_by_restore(record, duplicate));
    Findings {
        checked: record.container_inspections,
        violations: found.map(|one| format!("{} after {} s", one.description, one.at / 1_000_000)).collect(),
        ..Findings::default()
    }
}

/// Returns whether a recent restore may have lost the binding of one of the pods. The restored cluster cannot know of
/// such a pod, which runs until its node has reconnected.
fn is_caused_by_restore(record: &History, duplicate: &ObservedDuplicateContainer) -> bool {
    let first_bound = |uid: &String| record.pods.iter().find(|seen| seen.uid == *uid && !seen.node.is_empty());
    record.restores.iter().any(|restore| {
        let is_lost =
            |uid: &String| first_bound(uid).is_none_or(|seen| (restore.saved..restore.restored).contains(&seen.at));
        (restore.lost..restore.restored.saturating_add(RECONNECT_MICROS)).contains(&duplicate.at)
            && duplicate.pod_uids.iter().any(is_lost)
    })
}

/// A running container, as its runtime lists it.
pub struct ListedContainer {
    pub pod_uid: String,
    /// The container's name in its pod. Empty for a sandbox.
    pub name: String,
    pub pod_name: String,
}

/// Returns the containers that occur more than once. Pods are identified by uid, and those of StatefulSets by name.
pub fn find_duplicates(containers: &[ListedContainer], at: Micros) -> Vec<ObservedDuplicateContainer> {
    let mut instances: BTreeMap<(&str, &str), Vec<String>> = BTreeMap::new();
    for ListedContainer { pod_uid, name, pod_name } in containers {
        let identity = if name == STATEFUL_CONTAINER { pod_name } else { pod_uid };
        instances.entry((identity.as_str(), name.as_str())).or_default().push(pod_uid.clone());
    }
    let many = instances.into_iter().filter(|(_, pod_uids)| pod_uids.len() > 1);
    many.map(|((pod, name), mut pod_uids)| {
        let what = if name.is_empty() { "the sandbox" } else { name };
        let description = format!("{what} of pod {pod} runs {} times", pod_uids.len());
        pod_uids.sort_unstable();
        pod_uids.dedup();
        ObservedDuplicateContainer { at, description, pod_uids }
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::RecordedSnapshotRestore;

    /// Returns the duplicates at time 20 among containers with these pod uids and names. All pods have one name.
    fn duplicates(all: &[(&str, &str)]) -> Vec<ObservedDuplicateContainer> {
        let listed = |&(uid, name): &(&str, &str)| ListedContainer {
            pod_uid: uid.into(),
            name: name.into(),
            pod_name: "db-0".into(),
        };
        find_duplicates(&Vec::from_iter(all.iter().map(listed)), 20)
    }

    #[test]
    fn duplicate_containers_are_found() {
        assert!(duplicates(&[("1", ""), ("1", "web"), ("2", ""), ("2", "web")]).is_empty());
        assert_eq!(duplicates(&[("1", ""), ("1", "")])[0].description, "the sandbox of pod 1 runs 2 times");
        assert_eq!(duplicates(&[("1", STATEFUL_CONTAINER), ("2", STATEFUL_CONTAINER)])[0].pod_uids, ["1", "2"]);
    }

    #[test]
    fn only_a_binding_that_a_restore_lost_excuses_a_duplicate() {
        let bound = |uid: &str, at| PodObservation {
            at,
            uid: uid.into(),
            name: "db-0".into(),
            node: "n".into(),
            phase: "Running".into(),
            ending: false,
        };
        for (second_bound, violations) in [(5, 1), (11, 0), (16, 1)] {
            let record = History {
                pods: vec![bound("1", 1), bound("2", second_bound)],
                restores: vec![RecordedSnapshotRestore { saved: 10, lost: 12, restored: 15 }],
                duplicate_containers: duplicates(&[("1", STATEFUL_CONTAINER), ("2", STATEFUL_CONTAINER)]),
                ..History::default()
            };
            assert_eq!(check_no_duplicate_containers(&record).violations.len(), violations, "{second_bound}");
        }
    }

    #[test]
    fn a_pod_that_moves_or_is_unbound_is_found() {
        let seen = |uid: &str, node: &str| PodObservation {
            at: 0,
            uid: uid.into(),
            name: "p".into(),
            node: node.into(),
            phase: "Running".into(),
            ending: false,
        };
        let judge = |pods: Vec<PodObservation>, broken: usize| {
            let record = History { pods, ..History::default() };
            assert_eq!(check_pod_transitions(&record).violations.len(), broken, "{:?}", record.pods);
        };
        let check = |all: &[(&str, &str)], broken: usize| {
            judge(all.iter().map(|(uid, node)| seen(uid, node)).collect(), broken);
        };
        let failed = PodObservation { phase: "Failed".into(), ..seen("1", "a") };
        let ending = PodObservation { ending: true, ..seen("1", "a") };
        judge(vec![seen("1", "a"), failed.clone(), failed.clone()], 0);
        judge(vec![failed, seen("1", "a")], 1);
        judge(vec![seen("1", "a"), ending.clone(), ending.clone()], 0);
        judge(vec![ending, seen("1", "a")], 1);
        check(&[("1", ""), ("1", "a"), ("1", "a"), ("2", "b")], 0);
        check(&[("1", "a"), ("1", "b")], 1);
        check(&[("1", "a"), ("1", "")], 1);
    }
}
