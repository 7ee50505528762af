//! Which nodes a pod or a volume is for, whatever runs there: node selectors, node affinity and taints. Shared by the scheduler,
//! DaemonSets and eviction.

use serde_json::Value;
use state::{Pairs, Record};

use crate::{json, record};

pub const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// Of a Node, without reading its body.
pub fn taints(node: &Record) -> Vec<Value> {
    match node.header.fields.get("taints") {
        Some(taints) => serde_json::from_str(taints).unwrap_or_default(),
        // Written by a version that did not know the field.
        None => json::items(&record::parse(node), "spec.taints").to_vec(),
    }
}

/// Whether a toleration covers a taint.
pub fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let (key, effect) = (json::text(toleration, "key"), json::text(toleration, "effect"));
    let exists = json::text(toleration, "operator") == "Exists";
    (effect.is_empty() || effect == json::text(taint, "effect"))
        && (key == json::text(taint, "key") || (key.is_empty() && exists))
        && (exists || json::text(toleration, "value") == json::text(taint, "value"))
}

/// Those of these effects that a pod of this spec does not tolerate.
pub fn untolerated<'a>(spec: &Value, taints: &'a [Value], effects: &[&str]) -> impl Iterator<Item = &'a Value> {
    let of_effects = taints.iter().filter(|taint| effects.contains(&json::text(taint, "effect")));
    of_effects.filter(|taint| !json::items(spec, "tolerations").iter().any(|one| tolerates(one, taint)))
}

/// By `nodeSelector` and required node affinity of a pod's spec.
pub fn is_for(spec: &Value, name: &str, labels: &Pairs) -> bool {
    spec["nodeSelector"].as_object().into_iter().flatten().all(|(key, value)| labels.get(key) == value.as_str())
        && selects(&spec["affinity"]["nodeAffinity"][REQUIRED], name, labels)
}

/// The one node that a pod's required affinity names, as that of a DaemonSet's does.
pub fn named_node(spec: &Value) -> Option<&str> {
    let [term] = json::items(&spec["affinity"]["nodeAffinity"][REQUIRED], "nodeSelectorTerms") else { return None };
    json::items(term, "matchFields").iter().find(|field| field["operator"] == "In")?["values"][0].as_str()
}

/// The NodeSelector of one node.
pub fn only(node: &str) -> Value {
    serde_json::json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}]})
}

/// A NodeSelector; none selects all.
pub fn selects(selector: &Value, name: &str, labels: &Pairs) -> bool {
    selector.is_null() || json::items(selector, "nodeSelectorTerms").iter().any(|term| term_selects(term, name, labels))
}

/// A NodeSelectorTerm; an empty one selects none.
pub fn term_selects(term: &Value, name: &str, labels: &Pairs) -> bool {
    let (of_labels, of_name) = (json::items(term, "matchExpressions"), json::items(term, "matchFields"));
    !(of_labels.is_empty() && of_name.is_empty())
        && of_labels.iter().all(|one| holds(one, labels.get(json::text(one, "key"))))
        && of_name.iter().all(|one| holds(one, Some(name)))
}

/// A NodeSelectorRequirement.
pub fn holds(requirement: &Value, value: Option<&str>) -> bool {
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
