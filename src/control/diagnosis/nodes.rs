//! Finds the nodes that would take an unschedulable pod if they were Ready and in service.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::quantity;
use state::resource::NODES;
use state::{Key, Record, State};

use super::Cluster;
use crate::failover::health::taints::{NOT_READY, OUT_OF_SERVICE, UNREACHABLE};
use crate::node::placement;
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::record;

/// Maximum number of nodes against which a pod is checked.
const MAX_FAILED_NODES: usize = 16;

/// A node that is not Ready, or is marked out of service.
pub(super) struct FailedNode<'a> {
    key: &'a Key,
    node: &'a Record,
    /// `None` if the node is unreadable.
    allocatable: Option<BTreeMap<String, Quantity>>,
}

/// Returns the first failed nodes.
pub(super) fn failed(state: &State) -> Vec<FailedNode<'_>> {
    let all = state.list(NODES, None).map(|(key, node)| (key, &**node));
    let is_failed =
        |node: &Record| !NodeHeader::new(node).is_ready() || NodeHeader::new(node).has_taint(OUT_OF_SERVICE);
    let failed = all.filter(|(_, node)| is_failed(node)).take(MAX_FAILED_NODES);
    let allocatable = |node: &Record| record::decode_or_skip::<Node>(node)?.status?.allocatable;
    failed.map(|(key, node)| FailedNode { key, node, allocatable: allocatable(node) }).collect()
}

/// Returns the names of the failed nodes that hold the pod's volume, or else of those that suit the pod.
pub(super) fn awaited_by(cluster: &Cluster<'_>, key: &Key, pod: &Record, spec: &PodSpec) -> Vec<String> {
    let mut names = Vec::new();
    for failed in &cluster.failed_nodes {
        let name = &failed.key.name;
        let node = failed.node;
        if !cluster.budget.spend(key, pod.body.len()) {
            break;
        }
        if crate::storage::is_pinned(cluster.state, pod, name) {
            return vec![name.clone()];
        }

        let mut taints = NodeHeader::new(node).taints();
        taints.retain(|taint| ![NOT_READY, UNREACHABLE, OUT_OF_SERVICE].contains(&taint.key.as_str()));
        let is_tolerated = placement::untolerated(spec, &taints, &["NoSchedule", "NoExecute"]).next().is_none();
        if is_tolerated && placement::matches_node(spec, name, &node.header.labels) && is_large_enough(failed, pod) {
            names.push(name.clone());
        }
    }
    names
}

/// Returns whether the pod's requests would fit on the empty node. An unreadable node takes no pod.
fn is_large_enough(node: &FailedNode<'_>, pod: &Record) -> bool {
    let Some(allocatable) = &node.allocatable else { return false };
    let amount = |resource: &str| allocatable.get(resource).map_or("0", |amount| amount.0.as_str());

    let pod = PodHeader::new(pod);
    let mut requests = pod.other_requests().chain([("memory", pod.memory_request_bytes())]);
    quantity::milli(amount("cpu")) >= pod.cpu_request_millis()
        && requests.all(|(resource, requested)| quantity::value(amount(resource)) >= requested)
}
