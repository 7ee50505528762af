//! What a pod says of where it wants to run: affinities, spread constraints and gates.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::Fields;
use super::validate::each;
use crate::{At, Errors, meta, names, selector};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
const OF_PODS: [&str; 2] = ["podAffinity", "podAntiAffinity"];
const NODE_TERMS: [&str; 4] = ["affinity", "nodeAffinity", REQUIRED, "nodeSelectorTerms"];
/// Of each list that speaks of other pods: the scheduler counts pods for every one.
const TERMS_MAX: usize = 32;
/// The length of `matchLabelKeys` and of `mismatchLabelKeys`. Each key becomes a requirement of the term's selector.
const LABEL_KEYS_MAX: usize = 64;

pub(super) fn validate(spec: &At<'_>, errors: &mut Errors) {
    let (nodes, terms) = (spec.fields(&["affinity", "nodeAffinity"]), spec.fields(&NODE_TERMS));
    if nodes.field(REQUIRED).is_set() && terms.is_empty() {
        errors.push(terms.required("must have at least one node selector term"));
    }
    terms.items().for_each(|term| node_term(&term, errors));
    for preferred in nodes.field(PREFERRED).items() {
        weight(&preferred, errors);
        node_term(&preferred.field("preference"), errors);
    }
    for pods in OF_PODS.map(|kind| spec.fields(&["affinity", kind])) {
        for term in bounded(&pods.field(REQUIRED), errors) {
            pod_term(&term, errors);
        }
        for preferred in bounded(&pods.field(PREFERRED), errors) {
            weight(&preferred, errors);
            pod_term(&preferred.field("podAffinityTerm"), errors);
        }
    }
    for constraint in bounded(&spec.field("topologySpreadConstraints"), errors) {
        spread(&constraint, errors);
    }
    let mut seen = BTreeSet::new();
    for gate in spec.field("schedulingGates").items() {
        let name = gate.field("name");
        each(&name, names::qualified_name(name.text()), errors);
        errors.extend((!seen.insert(name.text())).then(|| gate.duplicate(name.text())));
    }
    if !seen.is_empty() && !spec.field("nodeName").is_empty() {
        errors.push(spec.field("nodeName").forbidden("cannot be set until all schedulingGates have been cleared"));
    }
}

fn bounded<'a>(list: &At<'a>, errors: &mut Errors) -> impl Iterator<Item = At<'a>> + use<'a> {
    errors.extend(
        (list.len() > TERMS_MAX)
            .then(|| list.invalid_value(list.len(), format!("must have at most {TERMS_MAX} items"))),
    );
    list.items()
}

fn weight(preferred: &At<'_>, errors: &mut Errors) {
    let weight = preferred.field("weight");
    if !weight.int().is_some_and(|weight| (1..=100).contains(&weight)) {
        errors.push(weight.invalid("must be in the range 1-100"));
    }
}

fn node_term(term: &At<'_>, errors: &mut Errors) {
    for requirement in term.field("matchExpressions").items() {
        let [key, operator, values] = ["key", "operator", "values"].map(|field| requirement.field(field));
        each(&key, names::qualified_name(key.text()), errors);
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

/// A spread constraint has the same fields, or fewer.
fn pod_term(term: &At<'_>, errors: &mut Errors) {
    for field in ["labelSelector", "namespaceSelector"] {
        selector::validate(&term.field(field), errors);
    }
    term.field("namespaces").items().for_each(|name| each(&name, names::label(name.text()), errors));
    match term.field("topologyKey") {
        key if key.is_empty() => errors.push(key.required("can not be empty")),
        key => each(&key, names::qualified_name(key.text()), errors),
    }
    for keys in ["matchLabelKeys", "mismatchLabelKeys"].map(|field| term.field(field)) {
        keys.items().for_each(|key| each(&key, names::qualified_name(key.text()), errors));
        if keys.len() > LABEL_KEYS_MAX {
            errors.push(keys.invalid_value(keys.len(), format!("must have at most {LABEL_KEYS_MAX} items")));
        }
        if !keys.is_empty() && !term.field("labelSelector").is_set() {
            errors.push(keys.forbidden("must not be specified when labelSelector is not set"));
        }
    }
}

fn spread(constraint: &At<'_>, errors: &mut Errors) {
    pod_term(constraint, errors);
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

/// Gates may be taken out, and while there is one the choice of nodes may be narrowed. Takes what may change out of `rest`.
pub(super) fn validate_change(new: &At<'_>, old: &At<'_>, rest: &mut Value, errors: &mut Errors) {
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
    if narrowed && OF_PODS.iter().all(|kind| meta::alike(&new.value["affinity"][kind], &old.value["affinity"][kind])) {
        meta::copy(rest, old.value, &["affinity"]);
    }
}

/// Of a new pod: says that it is gated, and writes what its `matchLabelKeys` mean into the selectors of its affinities.
pub(super) fn prepare(pod: &mut Value) {
    if !meta::list(pod, &["spec", "schedulingGates"]).is_empty() {
        let message = "Scheduling is blocked due to non-empty scheduling gates";
        let gated = json!({"type": "PodScheduled", "status": "False", "reason": "SchedulingGated", "message": message});
        meta::set(pod, &["status", "conditions"], json!([gated]));
    }
    // The pod is validated later. Whatever validation will reject is not expanded.
    let (mut labels, path) = (meta::labels(pod), ["labelSelector", "matchExpressions"]);
    labels.retain(|_, value| names::label_value(value).is_empty());
    for (kind, when) in OF_PODS.into_iter().flat_map(|kind| [(kind, REQUIRED), (kind, PREFERRED)]) {
        let terms = meta::list_mut(pod, &["spec", "affinity", kind, when]).iter_mut().take(TERMS_MAX);
        let terms =
            terms.filter_map(|term| if when == PREFERRED { term.get_mut("podAffinityTerm") } else { Some(term) });
        for term in terms.filter(|term| term["labelSelector"].is_object()) {
            let mut all = meta::list(term, &path).to_vec();
            for (list, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
                let keys = meta::list(term, &[list]).iter().take(LABEL_KEYS_MAX);
                let own = keys.filter_map(|key| labels.get_key_value(key.as_str()?));
                all.extend(own.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})));
            }
            if !all.is_empty() {
                meta::set(term, &path, all.into());
            }
        }
    }
}

/// The header field `pod-affinity`: both kinds, as a JSON list.
pub(super) fn insert(pod: &Value, fields: &mut Fields) {
    let both = OF_PODS.map(|kind| &pod["spec"]["affinity"][kind]);
    if both.iter().any(|kind| !meta::is_empty(kind)) {
        fields.insert("pod-affinity".into(), meta::canonical(json!(both)));
    }
}
