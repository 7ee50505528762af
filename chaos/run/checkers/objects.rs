//! Checks the objects in the final state through the API. These are the invariants of `control::invariants`, verified
//! from outside.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use crate::run::history::{History, ObjectSummary};

/// Checks that uids and allocations (ClusterIP, node port, pod CIDR) are unique, and that referenced owners, nodes and
/// namespaces exist.
pub fn check_objects(record: &History) -> Findings {
    let all = &record.final_state.objects;
    let mut result = Findings { checked: all.len(), ..Findings::default() };
    let mut holders: BTreeMap<String, &ObjectSummary> = BTreeMap::new();
    for one in all {
        for claim in one.allocations.iter().cloned().chain([format!("the uid {}", one.uid)]) {
            if let Some(other) = holders.insert(claim.clone(), one) {
                result.violations.push(format!("{claim} belongs to {} and to {}", other.name(), one.name()));
            }
        }
    }
    let uids: BTreeSet<&str> = all.iter().map(|one| one.uid.as_str()).collect();
    let named = |resource: &str| -> BTreeSet<&str> {
        all.iter().filter(|one| one.resource == resource).map(|one| one.name.as_str()).collect()
    };
    let nodes = named("nodes");
    let namespaces = named("namespaces");
    for one in all {
        if !one.owners.is_empty() && !one.owners.iter().any(|owner| uids.contains(owner.as_str())) {
            result.violations.push(format!("no owner of {} is left", one.name()));
        }
        if !one.node.is_empty() && !nodes.contains(one.node.as_str()) {
            result.violations.push(format!("{} is bound to {}, which is not there", one.name(), one.node));
        }
        if !one.namespace.is_empty() && !namespaces.contains(one.namespace.as_str()) {
            result.violations.push(format!("{} is in a namespace that is not there", one.name()));
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::history::FinalState;

    fn shown(resource: &str, name: &str, change: impl FnOnce(&mut ObjectSummary)) -> ObjectSummary {
        let namespace = if matches!(resource, "nodes" | "namespaces") { "" } else { "default" };
        let mut one = ObjectSummary {
            resource: resource.into(),
            namespace: namespace.into(),
            name: name.into(),
            uid: format!("{resource}-{name}"),
            ..ObjectSummary::default()
        };
        change(&mut one);
        one
    }

    #[test]
    fn each_invariant_violation_is_found() {
        let check = |more: Vec<ObjectSummary>, broken: usize| {
            let mut objects = vec![
                shown("namespaces", "default", |_| {}),
                shown("nodes", "n1", |one| one.allocations = vec!["the pod range 10.1.0.0/24".into()]),
                shown("services", "a", |one| one.allocations = vec!["the ClusterIP 10.0.0.1".into()]),
            ];
            objects.extend(more);
            let result = check_objects(&History {
                final_state: FinalState { objects, ..FinalState::default() },
                ..History::default()
            });
            assert_eq!(result.violations.len(), broken, "{:?}", result.violations);
        };
        check(vec![], 0);
        check(vec![shown("pods", "p", |one| (one.node, one.owners) = ("n1".into(), vec!["services-a".into()]))], 0);
        check(vec![shown("services", "b", |one| one.allocations = vec!["the ClusterIP 10.0.0.1".into()])], 1);
        check(vec![shown("services", "b", |one| one.uid = "services-a".into())], 1);
        check(vec![shown("pods", "p", |one| one.owners = vec!["gone".into()])], 1);
        check(vec![shown("pods", "p", |one| one.node = "n2".into())], 1);
        check(vec![shown("pods", "p", |one| one.namespace = "gone".into())], 1);
    }
}
