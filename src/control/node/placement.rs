//! Matches pods and volumes to nodes by node selector, node affinity and taints, regardless of other pods. Shared by
//! the scheduler, the DaemonSet controller and taint eviction. Counterpart of `component-helpers/scheduling/corev1`.

use k8s_openapi::api::core::v1::{
    NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PodSpec, Taint, Toleration,
};
use objects::typed::{DecodeError, TypedJson, items};
use serde_json::Value;
use state::{Record, State, StringMap};

use crate::object::header::PodHeader;
use crate::object::{query, record};

/// The well-known Node label for the availability zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";
/// The fields of a pod spec that constrain its placement, apart from its resource requests and volumes.
pub(crate) const SCHEDULING_FIELDS: [&str; 6] =
    ["nodeSelector", "affinity", "tolerations", "topologySpreadConstraints", "priority", "preemptionPolicy"];

/// Returns whether a pod serves its node like a DaemonSet's, as those of storage systems do: an operator has
/// created it with `spec.nodeName`, and it has no claim. A scheduler's binding gives that field no field manager.
pub(crate) fn is_bound_by_operator(state: &State, pod: &Record) -> bool {
    query::has_operator(state, pod) && !PodHeader::new(pod).has_claims() && record::has_owner(pod, "nodeName")
}

/// Decodes only the node selector, affinity, tolerations, topology spread constraints, priority and preemption policy
/// of a pod spec, so that the cost does not depend on its containers and volumes.
///
/// # Errors
/// Fails if one of these fields has the wrong type.
pub fn scheduling_spec(spec: &Value) -> Result<PodSpec, DecodeError> {
    let fields = SCHEDULING_FIELDS.into_iter().filter_map(|field| Some((field.to_owned(), spec.get(field)?.clone())));
    PodSpec::from_json(&Value::Object(fields.collect()))
}

/// Returns whether a toleration matches a taint. Upstream: `Toleration.ToleratesTaint`.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let [key, effect, value, taint_value] = [&toleration.key, &toleration.effect, &toleration.value, &taint.value]
        .map(|text| text.as_deref().unwrap_or(""));
    let exists = toleration.operator.as_deref() == Some("Exists");
    (effect.is_empty() || effect == taint.effect)
        && (key == taint.key || (key.is_empty() && exists))
        && (exists || value == taint_value)
}

/// Returns the taints with one of the given effects that a pod spec does not tolerate.
pub fn untolerated<'a>(spec: &PodSpec, taints: &'a [Taint], effects: &[&str]) -> impl Iterator<Item = &'a Taint> {
    let with_effect = taints.iter().filter(|taint| effects.contains(&taint.effect.as_str()));
    with_effect.filter(|taint| !items(&spec.tolerations).iter().any(|toleration| tolerates(toleration, taint)))
}

/// Returns a pod spec's node affinity.
pub fn node_affinity(spec: &PodSpec) -> Option<&NodeAffinity> {
    spec.affinity.as_ref()?.node_affinity.as_ref()
}

/// Returns the NodeSelector of a pod spec's required node affinity.
pub fn required_nodes(spec: &PodSpec) -> Option<&NodeSelector> {
    node_affinity(spec)?.required_during_scheduling_ignored_during_execution.as_ref()
}

/// Returns whether a node satisfies a pod spec's `nodeSelector` and required node affinity.
pub fn matches_node(spec: &PodSpec, name: &str, labels: &StringMap) -> bool {
    spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value.as_str()))
        && selects(required_nodes(spec), name, labels)
}

/// Returns the single node that a pod's required affinity selects by name, as for DaemonSet pods.
pub fn named_node(spec: &PodSpec) -> Option<&str> {
    let [term] = required_nodes(spec)?.node_selector_terms.as_slice() else { return None };
    let requirement = items(&term.match_fields).iter().find(|field| field.operator == "In")?;
    items(&requirement.values).first().map(String::as_str)
}

/// Returns a NodeSelector that matches only the named node.
pub fn single_node_selector(node: &str) -> NodeSelector {
    let name = NodeSelectorRequirement {
        key: "metadata.name".to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_expressions: None, match_fields: Some(vec![name]) };
    NodeSelector { node_selector_terms: vec![term] }
}

/// Returns whether a NodeSelector matches a node. An absent selector matches all nodes.
pub fn selects(selector: Option<&NodeSelector>, name: &str, labels: &StringMap) -> bool {
    selector.is_none_or(|selector| selector.node_selector_terms.iter().any(|term| term_selects(term, name, labels)))
}

/// Returns whether a NodeSelectorTerm matches a node. An empty term matches none.
pub fn term_selects(term: &NodeSelectorTerm, name: &str, labels: &StringMap) -> bool {
    let is_empty = items(&term.match_expressions).is_empty() && items(&term.match_fields).is_empty();
    !is_empty && unmet_requirements(term, name, labels).next().is_none()
}

/// Returns the requirements of a NodeSelectorTerm that a node does not satisfy.
pub fn unmet_requirements<'a>(
    term: &'a NodeSelectorTerm,
    name: &'a str,
    labels: &'a StringMap,
) -> impl Iterator<Item = &'a NodeSelectorRequirement> {
    let on_labels = items(&term.match_expressions).iter().filter(move |one| !is_met(one, labels.get(&one.key)));
    on_labels.chain(items(&term.match_fields).iter().filter(move |one| !is_met(one, Some(name))))
}

/// Returns whether a label or field value satisfies a NodeSelectorRequirement.
fn is_met(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = items(&requirement.values);
    let is_listed = value.is_some_and(|value| values.iter().any(|listed| listed == value));
    let numbers = || Some((value?.parse::<i64>().ok()?, values.first()?.parse::<i64>().ok()?));
    match requirement.operator.as_str() {
        "In" => is_listed,
        "NotIn" => !is_listed,
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        "Gt" => numbers().is_some_and(|(value, limit)| value > limit),
        "Lt" => numbers().is_some_and(|(value, limit)| value < limit),
        _ => false,
    }
}
