//! Merges hactl's conditions into a stored status, which other controllers also write.
//!
//! **Invariant:** merging is idempotent, keeps the stored order, and spells out every field that a CRD defaults.
//! Otherwise two controllers, or hactl and the API server, would undo each other's writes forever.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1 as metav1;
use serde::Deserialize;
use serde_json::{Value, json};

use super::CONTROLLER;
use crate::object::conditions::{self, ConditionStatus, StatusConditionFields};
use crate::object::json::{int, items};

/// The types of the conditions that exist only while something is wrong.
const TRANSIENT: [&str; 3] = ["Conflicted", "OverlappingTLSConfig", "PartiallyInvalid"];

/// What is wrong with an object, in the terms of a condition.
#[derive(Clone, Debug, PartialEq)]
pub struct Problem {
    /// The condition's reason.
    pub reason: &'static str,
    /// The condition's message, which begins with the field if there is one.
    pub message: String,
}

impl Problem {
    /// Creates a problem with the field at the path `field`.
    pub fn new(reason: &'static str, field: &str, message: impl std::fmt::Display) -> Self {
        Self { reason, message: format!("{field}: {:.512}", message.to_string()) }
    }

    /// Creates a problem with the reason `UnsupportedValue`.
    pub fn unsupported(field: &str, message: impl std::fmt::Display) -> Self {
        Self::new("UnsupportedValue", field, message)
    }

    /// Creates the problem of an object that exceeds the limits of its namespace.
    pub fn over_limit(message: &str) -> Self {
        Self { reason: "LimitExceeded", message: message.to_owned() }
    }

    /// Creates the problem of a host that belongs to another namespace.
    pub fn lost_host(host: &str) -> Self {
        let message = format!("{host} is not served, because another namespace claimed it first");
        Self { reason: "HostnameConflict", message }
    }

    /// Returns the same problem for a condition that has other reasons.
    pub fn with_reason(&self, reason: &'static str) -> Self {
        Self { reason, message: self.message.clone() }
    }

    /// Returns the warning that `subject`, such as `rule`, is not served because of this problem.
    pub fn warning(&self, subject: &str) -> String {
        format!("the {subject} is not served: {}", self.message)
    }

    /// Returns a condition that is true because of this problem.
    pub fn raise(&self, kind: &'static str) -> StatusConditionFields<'_> {
        StatusConditionFields { kind, status: ConditionStatus::True, reason: self.reason, message: &self.message }
    }
}

/// Returns a condition that is true unless there is a problem.
pub fn condition<'a>(kind: &'static str, problem: Option<&'a Problem>) -> StatusConditionFields<'a> {
    match problem {
        Some(problem) => StatusConditionFields { status: ConditionStatus::False, ..problem.raise(kind) },
        None => StatusConditionFields { kind, status: ConditionStatus::True, reason: kind, message: "" },
    }
}

/// Returns the condition `Accepted`. Without a `rejection`, its message is that of `note`.
pub fn accepted<'a>(rejection: Option<&'a Problem>, note: Option<&'a Problem>) -> StatusConditionFields<'a> {
    let message = rejection.or(note).map_or("", |problem| &problem.message);
    StatusConditionFields { message, ..condition("Accepted", rejection) }
}

/// A list with an entry for each Gateway and controller.
pub struct EntryList {
    field: &'static str,
    reference: &'static str,
    /// The CRD's `maxItems`.
    pub limit: usize,
}

/// A route's `status.parents`.
pub const PARENTS: EntryList = EntryList { field: "parents", reference: "parentRef", limit: 32 };
/// A policy's `status.ancestors`.
pub const ANCESTORS: EntryList = EntryList { field: "ancestors", reference: "ancestorRef", limit: 16 };

/// An entry of hactl in an [`EntryList`].
pub struct Entry<'a> {
    /// The reference to the Gateway.
    pub reference: Value,
    /// The desired conditions.
    pub conditions: Vec<StatusConditionFields<'a>>,
}

/// Builds the next status of one object.
pub struct Update<'a> {
    /// The stored object.
    pub object: &'a Value,
    /// The time of any transition.
    pub now: Timestamp,
}

impl Update<'_> {
    /// Returns the `conditions` of `stored`, which is a status or one of its entries, with `desired` merged in.
    pub fn conditions(&self, stored: &Value, desired: &[StatusConditionFields<'_>]) -> Value {
        // A malformed condition is dropped, because typed clients could not read the object with it.
        let stored = items(stored, "conditions").iter().filter_map(|one| metav1::Condition::deserialize(one).ok());
        let mut merged = Some(Vec::from_iter(stored));
        for condition in desired {
            conditions::set(&mut merged, condition, self.now);
        }

        let is_desired = |one: &metav1::Condition| desired.iter().any(|condition| condition.kind == one.type_);
        let mut merged = merged.unwrap_or_default();
        merged.retain(|one| is_desired(one) || !TRANSIENT.contains(&one.type_.as_str()));
        for condition in merged.iter_mut().filter(|one| is_desired(one)) {
            condition.observed_generation = int(self.object, "metadata.generation");
        }
        json!(merged)
    }

    /// Returns the status in which `desired` are hactl's only entries, or `None` if they already are.
    pub fn entries(&self, list: &EntryList, mut desired: Vec<Entry<'_>>) -> Option<Value> {
        let render = |stored: &Value, entry: Entry<'_>| {
            let conditions = self.conditions(stored, &entry.conditions);
            json!({list.reference: entry.reference, "controllerName": CONTROLLER, "conditions": conditions})
        };

        let mut merged = Vec::new();
        for stored in items(&self.object["status"], list.field) {
            if stored["controllerName"] != CONTROLLER {
                merged.push(stored.clone());
            } else if let Some(index) = desired.iter().position(|entry| entry.reference == stored[list.reference]) {
                merged.push(render(stored, desired.remove(index)));
            }
        }

        desired.truncate(list.limit.saturating_sub(merged.len()));
        merged.extend(desired.into_iter().map(|entry| render(&Value::Null, entry)));
        self.finish([(list.field, merged.into())])
    }

    /// Returns the stored status with the given lists, or `None` if it has them. An absent list counts as empty.
    pub fn finish(&self, lists: impl IntoIterator<Item = (&'static str, Value)>) -> Option<Value> {
        let stored = &self.object["status"];
        let mut status = stored.as_object().cloned().unwrap_or_default();
        let mut is_changed = false;
        for (field, list) in lists {
            if list.as_array().is_some_and(|list| list != items(stored, field)) {
                status.insert(field.to_owned(), list);
                is_changed = true;
            }
        }
        if is_changed { Some(status.into()) } else { None }
    }
}
