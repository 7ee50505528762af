//! Turns the node's raised problems (`rpc::node_problems`) into Node conditions and Events.
//!
//! **Invariant:** a type has no condition until it is first raised. After that it has one, True or False, until the
//! process ends.

use std::collections::BTreeMap;

use base::health::{Condition, Conditions};
use jiff::Timestamp;
use rpc::node_problems::NodeProblemType;
use serde_json::{Value, json};

/// The reason of a cleared condition and of its Event.
const RESOLVED: &str = "ProblemResolved";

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
    /// `None` when the problem was cleared.
    problem: Option<Condition>,
    last_transition: Timestamp,
}

/// The conditions of all problems that this process has raised.
#[derive(Default)]
pub struct NodeProblemConditions(BTreeMap<NodeProblemType, NodeProblemCondition>);

impl NodeProblemConditions {
    /// Brings the conditions up to date and returns one Event for each that changed.
    pub fn update(&mut self, raised: &Conditions<NodeProblemType>, now: Timestamp) -> Vec<NodeProblemEvent> {
        let mut events = Vec::new();
        for kind in NodeProblemType::ALL {
            let old = self.0.get(kind);
            let new = raised.get(*kind);
            if old.and_then(|old| old.problem.as_ref()) == new.as_ref() {
                continue;
            }
            let same_status = old.filter(|old| old.problem.is_some() == new.is_some());
            let last_transition = same_status.map_or(now, |old| old.last_transition);
            self.0.insert(*kind, NodeProblemCondition { problem: new.clone(), last_transition });
            events.push(match new {
                Some(new) => NodeProblemEvent { kind: "Warning", reason: new.reason, message: new.message },
                None => NodeProblemEvent { kind: "Normal", reason: RESOLVED, message: resolved_message(*kind) },
            });
        }
        events
    }

    /// Returns the entries for `status.conditions`.
    pub fn to_json(&self, now: Timestamp) -> impl Iterator<Item = Value> {
        self.0.iter().map(move |(kind, condition)| {
            let (status, reason, message) = match &condition.problem {
                Some(problem) => ("True", problem.reason, problem.message.clone()),
                None => ("False", RESOLVED, resolved_message(*kind)),
            };
            json!({
                "type": kind.condition(), "status": status, "reason": reason, "message": message,
                "lastHeartbeatTime": objects::meta::format_time(now),
                "lastTransitionTime": objects::meta::format_time(condition.last_transition),
            })
        })
    }
}

fn resolved_message(kind: NodeProblemType) -> String {
    format!("{} is resolved", kind.condition())
}

#[cfg(test)]
mod tests {
    use rpc::node_problems::NodeProblemRegistry;

    use super::*;

    #[test]
    fn every_condition_is_documented() {
        let docs = include_str!("../../../docs/reference/node-conditions.md");
        for kind in NodeProblemType::ALL {
            assert!(docs.contains(&format!("\n| `{}` |", kind.condition())), "{kind:?}");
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
        problems.raise(NodeProblemType::DNS, "Unreachable", "first");
        assert_eq!(step(1), (vec!["Warning"], raised.clone()));
        problems.raise(NodeProblemType::DNS, "Unreachable", "first");
        assert_eq!(step(2), (vec![], raised.clone()));
        problems.raise(NodeProblemType::DNS, "Unreachable", "second");
        assert_eq!(step(3), (vec!["Warning"], raised));
        problems.clear(NodeProblemType::DNS);
        assert_eq!(step(4), (vec!["Normal"], vec![json!(["DNSProblem", "False", "1970-01-01T00:00:04Z"])]));
        assert_eq!(step(5).0, Vec::<&str>::new());
    }
}
