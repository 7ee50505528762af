//! The checks of kubelet admission that need the Node object: node affinity and `NoExecute` taints. The master runs
//! them when it sends a pending pod, and the kubelet applies the result only to a pod that it has never admitted.

use control::admission::node_restriction;
use control::node::placement;
use control::object::header::{NodeHeader, PodHeader, PodPhase};
use control::object::record;
use objects::{meta, names, quantity};
use rpc::pb;
use state::{Record, StringMap};

/// The taints that admission ignores, because they are outdated for a node that reconnects. The node controller evicts
/// pods if they remain.
const NODE_FAILURE_TAINTS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// Checks a pod against its node. `reported_labels` are the labels in the kubelet's Hello, which may not be stored yet.
/// Returns `None` for a pod that is past admission, and if a record is unreadable, which must not fail the pod.
pub fn check(pod: &Record, name: &str, node: &Record, reported_labels: &StringMap) -> Option<pb::NodeFit> {
    if !matches!(PodHeader::new(pod).phase(), None | Some(PodPhase::Pending)) {
        return None;
    }
    let pod = record::parse(pod).ok()?;
    let rejection = |reason: &str, cause: &str| pb::NodeFit {
        reason: reason.to_owned(),
        message: format!("Predicate {reason} failed: {cause}"),
        ..Default::default()
    };
    let spec = &match placement::scheduling_spec(&pod["spec"]) {
        Ok(spec) => spec,
        Err(error) => return Some(rejection("NodeAffinity", &format!("the pod's spec {error}"))),
    };
    let matches_after_registration = || {
        let mut labels = node.header.labels.clone();
        reported_labels.iter().for_each(|(key, value)| labels.insert(key, value));
        placement::matches_node(spec, name, &labels)
    };
    if !placement::matches_node(spec, name, &node.header.labels) && !matches_after_registration() {
        return Some(rejection("NodeAffinity", "node(s) didn't match Pod's node affinity/selector"));
    }
    let mut taints = NodeHeader::new(node).taints();
    taints.retain(|taint| !NODE_FAILURE_TAINTS.contains(&taint.key.as_str()));
    if placement::untolerated(spec, &taints, &["NoExecute"]).next().is_some() {
        return Some(rejection("TaintToleration", "node(s) had taints that the pod didn't tolerate"));
    }
    let mut fit = pb::NodeFit::default();
    let mut requested = objects::kinds::pod_amounts(&pod, "requests");
    requested.retain(|resource, _| names::is_extended_resource(resource));
    if !requested.is_empty() {
        let node = record::parse(node).ok()?;
        // The allocatable amount replaces the capacity where both are listed, as in the scheduler.
        let listed = ["capacity", "allocatable"].into_iter().flat_map(|list| meta::strings(&node, &["status", list]));
        let listed = listed.filter(|(resource, _)| requested.contains_key(resource));
        fit.extended_resources = listed.map(|(resource, amount)| (resource, quantity::value(&amount))).collect();
    }
    Some(fit)
}

/// Returns the labels that registering this Node object will set.
pub fn reported_labels(name: &str, node_json: &[u8]) -> StringMap {
    // Ignore an object that cannot be parsed; the registration reports that error.
    let node = super::writes::parse_object(node_json).unwrap_or_default();
    meta::labels(&node)
        .into_iter()
        .filter(|(key, value)| node_restriction::may_set_label(name, key, Some(value)))
        .collect()
}
