//! Matches pods and volumes to nodes by node selector, node affinity and taints, regardless of other pods. Shared by
//! the scheduler, the DaemonSet controller and taint eviction.

use serde_json::Value;
use state::{CompactStringMap, Record};

use crate::object::{json, record};

/// Field name of the required terms of an affinity.
pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
/// Field name of the preferred terms of an affinity.
pub const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
/// The well-known Node label for the availability zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// Returns a Node's taints, from the record header if possible so that the body need not be parsed.
pub fn taints(node: &Record) -> Vec<Value> {
    match node.header.fields.get("taints") {
        Some(taints) => serde_json::from_str(taints).unwrap_or_default(),
        // The record was written by a version that did not have this header field.
        None => json::items(&record::parse(node), "spec.taints").to_vec(),
    }
}

/// Returns whether a toleration matches a taint.
pub fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let (key, effect) = (json::text(toleration, "key"), json::text(toleration, "effect"));
    let exists = json::text(toleration, "operator") == "Exists";
    (effect.is_empty() || effect == json::text(taint, "effect"))
        && (key == json::text(taint, "key") || (key.is_empty() && exists))
        && (exists || json::text(toleration, "value") == json::text(taint, "value"))
}

/// Returns the taints with one of the given effects that a pod spec does not tolerate.
pub fn untolerated<'a>(spec: &Value, taints: &'a [Value], effects: &[&str]) -> impl Iterator<Item = &'a Value> {
    let of_effects = taints.iter().filter(|taint| effects.contains(&json::text(taint, "effect")));
    of_effects.filter(|taint| !json::items(spec, "tolerations").iter().any(|one| tolerates(one, taint)))
}

/// Returns whether a node satisfies a pod spec's `nodeSelector` and required node affinity.
pub fn matches_node(spec: &Value, name: &str, labels: &CompactStringMap) -> bool {
    spec["nodeSelector"].as_object().into_iter().flatten().all(|(key, value)| labels.get(key) == value.as_str())
        && selects(&spec["affinity"]["nodeAffinity"][REQUIRED], name, labels)
}

/// Returns the single node that a pod's required affinity selects by name, as for DaemonSet pods.
pub fn named_node(spec: &Value) -> Option<&str> {
    let [term] = json::items(&spec["affinity"]["nodeAffinity"][REQUIRED], "nodeSelectorTerms") else { return None };
    json::items(term, "matchFields").iter().find(|field| field["operator"] == "In")?["values"][0].as_str()
}

/// Returns a NodeSelector that matches only the named node.
pub fn single_node_selector(node: &str) -> Value {
    serde_json::json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]})
}

/// Returns whether a NodeSelector matches a node. A null selector matches all nodes.
pub fn selects(selector: &Value, name: &str, labels: &CompactStringMap) -> bool {
    selector.is_null() || json::items(selector, "nodeSelectorTerms").iter().any(|term| term_selects(term, name, labels))
}

/// Returns whether a NodeSelectorTerm matches a node. An empty term matches none.
pub fn term_selects(term: &Value, name: &str, labels: &CompactStringMap) -> bool {
    let (of_labels, of_name) = (json::items(term, "matchExpressions"), json::items(term, "matchFields"));
    !(of_labels.is_empty() && of_name.is_empty())
        && of_labels.iter().all(|one| requirement_matches(one, labels.get(json::text(one, "key"))))
        && of_name.iter().all(|one| requirement_matches(one, Some(name)))
}

/// Returns whether a label or field value satisfies a NodeSelectorRequirement.
pub fn requirement_matches(requirement: &Value, value: Option<&str>) -> bool {
    let values = json::items(requirement, "values");
    let among = value.is_some_and(|value| values.iter().any(|one| one == value));
    let numbers = || Some((value?.parse::<i64>().ok()?, values.first()?.as_str()?.parse::<i64>().ok()?));
    match json::text(requirement, "operator") {
        "In" => among,
        "NotIn" => !among,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers().is_some_and(|(value, bound)| value > bound),
        "Lt" => numbers().is_some_and(|(value, bound)| value < bound),
        _ => false,
    }
}
