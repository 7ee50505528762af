//! Reads the problems that a node has reported about itself.
//!
//! **Invariant:** a node is not trusted. It speaks only about itself, in bounded texts, and cannot declare an outage.

use k8s_openapi::api::core::v1::{Node, NodeCondition};
use objects::typed::{self, items, text};
use problem::node::{ANNOTATION, CLIENT_PREFIX, CONDITIONS, MAX_ANNOTATION_BYTES};
use problem::{Code, Problem, Severity, Subject};
use state::{Key, Record, State};

use crate::object::conditions::{Condition as _, ConditionStatus};
use crate::object::header::{ClaimHeader, PodHeader};
use crate::object::record;

/// Maximum number of problems of one node.
const MAX_PROBLEMS: usize = 32;

/// Returns at most 32 problems of the Node `name`: those in its annotation, and those that only a condition states,
/// such as a pressure or the finding of another program. They are out of date if the node is silent.
pub fn reported(name: &str, node: &Node) -> Vec<Problem> {
    let mut problems = from_annotation(node).unwrap_or_default();
    let annotated = Vec::from_iter(problems.iter().map(|problem| problem.code));

    for condition in node.status.iter().flat_map(|status| items(&status.conditions)) {
        let is_summary = !annotated.is_empty() && CONDITIONS.contains(&condition.kind());
        if is_summary {
            continue;
        }
        let is_new = |problem: &Problem| problem.code == Code::Unknown || !annotated.contains(&problem.code);
        problems.extend(from_condition(name, condition).filter(is_new));
    }
    problems.into_iter().take(MAX_PROBLEMS).map(|problem| restrict(problem, name)).collect()
}

/// Returns whether the node `name` reports that the data of a claim's volume is missing.
pub(crate) fn misses_data(state: &State, name: &str, claim: &Record) -> bool {
    let Some(node) = state.get(&Key::node(name)).and_then(|node| record::decode_or_skip(node)) else { return false };
    let volume = ClaimHeader::new(claim).volume_name();
    let names_volume = |problem: &Problem| problem.message.split([' ', ',']).any(|word| word == volume);
    !volume.is_empty()
        && reported(name, &node).iter().any(|one| one.code == Code::VolumeDataMissing && names_volume(one))
}

/// Adds the pod's name to a report that one of the node's addresses fills the connection table. The proxy, which finds
/// the address, does not know all pods.
pub(crate) fn name_client(state: &State, node: &str, problem: &mut Problem) {
    let Some((_, address)) = problem.message.rsplit_once(CLIENT_PREFIX) else { return };
    let has_address = |pod: PodHeader<'_>| {
        !pod.is_finished() && !pod.uses_host_network() && pod.addresses().any(|own| own == address)
    };
    let client = state.on_node(node).find(|key| state.get(key).is_some_and(|pod| has_address(PodHeader::new(pod))));
    if let Some(key) = client {
        let message = format!("{} (pod {}/{})", problem.message, key.namespace, key.name);
        problem.message = problem::truncate(message, problem::MAX_TEXT_BYTES);
    }
}

/// Returns `None` if the annotation is absent, too long or damaged. The conditions then stand in for it.
fn from_annotation(node: &Node) -> Option<Vec<Problem>> {
    let text = typed::annotation(&node.metadata, ANNOTATION)?;
    if text.len() > MAX_ANNOTATION_BYTES {
        return None;
    }
    serde_json::from_str(text).ok()
}

fn from_condition(name: &str, condition: &NodeCondition) -> Option<Problem> {
    let kind = condition.kind();
    let failing_status = if kind == "Ready" { ConditionStatus::False } else { ConditionStatus::True };
    if condition.status() != Some(failing_status) {
        return None;
    }

    let reason = Code::from_name(text(&condition.reason));
    let message = text(&condition.message);
    let describe = format!("See the node's conditions and Events with `kubectl describe node {name}`");
    let problem = match kind {
        "Ready" if reason == Code::ContainerRuntimeNotReady => {
            let remedy = format!("Start Docker on {name} with `systemctl start docker`, or run `hactl doctor` there");
            Problem::new(reason, message, remedy)
        }
        "Ready" if reason == Code::NetworkNotReady => {
            Problem::new(reason, message, format!("Run `hactl doctor` on {name}, and correct what it finds"))
        }
        "MemoryPressure" => Problem::new(
            Code::MemoryPressure,
            "it is short of memory",
            "Give its largest pods memory requests and limits, or add memory or nodes",
        ),
        "DiskPressure" => Problem::new(
            Code::DiskPressure,
            "it is short of disk space or inodes, and accepts no new pods",
            format!("Enlarge the disk or free space; `hactl doctor` on {name} names the disk"),
        ),
        "PIDPressure" => Problem::new(
            Code::PIDPressure,
            "it is short of process IDs, and accepts no new pods",
            format!("Stop the program that leaks processes or threads; `ps -eLf` on {name} lists them"),
        ),
        _ if CONDITIONS.contains(&kind) => Problem::new(reason, message, describe),
        _ if kind.ends_with("Problem") => Problem::new(Code::Unknown, format!("{kind}: {message}"), describe),
        _ => return None,
    };
    let since = condition.since().map(|time| time.0.as_second());
    Some(Problem { since, ..problem })
}

/// Reduces `problem` to what the node `name` may claim.
fn restrict(problem: Problem, name: &str) -> Problem {
    let Problem { code, severity, since, message, remedy, .. } = problem;
    let code = if code.is_reported_by_nodes() { code } else { Code::Unknown };
    Problem {
        subject: Subject::node(name),
        severity: severity.min(Severity::Degraded),
        since: since.filter(|seconds| *seconds >= 0),
        ..Problem::new(code, message, remedy)
    }
}

#[cfg(test)]
mod tests {
    use objects::typed::TypedJson;
    use serde_json::json;
    use state::resource::PODS;

    use super::*;
    use crate::harness::{ControllerTestHarness, pod};

    fn node(annotation: &str, conditions: &[[&str; 3]]) -> Node {
        let to_json = |[kind, status, reason]: &[&str; 3]| json!({"type": kind, "status": status, "reason": reason});
        let conditions = Vec::from_iter(conditions.iter().map(to_json));
        let node = json!({"metadata": {"annotations": {ANNOTATION: annotation}}, "status": {"conditions": conditions}});
        Node::from_json(&node).expect("a Node")
    }

    #[test]
    fn a_problem_arrives_unchanged_and_once() {
        let code = Code::ContainerRuntimeNotReady;
        let sent = [Problem::new(code, "no cgroup", "Restart it").about(Subject::node("a")).since(7)];
        let conditions = [["RuntimeProblem", "True", code.as_str()], ["Ready", "False", code.as_str()]];
        assert_eq!(reported("a", &node(&json!(sent).to_string(), &conditions)), sent);
    }

    #[test]
    fn conditions_state_what_the_annotation_does_not() {
        for (condition, expected) in [
            (["DNSProblem", "True", "DNSUnreachable"], Some(Code::DNSUnreachable)),
            (["DNSProblem", "True", "QuorumLost"], Some(Code::Unknown)),
            (["DiskProblem", "True", "DatabaseRolledBack"], Some(Code::Unknown)),
            (["DNSProblem", "False", "ProblemResolved"], None),
            (["KernelProblem", "True", "DiskFull"], Some(Code::Unknown)),
            (["DiskPressure", "True", "KubeletHasDiskPressure"], Some(Code::DiskPressure)),
            (["PIDPressure", "True", "KubeletHasInsufficientPID"], Some(Code::PIDPressure)),
            (["PIDPressure", "False", "KubeletHasSufficientPID"], None),
            (["Ready", "False", "ContainerRuntimeNotReady"], Some(Code::ContainerRuntimeNotReady)),
            (["Ready", "False", "NetworkNotReady"], Some(Code::NetworkNotReady)),
            (["Ready", "False", "KubeletNotReady"], None),
            (["Ready", "True", "KubeletReady"], None),
        ] {
            let problems = reported("a", &node("damaged", &[condition]));
            assert_eq!(problems.first().map(|problem| problem.code), expected, "{condition:?}");
        }
    }

    #[test]
    fn a_node_speaks_only_about_itself_and_within_limits() {
        let plain = Problem::new(Code::DiskFull, "full", "Free space");
        let mut forged = plain.clone().about(Subject::master("b")).with_severity(Severity::Outage).since(i64::MIN);
        forged.consequences.push(plain.clone());
        let sent = vec![forged; MAX_PROBLEMS + 1];

        let problems = reported("a", &node(&json!(sent).to_string(), &[]));
        assert_eq!(problems, vec![plain.about(Subject::node("a")); MAX_PROBLEMS]);
    }

    #[test]
    fn a_node_can_name_only_its_own_pod_as_the_client_that_fills_the_connection_table() {
        let mut world = ControllerTestHarness::with_nodes(2);
        let key = world.create(PODS, pod("hog", json!({"nodeName": "node-1"})));
        world.settle();
        let hog = world.object(&key);
        let own = hog["status"]["podIP"].as_str().unwrap();
        for (name, address, is_named) in [("node-1", own, true), ("node-2", own, false), ("node-1", "192.0.2.1", false)]
        {
            let mut report = Problem::new(Code::ConntrackFull, format!("full; {CLIENT_PREFIX}{address}"), "Raise it");
            name_client(&world.state, name, &mut report);
            assert_eq!(report.message.ends_with("(pod default/hog)"), is_named, "{report}");
        }
    }
}
