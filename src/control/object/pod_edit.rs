//! Sets single fields of a pod's JSON without decoding the pod.
//!
//! Binding is the scheduler's hot path, and failover must not depend on a pod being decodable, because a node writes
//! its status. All other code edits pods through `TypedApiObject<Pod>`. Conditions are set with
//! [`set_on_pod`](super::conditions::set_on_pod).

use objects::meta;
use serde_json::Value;
use state::{Key, State};

/// The labels that a pod gets from its node, so that it can read them through the downward API.
const TOPOLOGY_LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

/// Copies the zone and region labels of a node to a pod or Binding. Upstream: the `PodTopologyLabels` admission plugin.
pub fn copy_topology_labels(object: &mut Value, node: &str, state: &State) {
    let Some(node) = state.get(&Key::node(node)) else { return };
    for label in TOPOLOGY_LABELS {
        if let Some(value) = node.header.labels.get(label) {
            meta::set(object, &["metadata", "labels", label], value.into());
        }
    }
}

/// Sets the pod's `spec.nodeName`.
pub fn set_node_name(pod: &mut Value, node: &str) {
    meta::set(pod, &["spec", "nodeName"], node.into());
}

/// Sets the pod's `status.nominatedNodeName`, or removes it for `None`.
pub fn set_nominated_node(pod: &mut Value, node: Option<&str>) {
    let path = ["status", "nominatedNodeName"];
    match node {
        Some(node) => meta::set(pod, &path, node.into()),
        None => drop(meta::remove(pod, &path)),
    }
}

/// Sets the pod's phase to Failed.
pub fn set_failed(pod: &mut Value) {
    meta::set(pod, &["status", "phase"], "Failed".into());
}

/// Sets a terminating pod's `metadata.deletionGracePeriodSeconds` to 0, which marks it as force-deleted.
pub fn end_grace_period(pod: &mut Value) {
    meta::set(pod, &["metadata", "deletionGracePeriodSeconds"], 0.into());
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::api::core::v1::Pod;
    use objects::typed::TypedJson;
    use serde_json::json;

    use super::*;
    use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};

    #[test]
    fn edits_reach_the_fields_of_the_typed_pod() {
        let mut json = json!({"status": {"conditions": [{"type": "Other", "status": "True", "newer": 1}]}});
        set_node_name(&mut json, "a");
        set_nominated_node(&mut json, Some("b"));
        set_failed(&mut json);
        end_grace_period(&mut json);
        for status in [ConditionStatus::False, ConditionStatus::True] {
            let ready = StatusConditionFields { kind: "Ready", status, reason: "", message: "" };
            conditions::set_on_pod(&mut json, &ready, Timestamp::UNIX_EPOCH);
        }
        let pod = Pod::from_json(&json).expect("a pod");
        let spec = pod.spec.expect("a spec");
        let status = pod.status.expect("a status");
        assert_eq!((spec.node_name.as_deref(), status.nominated_node_name.as_deref()), (Some("a"), Some("b")));
        assert_eq!((status.phase.as_deref(), pod.metadata.deletion_grace_period_seconds), (Some("Failed"), Some(0)));
        assert!(conditions::is_true(&status.conditions, "Ready"));
        assert_eq!(json["status"]["conditions"][0]["newer"], 1, "other conditions are untouched");
    }
}
