//! Keeps the timestamps in `managedFields` unchanged when a write changes nothing else.

use serde_json::Value;

use super::MANAGED_FIELDS;
use super::managers::ManagedFields;
use crate::meta;

/// Restores the old `managedFields` timestamps in `new` if nothing else differs from `live`, so that a no-op write
/// stays a no-op. Call it last, after defaulting and after server-owned fields are restored.
pub fn preserve_timestamps_if_unchanged(live: Option<&Value>, new: &mut Value) {
    let Some(live) = live else { return };
    let (Some(old), Some(sent)) = (meta::at(live, MANAGED_FIELDS), meta::at(new, MANAGED_FIELDS)) else { return };
    if equal_ignoring_managed_fields(live, new) && equal_ignoring_timestamps(old, sent) {
        let old = old.clone();
        meta::set(new, MANAGED_FIELDS, old);
    }
}

/// Compares two `managedFields` lists, ignoring timestamps and the entry order that depends on them.
fn equal_ignoring_timestamps(old: &Value, new: &Value) -> bool {
    let parse = |json| ManagedFields::from_json(Some(json)).ok();
    parse(old).zip(parse(new)).is_some_and(|(old, new)| old.eq_ignoring_timestamps(&new))
}

/// Compares two objects that both have `managedFields`.
fn equal_ignoring_managed_fields(old: &Value, new: &Value) -> bool {
    equal_ignoring(old, new, "metadata") && equal_ignoring(&old["metadata"], &new["metadata"], "managedFields")
}

/// Compares two JSON objects that both have the member `ignored`.
fn equal_ignoring(old: &Value, new: &Value, ignored: &str) -> bool {
    let (Value::Object(old), Value::Object(new)) = (old, new) else { return old == new };
    let is_kept = |name: &str, value: &Value| meta::member(new, name).is_some_and(|new| meta::json_eq(value, new));
    old.len() == new.len() && old.iter().all(|(name, value)| name == ignored || is_kept(name, value))
}
