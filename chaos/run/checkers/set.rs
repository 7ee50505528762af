//! Checks sets. An acknowledged element is in every later list, on any master. No list contains an element before its
//! creation began, or one whose creation certainly failed.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::Findings;
use crate::run::history::{ClientRequest, History, Micros, Operation, Outcome, RecordedSnapshotRestore};

/// The creation history of one element of a set.
#[derive(Default)]
struct ElementHistory {
    begun: Micros,
    acknowledged: Option<Micros>,
    possible: bool,
    times: usize,
}

/// Checks every set of the `set` workload.
pub fn check_sets(record: &History) -> Findings {
    let mut sets: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for one in record.operations.iter().filter(|one| one.workload == "set") {
        sets.entry(&one.object).or_default().push(one);
    }
    let mut result = Findings::default();
    for (set, history) in sets {
        check_set(set, &history, &record.restores, &mut result);
    }
    result
}

/// Returns whether a restore may have removed a write acknowledged at `acknowledged` from a list that began at `begun`.
fn may_be_rolled_back(restores: &[RecordedSnapshotRestore], acknowledged: Micros, begun: Micros) -> bool {
    restores.iter().any(|restore| (restore.saved..restore.restored).contains(&acknowledged) && restore.lost <= begun)
}

fn check_set(set: &str, history: &[&Operation], restores: &[RecordedSnapshotRestore], result: &mut Findings) {
    let mut elements: BTreeMap<&str, ElementHistory> = BTreeMap::new();
    for one in history {
        let ClientRequest::Create(name) = &one.call else { continue };
        let element =
            elements.entry(name).or_insert_with(|| ElementHistory { begun: one.begun, ..ElementHistory::default() });
        match &one.outcome {
            Outcome::Done(_) => {
                element.times += 1;
                element.acknowledged = Some(element.acknowledged.unwrap_or(Micros::MAX).min(one.end()));
                element.possible = true;
            }
            Outcome::Unknown(_) => element.possible = true,
            _ => {}
        }
    }
    result.checked += elements.len();
    for (name, element) in elements.iter().filter(|(_, element)| element.times > 1 && restores.is_empty()) {
        result.violations.push(format!("{name} was created {} times", element.times));
    }
    let mut lost: BTreeMap<&str, String> = BTreeMap::new();
    let mut strange: BTreeSet<String> = BTreeSet::new();
    for list in history {
        let Outcome::Names(names, _) = &list.outcome else { continue };
        let names: HashSet<&str> = names.iter().map(String::as_str).collect();
        for (name, element) in &elements {
            let must = |at: Micros| at < list.begun && !may_be_rolled_back(restores, at, list.begun);
            if element.acknowledged.is_some_and(must) && !names.contains(name) {
                let message = || format!("{name} was acknowledged and is missing in a list of {set} on {}", list.on);
                lost.entry(name).or_insert_with(message);
            }
        }
        for name in names {
            match elements.get(name) {
                None => drop(strange.insert(format!("{name} is in {set} and nobody created it"))),
                Some(element) if !element.possible => {
                    strange.insert(format!("{name} certainly failed and is in {set}"));
                }
                Some(element) if element.begun > list.end() => {
                    strange.insert(format!("{name} was in {set} before it was created"));
                }
                Some(_) => {}
            }
        }
    }
    result.violations.extend(lost.into_values());
    result.violations.extend(strange);
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violations, failed, operation, rejected, unknown};
    use super::*;

    fn calls(all: &[((u64, u64), &str, Outcome)]) -> Vec<Operation> {
        let call = |name: &str| {
            if name.is_empty() { ClientRequest::List } else { ClientRequest::Create(name.into()) }
        };
        all.iter()
            .map(|(times, name, outcome)| operation("set", "c", "s", *times, call(name), outcome.clone()))
            .collect()
    }

    fn names(all: &[&str]) -> Outcome {
        Outcome::Names(all.iter().map(|name| (*name).to_owned()).collect(), 9)
    }

    #[test]
    fn good_histories_pass() {
        assert_violations(check_sets, vec![], 0);
        let usual = [
            ((0, 1), "a", Outcome::Done(1)),
            ((2, 3), "b", unknown()),
            ((2, 6), "c", Outcome::Done(2)),
            ((4, 5), "", names(&["a", "b"])),
            ((7, 8), "a", rejected()),
            ((9, 10), "d", failed()),
            ((11, 12), "", names(&["a", "b", "c"])),
        ];
        assert_violations(check_sets, calls(&usual), 0);
    }

    #[test]
    fn a_restore_rolls_back_only_writes_after_its_snapshot() {
        let all = [
            ((0, 1), "a", Outcome::Done(1)),
            ((4, 5), "b", Outcome::Done(2)),
            ((6, 7), "", names(&["a", "b"])),
            ((20, 21), "", names(&["a"])),
        ];
        let result = |restores: Vec<RecordedSnapshotRestore>, all: &[((u64, u64), &str, Outcome)]| {
            check_sets(&History { operations: calls(all), restores, ..History::default() }).violations.len()
        };
        assert_eq!(result(vec![], &all), 1);
        let restore = |saved, lost| RecordedSnapshotRestore { saved, lost, restored: lost + 1 };
        assert_eq!(result(vec![restore(3, 10)], &all), 0);
        // An element that the snapshot must contain, and one that was missing before the cluster was lost.
        let early = [((0, 1), "a", Outcome::Done(1)), ((20, 21), "", names(&[]))];
        assert_eq!(result(vec![restore(3, 10)], &early), 1);
        assert_eq!(result(vec![restore(0, 30)], &early), 1);
        // Writes that the restored cluster acknowledged must not be lost.
        let late = [((12, 13), "a", Outcome::Done(1)), ((20, 21), "", names(&[]))];
        assert_eq!(result(vec![restore(3, 10)], &late), 1);
    }

    #[test]
    fn known_bad_histories_fail() {
        assert_violations(check_sets, calls(&[((0, 1), "a", Outcome::Done(1)), ((2, 3), "", names(&[]))]), 1);
        assert_violations(check_sets, calls(&[((0, 1), "a", failed()), ((2, 3), "", names(&["a"]))]), 1);
        assert_violations(check_sets, calls(&[((0, 1), "", names(&["x"]))]), 1);
        assert_violations(check_sets, calls(&[((0, 1), "", names(&["a"])), ((2, 3), "a", Outcome::Done(1))]), 1);
        assert_violations(check_sets, calls(&[((0, 1), "a", Outcome::Done(1)), ((2, 3), "a", Outcome::Done(2))]), 1);
    }
}
