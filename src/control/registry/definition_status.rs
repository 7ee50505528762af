//! Computes the accepted names and the conditions of a CustomResourceDefinition. Upstream: the naming, establishing and
//! API approval controllers of `apiextensions-apiserver`.
//!
//! The API server calls [`update`] for every write of a definition, so one without a name conflict is established by
//! the write that creates it. The accepted names are allocations: of two concurrent writes that take the same name, the
//! state machine rejects the second, which is retried and then reports the conflict.
//!
//! **Invariant:** an established definition stays established, and keeps a name until it has got its replacement.

use jiff::Timestamp;
use objects::crd::{self, API_APPROVAL_ANNOTATION, ApiApprovalState};
use objects::{kind_name_allocation, meta, resource_name_allocation};
use serde_json::{Value, json};
use state::State;

use super::definition_key;
use crate::object::conditions::{ConditionStatus, StatusConditionFields};
use crate::object::json;

const ACCEPTED_NAMES: &str = "status.acceptedNames";
const CONDITIONS: &str = "status.conditions";
const API_APPROVAL_URL: &str = "https://github.com/kubernetes/enhancements/pull/1111";
/// Maximum number of conflicting short names that the `NamesAccepted` condition lists.
const MAX_LISTED_CONFLICTS: usize = 20;

/// A function that returns the allocation for a name in an API group.
type NameAllocationFn = fn(&str, &str) -> String;

/// The fields of `spec.names` that can conflict, with the reason of such a conflict. The last conflict is reported.
const NAME_FIELDS: [(&str, &str, NameAllocationFn); 5] = [
    ("plural", "PluralConflict", resource_name_allocation),
    ("singular", "SingularConflict", resource_name_allocation),
    ("shortNames", "ShortNamesConflict", resource_name_allocation),
    ("kind", "KindConflict", kind_name_allocation),
    ("listKind", "ListKindConflict", kind_name_allocation),
];

/// Accepts the names of a definition that no other one holds in `state`, and sets the conditions `NamesAccepted`,
/// `Established` and `KubernetesAPIApprovalPolicyConformant`. `old` is the stored definition, if there is one.
pub fn update(definition: &mut Value, old: Option<&Value>, state: &State, now: Timestamp) {
    let mut accepted = match old.map(|old| json::at(old, ACCEPTED_NAMES)) {
        None | Some(Value::Null) => json!({"plural": "", "kind": ""}),
        Some(held) => held.clone(),
    };
    let conflict = accept_names(definition, &mut accepted, state);
    json::set(definition, ACCEPTED_NAMES, accepted);

    let (status, reason, message) = match &conflict {
        Some((reason, message)) => (ConditionStatus::False, *reason, message.as_str()),
        None => (ConditionStatus::True, "NoConflicts", "no conflicts found"),
    };
    set_condition(definition, &StatusConditionFields { kind: "NamesAccepted", status, reason, message }, now);

    let is_established = |condition: &Value| condition["type"] == "Established" && condition["status"] == "True";
    let was_established = old.is_some_and(|old| json::items(old, CONDITIONS).iter().any(is_established));
    let (status, reason, message) = if was_established || conflict.is_none() {
        (ConditionStatus::True, "InitialNamesAccepted", "the initial names have been accepted")
    } else {
        (ConditionStatus::False, "NotAccepted", "not all names are accepted")
    };
    set_condition(definition, &StatusConditionFields { kind: "Established", status, reason, message }, now);

    if crd::is_protected_group(json::text(definition, "spec.group")) {
        set_api_approval_condition(definition, now);
    }
}

/// Copies each free name of the spec to `accepted`. Returns the reason and the message of a conflict, if there is one.
fn accept_names(definition: &Value, accepted: &mut Value, state: &State) -> Option<(&'static str, String)> {
    let group = json::text(definition, "spec.group");
    let key = definition_key(meta::name(definition));
    let requested = json::at(definition, "spec.names");
    let mut conflict = None;
    for (field, reason, allocation) in NAME_FIELDS {
        let names = requested[field].as_array().map_or(std::slice::from_ref(&requested[field]), Vec::as_slice);
        let is_taken = |name: &&str| state.allocation_holder(&allocation(group, name)).is_some_and(|by| *by != key);
        let taken = names.iter().filter_map(Value::as_str).filter(is_taken).take(MAX_LISTED_CONFLICTS);
        let messages: Vec<String> = taken.map(|name| format!("{name:?} is already in use")).collect();
        match messages.as_slice() {
            [] => accept(field, requested, accepted),
            [message] => conflict = Some((reason, message.clone())),
            _ => conflict = Some((reason, format!("[{}]", messages.join(", ")))),
        }
    }
    accept("categories", requested, accepted);
    conflict
}

fn accept(field: &str, requested: &Value, accepted: &mut Value) {
    if meta::is_empty(&requested[field]) {
        json::remove(accepted, field);
    } else {
        json::set(accepted, field, requested[field].clone());
    }
}

fn set_api_approval_condition(definition: &mut Value, now: Timestamp) {
    let annotation = meta::annotation(definition, API_APPROVAL_ANNOTATION);
    let required = format!("protected groups must have approval annotation {API_APPROVAL_ANNOTATION:?}");
    let (status, reason, message) = match crd::api_approval_state(annotation) {
        ApiApprovalState::Approved => {
            (ConditionStatus::True, "ApprovedAnnotation", format!("approved in {annotation}"))
        }
        ApiApprovalState::Bypassed => {
            (ConditionStatus::False, "UnapprovedAnnotation", format!("not approved: {annotation:?}"))
        }
        ApiApprovalState::Missing => {
            (ConditionStatus::False, "MissingAnnotation", format!("{required}, see {API_APPROVAL_URL}"))
        }
        ApiApprovalState::Invalid => (
            ConditionStatus::False,
            "InvalidAnnotation",
            format!("{required} with either a URL or a reason starting with \"unapproved\", see {API_APPROVAL_URL}"),
        ),
    };
    let kind = "KubernetesAPIApprovalPolicyConformant";
    set_condition(definition, &StatusConditionFields { kind, status, reason, message: &message }, now);
}

/// Sets one condition of a definition. Its `lastTransitionTime` changes only with its status.
pub(crate) fn set_condition(definition: &mut Value, condition: &StatusConditionFields<'_>, now: Timestamp) {
    let StatusConditionFields { kind, status, reason, message } = *condition;
    let status = status.as_str();
    let mut conditions = json::items(definition, CONDITIONS).to_vec();
    let mut new = json!({
        "type": kind, "status": status, "reason": reason, "message": message,
        "lastTransitionTime": meta::format_time(now),
    });
    match conditions.iter_mut().find(|old| old["type"] == kind) {
        Some(old) => {
            if old["status"] == status {
                json::copy(&mut new, old, "lastTransitionTime");
            }
            *old = new;
        }
        None => conditions.push(new),
    }
    json::set(definition, CONDITIONS, conditions.into());
}
