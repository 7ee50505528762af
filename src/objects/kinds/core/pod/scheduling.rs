//! Validation and preparation of a pod's scheduling fields: affinity, topology spread constraints and scheduling gates.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::HeaderFields;
use super::pod_fields;
use super::spec::validate_optional_enum;
use crate::{FieldErrors, FieldRef, meta, names, selector};

pub(super) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
pub(super) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
pub(super) const POD_AFFINITY_FIELDS: [&str; 2] = ["podAffinity", "podAntiAffinity"];
pub(super) const NODE_TERMS: [&str; 4] = ["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"];
/// Maximum length of each list of pod affinity terms or spread constraints. The scheduler counts pods for every item.
const MAX_TERMS: usize = 32;
/// Maximum length of `matchLabelKeys` and of `mismatchLabelKeys`. Each key becomes a requirement of the term's
/// selector.
const MAX_LABEL_KEYS: usize = 64;

pub(super) fn validate(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let nodes = spec.fields(&["affinity", "nodeAffinity"]);
    if nodes.field(REQUIRED).is_set() {
        validate_node_selector(&nodes.field(REQUIRED), errors);
    }
    for preferred in nodes.field(PREFERRED).items() {
        validate_weight(&preferred, errors);
        validate_node_selector_term(&preferred.field("preference"), false, errors);
    }
    for pods in POD_AFFINITY_FIELDS.map(|kind| spec.fields(&["affinity", kind])) {
        for term in limited_items(&pods.field(REQUIRED), errors) {
            validate_pod_affinity_term(&term, errors);
        }
        for preferred in limited_items(&pods.field(PREFERRED), errors) {
            validate_weight(&preferred, errors);
            validate_pod_affinity_term(&preferred.field("podAffinityTerm"), errors);
        }
    }
    let constraints = spec.field("topologySpreadConstraints");
    let mut seen = BTreeMap::new();
    for constraint in limited_items(&constraints, errors) {
        validate_spread_constraint(&constraint, errors);
        let [key, when] = ["topologyKey", "whenUnsatisfiable"].map(|field| constraint.field(field).text());
        if let Some(earlier) = seen.insert((key, when), constraint) {
            errors.push(earlier.field("{topologyKey, whenUnsatisfiable}").duplicate(format!("{{{key}, {when}}}")));
        }
    }
    let mut seen = BTreeSet::new();
    for gate in spec.field("schedulingGates").items() {
        let name = FieldRef::new(gate.path.clone(), gate.field("name").value);
        name.check(names::qualified_name, errors);
        errors.extend((!seen.insert(name.text())).then(|| gate.duplicate(name.text())));
    }
}

fn limited_items<'a>(list: &FieldRef<'a>, errors: &mut FieldErrors) -> impl Iterator<Item = FieldRef<'a>> + use<'a> {
    errors.extend(
        (list.len() > MAX_TERMS)
            .then(|| list.invalid_value(list.len(), format!("must have at most {MAX_TERMS} items"))),
    );
    list.items()
}

fn validate_weight(preferred: &FieldRef<'_>, errors: &mut FieldErrors) {
    let weight = preferred.field("weight");
    if !weight.int().is_some_and(|weight| (1..=100).contains(&weight)) {
        errors.push(weight.invalid_value(weight.int().unwrap_or(0), "must be in the range 1-100"));
    }
}

/// Validates a required node selector. Upstream: `ValidateNodeSelector`.
pub(crate) fn validate_node_selector(selector: &FieldRef<'_>, errors: &mut FieldErrors) {
    let terms = selector.field("nodeSelectorTerms");
    if terms.is_empty() {
        errors.push(terms.required("must have at least one node selector term"));
    }
    terms.items().for_each(|term| validate_node_selector_term(&term, true, errors));
}

/// Validates a node selector term. Only a required one must have valid label values.
fn validate_node_selector_term(term: &FieldRef<'_>, is_required: bool, errors: &mut FieldErrors) {
    let unknown = |operator: &FieldRef<'_>| operator.invalid_value(operator.text(), "not a valid selector operator");
    for requirement in term.field("matchExpressions").items() {
        let [key, operator, values] = ["key", "operator", "values"].map(|field| requirement.field(field));
        errors.extend(match operator.text() {
            "In" | "NotIn" => {
                values.is_empty().then(|| values.required("must be specified when `operator` is 'In' or 'NotIn'"))
            }
            "Exists" | "DoesNotExist" => (!values.is_empty())
                .then(|| values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'")),
            "Gt" | "Lt" => (values.len() != 1)
                .then(|| values.required("must be specified single value when `operator` is 'Lt' or 'Gt'")),
            _ => Some(unknown(&operator)),
        });
        key.check(names::qualified_name, errors);
        if is_required {
            values.items().for_each(|value| value.check(names::label_value, errors));
        }
    }
    for requirement in term.field("matchFields").items() {
        let [key, operator, values] = ["key", "operator", "values"].map(|field| requirement.field(field));
        if !matches!(operator.text(), "In" | "NotIn") {
            errors.push(unknown(&operator));
        } else if values.len() != 1 {
            let why = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            errors.push(values.required(why));
        }
        if key.text() == "metadata.name" {
            values.items().for_each(|value| value.check(names::subdomain, errors));
        } else {
            errors.push(key.invalid_value(key.text(), "not a valid field selector key"));
        }
    }
}

fn validate_pod_affinity_term(term: &FieldRef<'_>, errors: &mut FieldErrors) {
    for field in ["labelSelector", "namespaceSelector"] {
        selector::validate(&term.field(field), errors);
    }
    for name in term.field("namespaces").items() {
        FieldRef::new(term.field("namespace").path, name.value).check(names::label, errors);
    }
    validate_label_keys(term, errors);
    let key = term.field("topologyKey");
    errors.extend(key.is_empty().then(|| key.required("can not be empty")));
    key.check(names::qualified_name, errors);
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys`, which [`prepare`] has already merged into a pod's selector.
fn validate_label_keys(term: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [matched, mismatched, selector] =
        ["matchLabelKeys", "mismatchLabelKeys", "labelSelector"].map(|field| term.field(field));
    for keys in [&matched, &mismatched].into_iter().filter(|keys| !keys.is_empty()) {
        if !selector.is_set() {
            errors.push(keys.forbidden("must not be specified when labelSelector is not set"));
        } else if keys.len() > MAX_LABEL_KEYS {
            errors.push(keys.invalid_value(keys.len(), format!("must have at most {MAX_LABEL_KEYS} items")));
        } else {
            keys.items().for_each(|key| key.check(names::qualified_name, errors));
        }
    }
    let indexes: BTreeMap<&str, usize> = matched.items().enumerate().map(|(index, key)| (key.text(), index)).collect();
    let mut selected: BTreeSet<&str> = selector.field("matchLabels").entries().map(|(key, _)| key).collect();
    for key in selector.field("matchExpressions").items().map(|requirement| requirement.field("key").text()) {
        if let (false, Some(index)) = (selected.insert(key), indexes.get(key)) {
            errors.push(
                term.key(&index.to_string()).invalid_value(key, "exists in both matchLabelKeys and labelSelector"),
            );
        }
    }
    let mismatched: BTreeSet<&str> = mismatched.items().map(|key| key.text()).collect();
    let both = matched.items().filter(|key| mismatched.contains(key.text()));
    errors.extend(both.map(|key| key.invalid("exists in both matchLabelKeys and mismatchLabelKeys")));
}

fn validate_spread_constraint(constraint: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [skew, key, when, domains] =
        ["maxSkew", "topologyKey", "whenUnsatisfiable", "minDomains"].map(|field| constraint.field(field));
    for (at, absent) in [(&skew, 0), (&domains, 1)] {
        let number = at.int().unwrap_or(absent);
        errors.extend((number < 1).then(|| at.invalid_value(number, "must be greater than zero")));
    }
    errors.extend(key.is_empty().then(|| key.required("can not be empty")));
    when.supported(&["DoNotSchedule", "ScheduleAnyway"], errors);
    if domains.is_set() && when.text() != "DoNotSchedule" {
        let why = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {}", when.text());
        errors.push(domains.invalid(why));
    }
    for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
        validate_optional_enum(&constraint.field(policy), &["Honor", "Ignore"], errors);
    }
    validate_label_keys(constraint, errors);
    selector::validate(&constraint.field("labelSelector"), errors);
}

/// Validates scheduling changes in a pod update: gates may be removed, and a gated pod may narrow its node selection.
/// The fields that are validated here are reverted in `rest`, which the caller compares with the old spec.
pub(super) fn validate_change(new: &FieldRef<'_>, old: &FieldRef<'_>, rest: &mut Value, errors: &mut FieldErrors) {
    let gates: BTreeSet<&str> = old.field("schedulingGates").items().map(|gate| gate.field("name").text()).collect();
    for name in new.field("schedulingGates").items().map(|gate| gate.field("name")) {
        if !gates.contains(name.text()) {
            let why = format!("only deletion is allowed, but found new scheduling gate '{}'", name.text());
            errors.push(name.forbidden(why));
        }
    }
    meta::copy(rest, old.value, &["schedulingGates"]);
    if gates.is_empty() {
        return;
    }
    let selector = new.field("nodeSelector");
    if old.field("nodeSelector").entries().any(|(key, value)| selector.value.get(key) != Some(value.value)) {
        errors.push(selector.invalid("only additions to spec.nodeSelector are allowed (no mutations or deletions)"));
    }
    meta::copy(rest, old.value, &["nodeSelector"]);
    let terms = new.fields(&NODE_TERMS);
    let before = meta::list(old.value, &NODE_TERMS);
    if !before.is_empty() && terms.len() != before.len() {
        errors.push(terms.invalid("no additions/deletions to non-empty NodeSelectorTerms list are allowed"));
    } else {
        let changed = terms.items().zip(before).filter(|(term, before)| !only_adds_requirements(term.value, before));
        errors.extend(changed.map(|(term, _)| term.invalid("only additions are allowed (no mutations or deletions)")));
    }
    copy_node_affinity(rest, old.value);
}

fn only_adds_requirements(term: &Value, before: &Value) -> bool {
    let lists =
        ["matchExpressions", "matchFields"].map(|list| (meta::list(term, &[list]), meta::list(before, &[list])));
    // An empty term matches no node, so a requirement would widen it.
    if lists.iter().all(|(_, before)| before.is_empty()) {
        return lists.iter().all(|(now, _)| now.is_empty());
    }
    lists.iter().all(|(now, before)| {
        now.len() >= before.len() && now.iter().zip(*before).all(|(now, before)| meta::semantic_eq(now, before))
    })
}

/// Gives the pod spec `to` the node affinity of `from`, so that the two compare equal if nothing else differs.
pub(crate) fn copy_node_affinity(to: &mut Value, from: &Value) {
    let path = ["affinity", "nodeAffinity"];
    if meta::at(to, &path) == meta::at(from, &path) {
        return;
    }
    meta::copy(to, from, &path);
    if meta::at(from, &["affinity"]).is_some() {
        meta::set_if_absent(to, &["affinity"], json!({}));
    } else if meta::at(to, &["affinity"]).is_some_and(meta::is_empty) {
        meta::remove(to, &["affinity"]);
    }
}

/// Prepares a new pod: sets the `SchedulingGated` condition if it has gates, and merges `matchLabelKeys` and
/// `mismatchLabelKeys` into the selectors of its affinity terms and spread constraints.
pub(super) fn prepare(pod: &mut Value) {
    if !meta::list(pod, &["spec", "schedulingGates"]).is_empty() {
        let gated = json!({
            "type": "PodScheduled", "status": "False", "lastProbeTime": null,
            "lastTransitionTime": meta::at(pod, &["metadata", "creationTimestamp"]),
            "reason": "SchedulingGated", "message": "Scheduling is blocked due to non-empty scheduling gates",
        });
        meta::set(pod, &["status", "conditions"], json!([gated]));
    }
    // The pod is validated later. Whatever validation will reject is not expanded.
    let mut labels = meta::labels(pod);
    labels.retain(|_, value| names::label_value(value).is_empty());
    for (kind, when) in POD_AFFINITY_FIELDS.into_iter().flat_map(|kind| [(kind, REQUIRED), (kind, PREFERRED)]) {
        let terms = meta::list_mut(pod, &["spec", "affinity", kind, when]).iter_mut().take(MAX_TERMS);
        let terms =
            terms.filter_map(|term| if when == PREFERRED { term.get_mut("podAffinityTerm") } else { Some(term) });
        terms.for_each(|term| merge_label_keys(term, &labels));
    }
    for constraint in meta::list_mut(pod, &["spec", "topologySpreadConstraints"]).iter_mut().take(MAX_TERMS) {
        merge_label_keys(constraint, &labels);
    }
}

fn merge_label_keys(term: &mut Value, labels: &BTreeMap<String, String>) {
    let path = ["labelSelector", "matchExpressions"];
    let mut all = meta::list(term, &path).to_vec();
    for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
        let keys = meta::list(term, &[list]).iter().take(MAX_LABEL_KEYS);
        let pod_labels = keys.filter_map(|key| labels.get_key_value(key.as_str()?));
        all.extend(pod_labels.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})));
    }
    if !all.is_empty() && meta::at(term, &["labelSelector"]).is_some() {
        meta::set(term, &path, all.into());
    }
}

/// Adds the header field `pod-affinity`: the pod's affinity and anti-affinity as a JSON list.
pub(super) fn add_header_fields(pod: &Value, fields: &mut HeaderFields) {
    let both = POD_AFFINITY_FIELDS.map(|kind| &pod["spec"]["affinity"][kind]);
    if both.iter().any(|kind| !meta::is_empty(kind)) {
        fields.insert(pod_fields::POD_AFFINITY.into(), meta::canonical(json!(both)));
    }
}
