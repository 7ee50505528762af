//! Summarizes the Nodes' problem conditions for `hactl cluster status`.
//!
//! **Invariant:** the number of lines depends on the number of causes, not on the number of nodes.

use std::collections::{BTreeMap, BTreeSet};

use control::object::header::NodeReadiness;
use objects::meta;
use rpc::pb;
use serde_json::Value;

/// Maximum number of nodes that one status line names. The rest are counted.
const MAX_NAMED_NODES: usize = 5;
/// Maximum number of different messages printed for one cause. Nodes with further messages are only named.
const MAX_MESSAGES: usize = 4;
/// Maximum number of problems listed for one node.
const MAX_PROBLEMS_PER_NODE: usize = 32;
/// Maximum length of a status line with text from a node, in bytes. Without it, one node could make the status too
/// large to be received.
const MAX_LINE_BYTES: usize = 2500;

/// Describes the nodes that are stored as Ready but have no session, as in the grace period after a start or a restore.
pub fn disconnected(members: &[pb::MemberStatus], nodes: &[pb::NodeSummary]) -> Option<String> {
    let statuses = members.iter().filter_map(|member| member.status.as_ref());
    let connected = BTreeSet::from_iter(statuses.flat_map(|status| &status.nodes));
    let ready = nodes.iter().filter(|node| node.ready == NodeReadiness::Ready.as_str());
    let mut absent = ready.filter(|node| !connected.contains(&node.name));

    let first = &absent.next()?.name;
    let subject = match absent.count() {
        0 => format!("node {first} is"),
        others => format!("node {first} and {others} more are"),
    };
    Some(format!("{subject} shown as ready, but connected to no master: if this lasts, check that hactl runs there"))
}

/// Truncates text that a node has written.
pub fn truncated(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_LINE_BYTES)].to_owned()
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct NodeProblemCause {
    condition: String,
    reason: String,
}

/// The names of the nodes that report problems, grouped by cause and message.
#[derive(Default)]
pub struct NodeProblemSummary(BTreeMap<NodeProblemCause, BTreeMap<String, Vec<String>>>);

impl NodeProblemSummary {
    /// Adds the conditions of a Node that are True and whose type ends in `Problem`.
    pub fn add(&mut self, name: &str, node: &Value) {
        let conditions = meta::list(node, &["status", "conditions"]);
        // The conditions of an unresponsive node are out of date, and the node is reported separately.
        if conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown") {
            return;
        }
        let problems = conditions
            .iter()
            .filter(|condition| condition["status"] == "True" && meta::text(condition, &["type"]).ends_with("Problem"));
        // The line about a node that is not Ready already has the cause.
        let not_ready =
            conditions.iter().find(|condition| condition["type"] == "Ready" && condition["status"] == "False");
        let reported = not_ready.map(|ready| meta::text(ready, &["message"])).filter(|message| !message.is_empty());
        let problems = problems.filter(|condition| reported != Some(meta::text(condition, &["message"])));

        for condition in problems.take(MAX_PROBLEMS_PER_NODE) {
            let [kind, reason, message] = ["type", "reason", "message"].map(|field| meta::text(condition, &[field]));
            let cause = NodeProblemCause { condition: kind.to_owned(), reason: reason.to_owned() };
            let message = if message.is_empty() { kind } else { message };
            self.0.entry(cause).or_default().entry(message.to_owned()).or_default().push(name.to_owned());
        }
    }

    /// Returns the status lines. Within a cause, the messages that most nodes report come first.
    pub fn lines(self) -> Vec<String> {
        let mut lines = Vec::new();
        for (NodeProblemCause { condition, reason }, messages) in self.0 {
            let mut messages = Vec::from_iter(messages);
            messages.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
            let rest = messages.split_off(messages.len().min(MAX_MESSAGES));
            lines.extend(messages.iter().map(|(message, nodes)| format!("{}: {message}", name_nodes(nodes))));
            let rest = Vec::from_iter(rest.into_iter().flat_map(|(_, nodes)| nodes));
            if !rest.is_empty() {
                lines.push(format!(
                    "{}: also {condition} ({reason}); see `kubectl describe node NAME`",
                    name_nodes(&rest)
                ));
            }
        }
        lines
    }
}

fn name_nodes(nodes: &[String]) -> String {
    match nodes.len() {
        1 => format!("node {}", nodes[0]),
        0..=MAX_NAMED_NODES => format!("nodes {}", nodes.join(", ")),
        count => format!("nodes {} and {} more", nodes[..MAX_NAMED_NODES].join(", "), count - MAX_NAMED_NODES),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stored_readiness_counts_only_with_a_session() {
        let status = pb::MemberStatusResponse { nodes: vec!["a".into()], ..Default::default() };
        let members = [pb::MemberStatus { status: Some(status), ..Default::default() }];
        let ready = NodeReadiness::Ready.as_str();
        let nodes =
            ["a", "b"].map(|name| pb::NodeSummary { name: name.into(), ready: ready.into(), ..Default::default() });

        assert_eq!(disconnected(&members, &nodes[..1]), None);
        assert!(disconnected(&members, &nodes).is_some_and(|line| line.starts_with("node b is shown as ready")));
    }

    fn node(ready: &str, kind: &str, status: &str, message: &str) -> Value {
        json!({"status": {"conditions": [
            {"type": kind, "status": status, "reason": "Blocked", "message": message}, {"type": "Ready", "status": ready},
        ]}})
    }

    #[test]
    fn only_current_problems_are_listed() {
        let mut summary = NodeProblemSummary::default();
        summary.add("broken", &node("True", "DNSProblem", "True", "no DNS"));
        summary.add("repaired", &node("True", "DNSProblem", "False", "resolved"));
        summary.add("silent", &node("Unknown", "DNSProblem", "True", "no DNS"));
        summary.add("other", &node("True", "Custom", "True", "fine"));
        assert_eq!(summary.lines(), ["node broken: no DNS"]);
    }

    #[test]
    fn the_cause_of_a_node_that_is_not_ready_is_not_repeated() {
        let mut summary = NodeProblemSummary::default();
        for (kind, message) in [("DiskProblem", "read-only"), ("DNSProblem", "no DNS")] {
            let mut sick = node("False", kind, "True", message);
            sick["status"]["conditions"][1]["message"] = "read-only".into();
            summary.add("sick", &sick);
        }
        assert_eq!(summary.lines(), ["node sick: no DNS"]);
    }

    #[test]
    fn one_node_cannot_flood_the_status() {
        let conditions = Vec::from_iter((0..1000).map(|at| json!({"type": format!("P{at}Problem"), "status": "True"})));
        let mut summary = NodeProblemSummary::default();
        summary.add("noisy", &json!({"status": {"conditions": conditions}}));
        assert_eq!(summary.lines().len(), MAX_PROBLEMS_PER_NODE);
        assert!(truncated(&"€".repeat(MAX_LINE_BYTES)).len() <= MAX_LINE_BYTES);
    }

    #[test]
    fn many_nodes_make_few_lines() {
        let mut summary = NodeProblemSummary::default();
        for at in 0..500 {
            summary.add(&format!("n{at}"), &node("True", "DNSProblem", "True", "no DNS"));
            summary.add(&format!("n{at}"), &node("True", "PodNetworkProblem", "True", &format!("peer {at} is lost")));
        }
        let lines = summary.lines();
        assert_eq!(lines.len(), 1 + MAX_MESSAGES + 1, "{lines:#?}");
        assert_eq!(lines[0], "nodes n0, n1, n2, n3, n4 and 495 more: no DNS");
        assert!(lines[5].contains("and 491 more: also PodNetworkProblem (Blocked)"), "{lines:#?}");
    }
}
