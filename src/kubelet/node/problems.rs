//! Turns the node's raised problems (`rpc::node_problems`) into an annotation, Node conditions and Events.
//!
//! **Invariant:** a type has no condition until it is first raised. After that it has one, True or False, until the
//! process ends.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use base::health::Conditions;
use jiff::Timestamp;
use problem::{Problem, Severity, Subject, node};
use rpc::node_problems::NodeCheck;
use serde_json::{Value, json};

/// The reason of a cleared condition and of its Event.
const RESOLVED: &str = "ProblemResolved";
const MAX_MESSAGE_BYTES: usize = 2048;

/// An Event that reports that a node problem was raised, changed or resolved.
#[derive(Debug, PartialEq, Eq)]
pub struct NodeProblemEvent {
    /// The Event's type: `Warning` or `Normal`.
    pub kind: &'static str,
    /// The Event's machine-readable reason.
    pub reason: &'static str,
    /// The Event's human-readable message.
    pub message: String,
}

struct NodeProblemCondition {
    /// The first one gives the reason. The condition is False if there is none.
    problems: Vec<Problem>,
    last_transition: Timestamp,
}

/// The conditions of all problems that this process has raised, by type.
#[derive(Default)]
pub struct NodeProblemConditions(BTreeMap<&'static str, NodeProblemCondition>);

impl NodeProblemConditions {
    /// Brings the conditions up to date. Returns Events for the problems that were raised, changed or resolved.
    pub fn update(&mut self, raised: &Conditions<NodeCheck>, now: Timestamp) -> Vec<NodeProblemEvent> {
        let mut events = Vec::new();
        for kind in node::CONDITIONS {
            let problems = problems_of(kind, raised);
            if problems.is_empty() && !self.0.contains_key(kind) {
                continue;
            }

            let absent = NodeProblemCondition { problems: Vec::new(), last_transition: now };
            let condition = self.0.entry(kind).or_insert(absent);
            if condition.problems.is_empty() != problems.is_empty() {
                condition.last_transition = now;
            }
            events.extend(changes(kind, &condition.problems, &problems));
            condition.problems = problems;
        }
        events
    }

    /// Returns the entries for `status.conditions`.
    pub fn to_json(&self, now: Timestamp) -> impl Iterator<Item = Value> {
        node::CONDITIONS.into_iter().filter_map(move |kind| {
            let condition = self.0.get(kind)?;
            let (status, reason, message) = match condition.problems.first() {
                Some(first) => ("True", first.code.as_str(), joined_message(&condition.problems)),
                None => ("False", RESOLVED, resolved_message(kind)),
            };
            Some(json!({
                "type": kind, "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": objects::meta::format_time(now),
                "lastTransitionTime": objects::meta::format_time(condition.last_transition),
            }))
        })
    }
}

/// Returns the value of [`node::ANNOTATION`] for the node `name`, or `None` if it has no problem. The least severe
/// problems are left out if they do not fit.
pub fn annotation(raised: &Conditions<NodeCheck>, name: &str) -> Option<String> {
    let mut problems = Vec::from_iter(raised.iter().map(|(_, problem)| problem.clone().about(Subject::node(name))));
    problems.sort_by_key(|problem| Reverse(problem.severity));
    while !problems.is_empty() {
        let text = json!(problems).to_string();
        if text.len() <= node::MAX_ANNOTATION_BYTES {
            return Some(text);
        }
        problems.pop();
    }
    None
}

/// Returns the problems of the condition `kind`, most severe first. A port in use precedes them all, because the
/// Ingress controller reads it from the reason.
fn problems_of(kind: &str, raised: &Conditions<NodeCheck>) -> Vec<Problem> {
    let mut found = Vec::from_iter(raised.iter().filter(|(check, _)| check.condition() == kind));
    // A notice is no fault, so it appears only in the annotation.
    found.retain(|(_, problem)| problem.severity != Severity::Notice);
    found.sort_by_key(|(check, problem)| (*check != NodeCheck::IngressPort, Reverse(problem.severity)));
    found.into_iter().map(|(_, problem)| problem.clone()).collect()
}

/// Returns the Events for a change of the problems of the condition `kind`.
fn changes(kind: &str, old: &[Problem], new: &[Problem]) -> Vec<NodeProblemEvent> {
    let resolved = |message| NodeProblemEvent { kind: "Normal", reason: RESOLVED, message };
    if new.is_empty() && !old.is_empty() {
        return vec![resolved(resolved_message(kind))];
    }

    let added = Vec::from_iter(new.iter().filter(|problem| !old.contains(problem)));
    let mut events = Vec::new();
    for gone in old.iter().filter(|problem| !new.contains(problem)) {
        let is_replaced = added.iter().any(|problem| problem.code == gone.code);
        if !is_replaced {
            events.push(resolved(format!("{} is resolved: {}", gone.code, gone.message)));
        }
    }
    for problem in added {
        events.push(NodeProblemEvent { kind: "Warning", reason: problem.code.as_str(), message: problem.to_string() });
    }
    events
}

fn joined_message(problems: &[Problem]) -> String {
    let texts = Vec::from_iter(problems.iter().map(Problem::to_string));
    problem::truncate(texts.join("; "), MAX_MESSAGE_BYTES)
}

fn resolved_message(kind: &str) -> String {
    format!("{kind} is resolved")
}

#[cfg(test)]
mod tests {
    use problem::Code;
    use rpc::node_problems::NodeProblemRegistry;

    use super::*;

    fn fault(code: Code, message: &str) -> Problem {
        Problem::new(code, message, "Repair it").since(1)
    }

    #[test]
    fn two_problems_of_one_condition_do_not_hide_each_other() {
        let problems = NodeProblemRegistry::default();
        let mut conditions = NodeProblemConditions::default();
        let mut expect = |event: &str, reason: &str, message: &str| {
            let events = conditions.update(&problems.current(), Timestamp::UNIX_EPOCH);
            assert_eq!(Vec::from_iter(events.iter().map(|event| event.reason)), [event]);
            let condition = conditions.to_json(Timestamp::UNIX_EPOCH).next().expect("a condition");
            assert_eq!(condition["reason"], reason);
            assert_eq!(condition["message"], message);
        };

        problems.raise(NodeCheck::IngressPort, fault(Code::HTTPPortInUse, "port"));
        expect("HTTPPortInUse", "HTTPPortInUse", "port. Repair it");
        problems.raise(NodeCheck::Ingress, fault(Code::EdgeFailing, "edge"));
        expect("EdgeFailing", "HTTPPortInUse", "port. Repair it; edge. Repair it");
        problems.clear(NodeCheck::IngressPort);
        expect(RESOLVED, "EdgeFailing", "edge. Repair it");
    }

    #[test]
    fn the_annotation_is_bounded_and_keeps_the_most_severe_problem_whole() {
        let problems = NodeProblemRegistry::default();
        assert_eq!(annotation(&problems.current(), "a"), None);

        for disk in 0..30 {
            problems.about(&disk.to_string()).raise(NodeCheck::Disk, fault(Code::DiskSlow, &"x".repeat(1000)));
        }
        let stall = fault(Code::LoopStalled, "it hangs");
        problems.raise(NodeCheck::Loop, stall.clone());

        let text = annotation(&problems.current(), "a").expect("an annotation");
        assert!(text.len() <= node::MAX_ANNOTATION_BYTES);
        let sent: Vec<Problem> = serde_json::from_str(&text).expect("problems");
        assert_eq!(sent[0], stall.about(Subject::node("a")));
    }

    #[test]
    fn every_condition_is_documented() {
        let docs = include_str!("../../../docs/reference/node-conditions.md");
        for kind in node::CONDITIONS {
            assert!(docs.contains(&format!("\n| `{kind}` |")), "{kind}");
        }
    }

    #[test]
    fn only_changes_produce_events_and_transitions() {
        let problems = NodeProblemRegistry::default();
        let mut conditions = NodeProblemConditions::default();
        let mut step = |second| {
            let now = Timestamp::from_second(second).expect("a time");
            let events = conditions.update(&problems.subscribe().borrow(), now);
            let all = conditions.to_json(now).map(|one| json!([one["type"], one["status"], one["lastTransitionTime"]]));
            (Vec::from_iter(events.iter().map(|event| event.kind)), Vec::from_iter(all))
        };
        assert_eq!(step(0), (vec![], vec![]));
        let raised = vec![json!(["DNSProblem", "True", "1970-01-01T00:00:01Z"])];
        problems.raise(NodeCheck::Dns, fault(Code::DNSUnreachable, "first"));
        assert_eq!(step(1), (vec!["Warning"], raised.clone()));
        problems.raise(NodeCheck::Dns, fault(Code::DNSUnreachable, "first"));
        assert_eq!(step(2), (vec![], raised.clone()));
        problems.raise(NodeCheck::Dns, fault(Code::DNSUnreachable, "second"));
        assert_eq!(step(3), (vec!["Warning"], raised));
        problems.clear(NodeCheck::Dns);
        assert_eq!(step(4), (vec!["Normal"], vec![json!(["DNSProblem", "False", "1970-01-01T00:00:04Z"])]));
        assert_eq!(step(5).0, Vec::<&str>::new());
    }

    #[test]
    fn a_notice_is_reported_without_a_condition_or_an_event() {
        let registry = NodeProblemRegistry::default();
        registry.raise(NodeCheck::RuntimeConfiguration, fault(Code::LiveRestoreOff, "it is off"));
        let mut conditions = NodeProblemConditions::default();
        assert!(conditions.update(&registry.current(), Timestamp::UNIX_EPOCH).is_empty());
        assert_eq!(conditions.to_json(Timestamp::UNIX_EPOCH).count(), 0);
        assert!(annotation(&registry.current(), "a").is_some_and(|text| text.contains("LiveRestoreOff")));
    }
}
