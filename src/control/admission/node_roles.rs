//! Warns about a pod or a pod template that requires node roles that no node has. Distributions differ in these labels
//! and their values, and a DaemonSet that matches no node shows no error at all.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{NodeSelectorTerm, PodSpec};
use objects::meta;
use objects::typed::items;
use serde_json::Value;
use state::resource::{NODES, PODS};
use state::{State, StringMap};

use super::{AdmissionRequest, views};
use crate::node::{CONTROL_PLANE_LABEL, placement};
use crate::object::{json, resource_of};

const ROLE_PREFIX: &str = "node-role.kubernetes.io/";
/// Maximum number of labels that a warning names.
const MAX_NAMED_LABELS: usize = 4;

/// The part of a pod's node selector and required node affinity that concerns roles.
struct RoleRequirements {
    selector: BTreeMap<String, String>,
    /// The alternatives, of which a node must match one. Empty if any node may match.
    terms: Vec<NodeSelectorTerm>,
}

impl RoleRequirements {
    fn of(spec: &PodSpec) -> Self {
        let mut selector = spec.node_selector.clone().unwrap_or_default();
        selector.retain(|key, _| key.starts_with(ROLE_PREFIX));

        let mut terms = Vec::new();
        for term in placement::required_nodes(spec).into_iter().flat_map(|nodes| &nodes.node_selector_terms) {
            let mut expressions = items(&term.match_expressions).to_vec();
            expressions.retain(|expression| expression.key.starts_with(ROLE_PREFIX));
            if expressions.is_empty() {
                return Self { selector, terms: Vec::new() };
            }
            terms.push(NodeSelectorTerm { match_expressions: Some(expressions), match_fields: None });
        }
        Self { selector, terms }
    }

    fn labels(&self) -> BTreeSet<&str> {
        let expressions = self.terms.iter().flat_map(|term| items(&term.match_expressions));
        self.selector.keys().chain(expressions.map(|expression| &expression.key)).map(String::as_str).collect()
    }

    fn are_met_by(&self, labels: &StringMap) -> bool {
        let is_selected = self.selector.iter().all(|(key, value)| labels.get(key) == Some(value.as_str()));
        let has_term = self.terms.iter().any(|term| placement::term_selects(term, "", labels));
        is_selected && (has_term || self.terms.is_empty())
    }
}

/// Returns the warning about a new pod or a written pod template.
pub(super) fn warning(request: &AdmissionRequest<'_>, state: &State) -> Option<String> {
    let object = &*request.object;
    let pod = match resource_of(request.kind) {
        PODS if request.old.is_some() => return None,
        PODS => object,
        resource => views::pod_template(resource, object)?,
    };
    let message = check(&pod["spec"], state)?;
    Some(format!("{}/{}: {message}", meta::namespace(object), meta::name(object)))
}

/// Reads the Nodes' labels only for a spec that names a role, and only up to the first match.
fn check(spec: &Value, state: &State) -> Option<String> {
    if spec["nodeSelector"].is_null() && json::at(spec, "affinity.nodeAffinity").is_null() {
        return None;
    }
    // Validation rejects a spec that cannot be decoded.
    let Ok(spec) = placement::scheduling_spec(spec) else { return None };
    let required = RoleRequirements::of(&spec);
    let labels = required.labels();
    if labels.is_empty() {
        return None;
    }

    // The requirements may be large, but nodes have few combinations of roles.
    let mut seen = BTreeSet::new();
    for (_, node) in state.list(NODES, None) {
        let roles = Vec::from_iter(node.header.labels.iter().filter(|(key, _)| key.starts_with(ROLE_PREFIX)));
        if seen.insert(roles) && required.are_met_by(&node.header.labels) {
            return None;
        }
    }
    if seen.is_empty() {
        return None;
    }

    let labels = Vec::from_iter(labels.into_iter().take(MAX_NAMED_LABELS)).join(", ");
    Some(format!(
        "no node meets its requirement on {labels:.512}: change it, or use `kubectl label node`. \
         A new master's node has {CONTROL_PLANE_LABEL} with an empty value"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::harness::{ControllerTestHarness, node, with};

    const LEGACY: &str = "node-role.kubernetes.io/master";

    fn affinity(alternatives: &[(&str, &str)]) -> Value {
        let term = |(key, operator): &(&str, &str)| json!({"matchExpressions": [{"key": key, "operator": operator}]});
        let required = json!({"nodeSelectorTerms": Vec::from_iter(alternatives.iter().map(term))});
        json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}})
    }

    #[test]
    fn a_role_that_no_node_has_gets_a_warning() {
        let mut world = ControllerTestHarness::new();
        let avoids_masters = affinity(&[(CONTROL_PLANE_LABEL, "DoesNotExist")]);
        assert_eq!(check(&avoids_masters, &world.state), None, "a cluster without nodes");

        world.create(NODES, with(node("master"), "metadata.labels", json!({CONTROL_PLANE_LABEL: ""})));
        for (spec, warns) in [
            (json!({}), false),
            (json!({"nodeSelector": {"disk": "ssd"}}), false),
            (json!({"nodeSelector": {CONTROL_PLANE_LABEL: "", "disk": "ssd"}}), false),
            (json!({"nodeSelector": {CONTROL_PLANE_LABEL: "true"}}), true),
            (affinity(&[(LEGACY, "Exists")]), true),
            (affinity(&[(LEGACY, "Exists"), (CONTROL_PLANE_LABEL, "Exists")]), false),
            (affinity(&[(LEGACY, "Exists"), ("disk", "Exists")]), false),
            (avoids_masters.clone(), true),
        ] {
            assert_eq!(check(&spec, &world.state).is_some(), warns, "{spec}");
        }

        world.create(NODES, node("worker"));
        assert_eq!(check(&avoids_masters, &world.state), None);
    }
}
