//! Validation and preparation of a pod's scheduling fields: affinity, topology spread constraints and scheduling gates.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::HeaderFields;
use super::pod_fields;
use super::validate::report_invalid;
use crate::{FieldErrors, JsonFieldPathAndValue, meta, names, selector};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const POD_AFFINITY_FIELDS: [&str; 2] = ["podAffinity", "podAntiAffinity"];
const NODE_TERMS: [&str; 4] = ["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"];
/// Maximum length of each list of pod affinity terms or spread constraints. The scheduler counts pods for every item.
const MAX_TERMS: usize = 32;
/// Maximum length of `matchLabelKeys` and of `mismatchLabelKeys`. Each key becomes a requirement of the term's
/// selector.
const MAX_LABEL_KEYS: usize = 64;

pub(super) fn validate(spec: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let (nodes, terms) = (spec.fields(&["affinity", "nodeAffinity"]), spec.fields(&NODE_TERMS));
    if nodes.field(REQUIRED).is_set() && terms.is_empty() {
        errors.push(terms.required("must have at least one node selector term"));
    }
    terms.items().for_each(|term| validate_node_selector_term(&term, errors));
    for preferred in nodes.field(PREFERRED).items() {
        validate_weight(&preferred, errors);
        validate_node_selector_term(&preferred.field("preference"), errors);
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
    for constraint in limited_items(&spec.field("topologySpreadConstraints"), errors) {
        validate_spread_constraint(&constraint, errors);
    }
    let mut seen = BTreeSet::new();
    for gate in spec.field("schedulingGates").items() {
        let name = gate.field("name");
        report_invalid(&name, names::qualified_name(name.text()), errors);
        errors.extend((!seen.insert(name.text())).then(|| gate.duplicate(name.text())));
    }
    if !seen.is_empty() && !spec.field("nodeName").is_empty() {
        errors.push(spec.field("nodeName").forbidden("cannot be set until all schedulingGates have been cleared"));
    }
}

fn limited_items<'a>(
    list: &JsonFieldPathAndValue<'a>,
    errors: &mut FieldErrors,
) -> impl Iterator<Item = JsonFieldPathAndValue<'a>> + use<'a> {
    errors.extend(
        (list.len() > MAX_TERMS)
            .then(|| list.invalid_value(list.len(), format!("must have at most {MAX_TERMS} items"))),
    );
    list.items()
}

fn validate_weight(preferred: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let weight = preferred.field("weight");
    if !weight.int().is_some_and(|weight| (1..=100).contains(&weight)) {
        errors.push(weight.invalid("must be in the range 1-100"));
    }
}

fn validate_node_selector_term(term: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for requirement in term.field("matchExpressions").items() {
        let [key, operator, values] = ["key", "operator", "values"].map(|field| requirement.field(field));
        report_invalid(&key, names::qualified_name(key.text()), errors);
        operator.one_of(&["DoesNotExist", "Exists", "Gt", "In", "Lt", "NotIn"], true, errors);
        errors.extend(match operator.text() {
            "In" | "NotIn" if values.is_empty() => {
                Some(values.required("must be specified when `operator` is 'In' or 'NotIn'"))
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                Some(values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'"))
            }
            "Gt" | "Lt" if values.len() != 1 || values.items().any(|one| one.text().parse::<i64>().is_err()) => {
                Some(values.required("must be a single integer when `operator` is 'Lt' or 'Gt'"))
            }
            _ => None,
        });
    }
    for requirement in term.field("matchFields").items() {
        requirement.field("key").one_of(&["metadata.name"], true, errors);
        requirement.field("operator").one_of(&["In", "NotIn"], true, errors);
        if requirement.field("values").len() != 1 {
            errors.push(requirement.field("values").required("must be only one value for node field selector"));
        }
    }
}

/// Validates a pod affinity term. Also used for topology spread constraints, which have a subset of its fields.
fn validate_pod_affinity_term(term: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    for field in ["labelSelector", "namespaceSelector"] {
        selector::validate(&term.field(field), errors);
    }
    term.field("namespaces").items().for_each(|name| report_invalid(&name, names::label(name.text()), errors));
    match term.field("topologyKey") {
        key if key.is_empty() => errors.push(key.required("can not be empty")),
        key => report_invalid(&key, names::qualified_name(key.text()), errors),
    }
    for keys in ["matchLabelKeys", "mismatchLabelKeys"].map(|field| term.field(field)) {
        keys.items().for_each(|key| report_invalid(&key, names::qualified_name(key.text()), errors));
        if keys.len() > MAX_LABEL_KEYS {
            errors.push(keys.invalid_value(keys.len(), format!("must have at most {MAX_LABEL_KEYS} items")));
        }
        if !keys.is_empty() && !term.field("labelSelector").is_set() {
            errors.push(keys.forbidden("must not be specified when labelSelector is not set"));
        }
    }
}

fn validate_spread_constraint(constraint: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    validate_pod_affinity_term(constraint, errors);
    let [skew, domains, when] = ["maxSkew", "minDomains", "whenUnsatisfiable"].map(|field| constraint.field(field));
    when.one_of(&["DoNotSchedule", "ScheduleAnyway"], true, errors);
    for (number, absent) in [(&skew, 0), (&domains, 1)] {
        errors.extend((number.int().unwrap_or(absent) < 1).then(|| number.invalid("must be greater than zero")));
    }
    if domains.is_set() && when.text() != "DoNotSchedule" {
        errors.push(domains.invalid("can only use minDomains if whenUnsatisfiable=DoNotSchedule"));
    }
    for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
        constraint.field(policy).one_of(&["Honor", "Ignore"], false, errors);
    }
}

/// Validates scheduling changes in a pod update: gates may be removed, and a gated pod may narrow its node selection.
/// Allowed changes are reverted in `rest`, which the caller compares with the old spec.
pub(super) fn validate_change(
    new: &JsonFieldPathAndValue<'_>,
    old: &JsonFieldPathAndValue<'_>,
    rest: &mut Value,
    errors: &mut FieldErrors,
) {
    let gates: BTreeSet<&str> = old.field("schedulingGates").items().map(|gate| gate.field("name").text()).collect();
    for gate in new.field("schedulingGates").items().filter(|gate| !gates.contains(gate.field("name").text())) {
        errors.push(gate.field("name").forbidden("only deletion is allowed"));
    }
    meta::copy(rest, old.value, &["schedulingGates"]);
    if gates.is_empty() {
        return;
    }
    if old.field("nodeSelector").entries().all(|(key, value)| new.value["nodeSelector"][key] == *value.value) {
        meta::copy(rest, old.value, &["nodeSelector"]);
    }
    let [now, before] = [new, old].map(|spec| meta::list(spec.value, &NODE_TERMS));
    let grown = |(now, before)| {
        ["matchExpressions", "matchFields"]
            .iter()
            .all(|list| meta::list(now, &[list]).starts_with(meta::list(before, &[list])))
    };
    let narrowed = before.is_empty() || (now.len() == before.len() && now.iter().zip(before).all(grown));
    if narrowed
        && POD_AFFINITY_FIELDS
            .iter()
            .all(|kind| meta::semantic_eq(&new.value["affinity"][kind], &old.value["affinity"][kind]))
    {
        meta::copy(rest, old.value, &["affinity"]);
    }
}

/// Prepares a new pod: sets the `SchedulingGated` condition if it has gates, and merges `matchLabelKeys` and
/// `mismatchLabelKeys` into its affinity selectors.
pub(super) fn prepare(pod: &mut Value) {
    if !meta::list(pod, &["spec", "schedulingGates"]).is_empty() {
        let message = "Scheduling is blocked due to non-empty scheduling gates";
        let gated = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated", "message": message});
        meta::set(pod, &["status", "conditions"], json!([gated]));
    }
    // The pod is validated later. Whatever validation will reject is not expanded.
    let (mut labels, path) = (meta::labels(pod), ["labelSelector", "matchExpressions"]);
    labels.retain(|_, value| names::label_value(value).is_empty());
    for (kind, when) in POD_AFFINITY_FIELDS.into_iter().flat_map(|kind| [(kind, REQUIRED), (kind, PREFERRED)]) {
        let terms = meta::list_mut(pod, &["spec", "affinity", kind, when]).iter_mut().take(MAX_TERMS);
        let terms =
            terms.filter_map(|term| if when == PREFERRED { term.get_mut("podAffinityTerm") } else { Some(term) });
        for term in terms.filter(|term| term["labelSelector"].is_object()) {
            let mut all = meta::list(term, &path).to_vec();
            for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
                let keys = meta::list(term, &[list]).iter().take(MAX_LABEL_KEYS);
                let pod_labels = keys.filter_map(|key| labels.get_key_value(key.as_str()?));
                all.extend(pod_labels.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})));
            }
            if !all.is_empty() {
                meta::set(term, &path, all.into());
            }
        }
    }
}

/// Adds the header field `pod-affinity`: the pod's affinity and anti-affinity as a JSON list.
pub(super) fn add_header_fields(pod: &Value, fields: &mut HeaderFields) {
    let both = POD_AFFINITY_FIELDS.map(|kind| &pod["spec"]["affinity"][kind]);
    if both.iter().any(|kind| !meta::is_empty(kind)) {
        fields.insert(pod_fields::POD_AFFINITY.into(), meta::canonical(json!(both)));
    }
}
