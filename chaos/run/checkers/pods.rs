//! Checks the pod observations from watches and from the container runtimes.

use std::collections::BTreeMap;

use super::ChaosCheckerFindings;
use crate::run::history::{ChaosRunHistory, ObservedPodNodeAndPhase};

/// Checks that a pod's node, terminal phase and deletion timestamp never change once set.
pub fn check_pod_transitions(record: &ChaosRunHistory) -> ChaosCheckerFindings {
    let mut pods: BTreeMap<&str, &ObservedPodNodeAndPhase> = BTreeMap::new();
    let mut result = ChaosCheckerFindings::default();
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

/// Checks that no pod ever had two running sandboxes, or two running containers with the same name.
pub fn check_no_duplicate_containers(record: &ChaosRunHistory) -> ChaosCheckerFindings {
    ChaosCheckerFindings {
        checked: record.container_inspections,
        violations: record.duplicate_containers.clone(),
        ..ChaosCheckerFindings::default()
    }
}

/// Describes the containers that occur more than once in a list of pod uids and container names.
pub fn find_duplicates(containers: &[(String, String)]) -> Vec<String> {
    let mut counts: BTreeMap<&(String, String), usize> = BTreeMap::new();
    for container in containers {
        *counts.entry(container).or_default() += 1;
    }
    let many = counts.into_iter().filter(|(_, count)| *count > 1);
    many.map(|((uid, name), count)| {
        let what = if name.is_empty() { "the sandbox" } else { name };
        format!("{what} of pod {uid} runs {count} times")
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_containers_are_found() {
        let all = |list: &[(&str, &str)]| -> Vec<(String, String)> {
            list.iter().map(|(uid, name)| ((*uid).to_owned(), (*name).to_owned())).collect()
        };
        assert_eq!(find_duplicates(&all(&[("1", ""), ("1", "web"), ("2", "")])), Vec::<String>::new());
        assert_eq!(find_duplicates(&all(&[("1", ""), ("1", "")])), ["the sandbox of pod 1 runs 2 times"]);
        let record = ChaosRunHistory {
            container_inspections: 3,
            duplicate_containers: vec!["x".into()],
            ..ChaosRunHistory::default()
        };
        assert_eq!(
            (check_no_duplicate_containers(&record).checked, check_no_duplicate_containers(&record).violations.len()),
            (3, 1)
        );
    }

    #[test]
    fn a_pod_that_moves_or_is_unbound_is_found() {
        let seen = |uid: &str, node: &str| ObservedPodNodeAndPhase {
            at: 0,
            uid: uid.into(),
            name: "p".into(),
            node: node.into(),
            phase: "Running".into(),
            ending: false,
        };
        let judge = |pods: Vec<ObservedPodNodeAndPhase>, broken: usize| {
            let record = ChaosRunHistory { pods, ..ChaosRunHistory::default() };
            assert_eq!(check_pod_transitions(&record).violations.len(), broken, "{:?}", record.pods);
        };
        let check = |all: &[(&str, &str)], broken: usize| {
            judge(all.iter().map(|(uid, node)| seen(uid, node)).collect(), broken);
        };
        let failed = ObservedPodNodeAndPhase { phase: "Failed".into(), ..seen("1", "a") };
        let ending = ObservedPodNodeAndPhase { ending: true, ..seen("1", "a") };
        judge(vec![seen("1", "a"), failed.clone(), failed.clone()], 0);
        judge(vec![failed, seen("1", "a")], 1);
        judge(vec![seen("1", "a"), ending.clone(), ending.clone()], 0);
        judge(vec![ending, seen("1", "a")], 1);
        check(&[("1", ""), ("1", "a"), ("1", "a"), ("2", "b")], 0);
        check(&[("1", "a"), ("1", "b")], 1);
        check(&[("1", "a"), ("1", "")], 1);
    }
}
