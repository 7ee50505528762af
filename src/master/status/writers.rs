//! Finds the pod names and single-writer claims that two nodes use at once, by the statuses of their pods and their
//! reports of stray pods. Pure; its cost grows with the cluster.
//!
//! **Invariant:** the result is only shown. A node can invent what it reports, so nothing acts on it.

use std::collections::{BTreeMap, BTreeSet};

use control::object::header::{NodeHeader, PodHeader};
use control::object::record;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use objects::sharing::SharingMode;
use problem::{Code, Problem, Subject};
use state::resource::{CLAIMS, PODS};
use state::{Key, Record, State};

use crate::sessions::reports;

/// The nodes whose stray pods have each name, or use each claim.
type StrayUsers = BTreeMap<Key, BTreeSet<String>>;

/// Returns a problem for each pod name and each claim that is in use twice in `epoch`.
pub(super) fn problems(state: &State, epoch: u64) -> Vec<Problem> {
    let mut names = StrayUsers::new();
    let mut claims = StrayUsers::new();
    for report in reports::in_service(state).filter(|report| is_reporting(state, &report.node, epoch)) {
        for pod in &report.stray_pods {
            names.entry(PODS.key(&pod.namespace, &pod.name)).or_default().insert(report.node.clone());
            for claim in &pod.claims {
                claims.entry(CLAIMS.key(&pod.namespace, claim)).or_default().insert(report.node.clone());
            }
        }
    }

    let mut problems = Vec::new();
    for (key, strays) in &names {
        let pod = state.get(key).map(|pod| &**pod);
        if let Some(nodes) = several_users(state, epoch, strays, pod, || true) {
            let message = format!("two pods with this name run at once, on the nodes {nodes}");
            problems.push(describe(Subject::object("Pod", &key.namespace, &key.name), message, strays));
        }
    }
    for (key, claim) in state.list(CLAIMS, None) {
        let strays = claims.remove(key).unwrap_or_default();
        let pods = state.pods_with_claim(key).map(|(_, pod)| &**pod);
        if let Some(nodes) = several_users(state, epoch, &strays, pods, || has_single_writer(claim)) {
            let message = format!("this claim allows one writer, but the nodes {nodes} use it at once");
            let subject = Subject::object("PersistentVolumeClaim", &key.namespace, &key.name);
            problems.push(describe(subject, message, &strays));
        }
    }
    problems
}

/// Returns the names of the nodes that are in `strays` or run one of `pods`, if there are at least two and what they
/// use `is_exclusive`.
fn several_users<'a>(
    state: &State,
    epoch: u64,
    strays: &'a BTreeSet<String>,
    pods: impl IntoIterator<Item = &'a Record>,
    is_exclusive: impl FnOnce() -> bool,
) -> Option<String> {
    let pods = Vec::from_iter(pods.into_iter().filter(|pod| PodHeader::new(pod).may_run()));
    let mut nodes = BTreeSet::from_iter(strays.iter().map(String::as_str));
    // Nearly always, the headers show that nothing has to be parsed.
    let mut candidates = nodes.clone();
    candidates.extend(pods.iter().map(|pod| pod.header.node.as_str()));
    if candidates.len() < 2 || !is_exclusive() {
        return None;
    }

    let running = pods.into_iter().filter(|pod| is_reporting(state, &pod.header.node, epoch) && runs_container(pod));
    nodes.extend(running.map(|pod| pod.header.node.as_str()));
    (nodes.len() >= 2).then(|| Vec::from_iter(nodes).join(" and "))
}

/// Returns whether what the state holds about a node's pods is current: the node is not silent, and follows `epoch`.
fn is_reporting(state: &State, name: &str, epoch: u64) -> bool {
    let Some(node) = state.get(&Key::node(name)) else { return false };
    !NodeHeader::new(node).is_unknown() && reports::of_node(state, node).is_none_or(|report| report.epoch == epoch)
}

fn runs_container(pod: &Record) -> bool {
    record::decode_or_skip::<Pod>(pod).is_some_and(|pod| control::object::query::runs_container(&pod))
}

fn has_single_writer(claim: &Record) -> bool {
    let claim = record::decode_or_skip::<PersistentVolumeClaim>(claim);
    claim.is_some_and(|claim| SharingMode::from_claim(&claim) != SharingMode::Any)
}

fn describe(subject: Subject, message: String, strays: &BTreeSet<String>) -> Problem {
    let remedy = match strays.first() {
        Some(node) => format!(
            "Node {node} is stopping its pod. If this outlasts the pod's grace period, shut that machine down. Then \
             check the application's data"
        ),
        None => format!(
            "Delete all but one of its pods, which `kubectl describe pvc -n {} {}` lists. Then check the \
             application's data",
            subject.namespace, subject.name
        ),
    };
    Problem::new(Code::DuplicateWriter, message, remedy).about(subject)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sessions::tests::{cluster, report, store, stray};

    /// Returns a pod of `default` that uses the claim `data`.
    fn pod(name: &str, node: &str, container_state: &str) -> Value {
        let container = json!({"name": "c", "state": {container_state: {}}});
        json!({"metadata": {"name": name, "namespace": "default", "uid": name},
            "spec": {"nodeName": node, "containers": [{"name": "c"}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]},
            "status": {"phase": "Running", "containerStatuses": [container]}})
    }

    fn with_claim(mode: &str, pods: &[Value]) -> State {
        let mut state = cluster();
        let metadata = json!({"name": "data", "namespace": "default", "uid": "data"});
        store(&mut state, "persistentvolumeclaims", &json!({"metadata": metadata, "spec": {"accessModes": [mode]}}));
        for pod in pods {
            store(&mut state, "pods", pod);
        }
        state
    }

    fn found(state: &State, epoch: u64) -> String {
        let problems = problems(state, epoch);
        assert!(problems.iter().all(|problem| problem.code == Code::DuplicateWriter));
        Vec::from_iter(problems.iter().map(|problem| problem.subject.name.as_str())).join(" ")
    }

    #[test]
    fn a_name_or_a_single_writer_claim_on_two_nodes_is_a_problem() {
        let first = pod("db-0", "n1", "running");
        // The claim's mode, the stored pods, the stray pod of `n2`, and the subjects of the problems.
        for (mode, pods, stray_name, expected) in [
            ("ReadWriteOnce", vec![first.clone()], None, ""),
            ("ReadWriteOnce", vec![first.clone()], Some("db-0"), "db-0 data"),
            ("ReadWriteOncePod", vec![first.clone()], Some("second"), "data"),
            ("ReadWriteMany", vec![first.clone()], Some("db-0"), "db-0"),
            ("ReadWriteMany", vec![first.clone()], Some("second"), ""),
            ("ReadWriteOnce", vec![pod("db-0", "n1", "waiting")], Some("db-0"), ""),
            ("ReadWriteOnce", vec![pod("db-0", "n2", "running")], Some("db-0"), ""),
            ("ReadWriteOnce", vec![], Some("db-0"), ""),
            ("ReadWriteOnce", vec![first.clone(), pod("second", "n1", "running")], None, ""),
            ("ReadWriteOnce", vec![first.clone(), pod("second", "n2", "running")], None, "data"),
            ("ReadWriteOnce", vec![first.clone(), pod("second", "n2", "terminated")], None, ""),
        ] {
            let mut state = with_claim(mode, &pods);
            report(&mut state, "n2", 1, Vec::from_iter(stray_name.map(|name| stray("default", name))));
            assert_eq!(found(&state, 1), expected, "{mode} {pods:?} {stray_name:?}");
        }
    }

    #[test]
    fn what_a_silent_node_or_a_snapshot_says_does_not_count() {
        let mut state = with_claim("ReadWriteMany", &[pod("db-0", "n1", "running")]);
        report(&mut state, "n1", 1, Vec::new());
        report(&mut state, "n2", 2, vec![stray("default", "db-0")]);
        assert_eq!(found(&state, 2), "");

        report(&mut state, "n1", 2, Vec::new());
        assert_eq!(found(&state, 2), "db-0");

        let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
        store(&mut state, "nodes", &json!({"metadata": {"name": "n2", "uid": "n2"}, "status": status}));
        assert_eq!(found(&state, 2), "");
    }
}
