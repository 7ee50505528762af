//! Stores, for each node, the epoch that it follows and the pods that it may run without an assignment.
//!
//! A report outlives its Node. It then proves that the Node was deleted, and not merely lost with a restore or unknown
//! to a master that lags: a UID is never issued twice, so every later state of the epoch lacks the Node too.
//!
//! **Invariant:** a report is a claim. It stops no pod, and it can delay the start of writers only from the node's
//! first report after a restore or recovery until it has once said that its own have stopped.

use std::collections::BTreeSet;

use control::failover::health::taints;
use rpc::pb;
use serde::{Deserialize, Serialize};
use state::resource::NODES;
use state::{Command, Key, Precondition, Record, Resource, State, StoreTransactionOp};

use super::writes::WriteRejection;
use crate::storage::records;

/// The internal resource that holds one report per Node UID.
const REPORTS: Resource<'static> = Resource::new(records::GROUP, "nodereports");
/// Maximum number of pods in a node's report.
const MAX_REPORTED_PODS: usize = 8192;
/// Maximum number of pods that are stored of one report, and of claims of each. Only the status reads them.
const MAX_STORED_PODS: usize = 64;
const MAX_STORED_CLAIMS: usize = 8;
const MAX_NAMESPACE_BYTES: usize = 63;
const MAX_NAME_BYTES: usize = 253;
/// Number of reports of deleted Nodes that are kept. A machine whose report is gone is rejected, but keeps its pods.
const KEPT_REMOVALS: usize = 2048;
/// Number of further ones that are deleted together, so that few joins have to read all reports.
const PRUNED_REMOVALS: usize = 256;

/// What a node has last reported.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The name of the Node.
    pub node: String,
    /// The epoch whose assignment the node has applied.
    pub epoch: u64,
    /// The namespaces in which the node has run a stray writer on shared storage ever since that epoch began.
    pub lost_writers: BTreeSet<String>,
    /// The pods that may run on the node although its assignment lacks them.
    pub stray_pods: Vec<StrayPod>,
}

/// A pod in [`NodeReport::stray_pods`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrayPod {
    /// Namespace of the pod.
    pub namespace: String,
    /// Name of the pod.
    pub name: String,
    /// The names of the claims through which it writes to shared storage.
    pub claims: Vec<String>,
}

/// Returns the key of the report of the Node with this UID.
pub(super) fn key(uid: &str) -> Key {
    REPORTS.key("", uid)
}

/// Returns the report of a Node, if it has a readable one.
pub fn of_node(state: &State, node: &Record) -> Option<NodeReport> {
    records::spec(state.get(&key(&node.header.uid))?)
}

/// Returns whether the node with this name has last reported in an epoch before `epoch`.
pub(super) fn is_behind(state: &State, node: &str, epoch: u64) -> bool {
    state.get(&Key::node(node)).and_then(|node| of_node(state, node)).is_some_and(|report| report.epoch < epoch)
}

/// Returns the reports of the nodes that are not known to be off. Its cost grows with the cluster.
pub fn in_service(state: &State) -> impl Iterator<Item = NodeReport> {
    let nodes = state.list(NODES, None).filter(|(_, node)| !taints::is_out_of_service(node));
    nodes.filter_map(|(_, node)| of_node(state, node))
}

/// Returns whether the history of `state` holds the deletion of the Node with this UID. The state need not be current.
pub(super) fn was_removed(state: &State, uid: &str) -> bool {
    state.get(&key(uid)).is_some() && state.by_uid(uid).is_none()
}

/// Returns the command that stores a node's report, unless it is stored already. It must be of the current epoch.
pub(super) fn record(
    state: &State,
    (node, uid): (&str, &str),
    reported: &pb::StrayPods,
    now: jiff::Timestamp,
) -> Result<Option<Command>, WriteRejection> {
    if state.get(&Key::node(node)).is_none_or(|current| current.header.uid != uid) {
        return Err(WriteRejection(404, format!("node {node} was deleted")));
    }
    if reported.pods.len() > MAX_REPORTED_PODS || !reported.pods.iter().all(has_valid_lengths) {
        return Err(WriteRejection(422, "pods: too many, or a name is too long".into()));
    }

    let stored = state.get(&key(uid));
    let previous = stored.and_then(|stored| records::spec::<NodeReport>(stored));
    let report = next_report(node, previous.as_ref(), reported);
    if previous.as_ref() == Some(&report) {
        return Ok(None);
    }

    let unchanged = match stored {
        Some(stored) => Precondition::revision(key(uid), stored.revision),
        None => Precondition::absent(key(uid)),
    };
    let preconditions = vec![unchanged, Precondition::uid(Key::node(node), uid)];
    let mut command = records::command(preconditions, records::put(key(uid), &report, false, now), now);
    if stored.is_none() {
        command.ops.extend(oldest_removals(state).into_iter().map(StoreTransactionOp::delete));
    }
    Ok(Some(command))
}

fn has_valid_lengths(pod: &pb::StrayPod) -> bool {
    let mut names = pod.claims.iter().chain([&pod.name]);
    pod.namespace.len() <= MAX_NAMESPACE_BYTES && names.all(|name| name.len() <= MAX_NAME_BYTES)
}

fn next_report(node: &str, previous: Option<&NodeReport>, reported: &pb::StrayPods) -> NodeReport {
    let is_lost = |namespace: &String| {
        previous.is_some_and(|previous| previous.epoch < reported.epoch || previous.lost_writers.contains(namespace))
    };
    let writers = reported.pods.iter().filter(|pod| pod.writes_shared_storage);
    let lost_writers = writers.map(|pod| pod.namespace.clone()).filter(is_lost).collect();

    let mut pods = Vec::from_iter(&reported.pods);
    pods.sort_by_key(|pod| !pod.writes_shared_storage);
    let stray_pods = pods.into_iter().take(MAX_STORED_PODS).map(|pod| StrayPod {
        namespace: pod.namespace.clone(),
        name: pod.name.clone(),
        claims: pod.claims.iter().take(MAX_STORED_CLAIMS).cloned().collect(),
    });
    NodeReport { node: node.to_owned(), epoch: reported.epoch, lost_writers, stray_pods: stray_pods.collect() }
}

/// Returns the keys of the reports that exceed [`KEPT_REMOVALS`], once they are enough for one deletion.
fn oldest_removals(state: &State) -> Vec<Key> {
    let limit = state.collection_size(NODES, None) + KEPT_REMOVALS + PRUNED_REMOVALS;
    if state.collection_size(REPORTS, None) < limit {
        return Vec::new();
    }

    let mut removed = Vec::from_iter(state.list(REPORTS, None).filter(|(key, _)| was_removed(state, &key.name)));
    removed.sort_by_key(|(_, report)| report.revision);
    removed.into_iter().take(PRUNED_REMOVALS).map(|(key, _)| key.clone()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use state::RaftEntryId;

    use super::*;
    use crate::sessions::tests::store;

    #[test]
    fn the_reports_of_deleted_nodes_are_limited() {
        let mut state = State::default();
        let apply = |state: &mut State, command: &Command| {
            let applied = state.apply(RaftEntryId { term: 1, index: state.applied().index + 1 }, command);
            assert_eq!(applied.outcome.rejection, None);
        };
        let count = KEPT_REMOVALS + PRUNED_REMOVALS + 8;
        for number in 0..count {
            let name = format!("n{number}");
            store(&mut state, "nodes", &json!({"metadata": {"name": name, "uid": name}}));
            let command = record(&state, (&name, &name), &pb::StrayPods::default(), jiff::Timestamp::UNIX_EPOCH);
            apply(&mut state, &command.expect("valid").expect("a new report"));
            if number > 0 {
                let ops = vec![StoreTransactionOp::delete(Key::node(&name))];
                apply(&mut state, &Command { ops, ..Command::default() });
            }
        }

        assert_eq!(state.collection_size(REPORTS, None), count - PRUNED_REMOVALS);
        assert_eq!(in_service(&state).count(), 1, "the oldest report belongs to a Node");
        assert!(!was_removed(&state, "n1") && was_removed(&state, &format!("n{}", count - 1)));
    }
}
