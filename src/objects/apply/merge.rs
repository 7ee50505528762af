//! Merges an applied configuration into the live object. Maps and associative lists are merged; everything else is
//! replaced.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::error::MalformedApplyConfiguration;
use super::path::{self, FieldPathElement};
use super::schema::{ApplySchemaType, AssociativeListSchema, ValueKind};
use crate::meta;

/// Validates that the items of every associative list have a key and that no key repeats.
///
/// # Errors
/// Fails with the path of the invalid list.
pub(super) fn validate_list_keys(
    schema_type: ApplySchemaType<'_>,
    applied: &Value,
) -> Result<(), MalformedApplyConfiguration> {
    validate_list_keys_at(schema_type, applied, &mut Vec::new())
}

fn validate_list_keys_at(
    schema_type: ApplySchemaType<'_>,
    applied: &Value,
    path: &mut Vec<FieldPathElement>,
) -> Result<(), MalformedApplyConfiguration> {
    match (schema_type.shape([Some(applied)]), applied) {
        (ValueKind::Map, Value::Object(map)) => {
            for (name, value) in map.iter().filter(|(_, value)| value.is_object() || value.is_array()) {
                path.push(FieldPathElement::field(name));
                validate_list_keys_at(schema_type.field_type(name), value, path)?;
                path.pop();
            }
        }
        (ValueKind::List(items), Value::Array(list)) => {
            let mut seen = BTreeSet::new();
            for (index, item) in list.iter().enumerate() {
                let wrong =
                    |reason| MalformedApplyConfiguration::InvalidItem { path: path::display(path), index, reason };
                let element = items.element(item).map_err(wrong)?;
                if seen.contains(&element) {
                    let path = path::display(path);
                    let key = element.to_string();
                    return Err(MalformedApplyConfiguration::DuplicateKey { path, key });
                }
                path.push(element);
                validate_list_keys_at(items.item_type, item, path)?;
                seen.extend(path.pop());
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns the result of merging the applied value into the live value. It must pass [`validate_list_keys`].
pub(super) fn merge(schema_type: ApplySchemaType<'_>, live: &Value, applied: &Value) -> Value {
    if meta::json_eq(live, applied) {
        return live.clone();
    }
    match (schema_type.shape([Some(live), Some(applied)]), live, applied) {
        (ValueKind::Map, Value::Object(live), Value::Object(applied)) => {
            Value::Object(merge_maps(schema_type, live, applied))
        }
        (ValueKind::List(items), Value::Array(live), Value::Array(applied)) => {
            Value::Array(merge_lists(items, live, applied))
        }
        // An applied null does not clear a non-empty map or list.
        (ValueKind::Map, Value::Object(kept), Value::Null) if !kept.is_empty() => live.clone(),
        (ValueKind::List(_), Value::Array(kept), Value::Null) if !kept.is_empty() => live.clone(),
        _ => applied.clone(),
    }
}

fn merge_maps(
    schema_type: ApplySchemaType<'_>,
    live: &Map<String, Value>,
    applied: &Map<String, Value>,
) -> Map<String, Value> {
    let merged = live.iter().map(|(name, value)| match meta::member(applied, name) {
        Some(applied) => (name.clone(), merge(schema_type.field_type(name), value, applied)),
        None => (name.clone(), value.clone()),
    });
    let added = applied.iter().filter(|(name, _)| meta::member(live, name).is_none());
    merged.chain(added.map(|(name, value)| (name.clone(), value.clone()))).collect()
}

/// Merges two associative lists. Applied items keep the applied order, and each other item stays before the item it
/// preceded. Live items that share an applied key are replaced by the applied item.
fn merge_lists(items: AssociativeListSchema<'_>, live: &[Value], applied: &[Value]) -> Vec<Value> {
    let applied: Vec<(FieldPathElement, &Value)> =
        applied.iter().filter_map(|item| Some((items.element(item).ok()?, item))).collect();
    let applied_elements: BTreeSet<&FieldPathElement> = applied.iter().map(|(element, _)| element).collect();
    let live: Vec<(Option<FieldPathElement>, &Value)> =
        live.iter().map(|item| (items.element(item).ok(), item)).collect();
    let mut by_element: BTreeMap<&FieldPathElement, Vec<&Value>> = BTreeMap::new();
    for (element, item) in &live {
        if let Some(element) = element {
            by_element.entry(element).or_default().push(item);
        }
    }
    let mut merged = Vec::with_capacity(live.len() + applied.len());
    let mut rest = live.iter().peekable();
    let mut shared = applied.iter().map(|(element, _)| element).filter(|e| by_element.contains_key(e)).peekable();
    for (element, item) in &applied {
        while let Some((current, kept)) =
            rest.next_if(|(current, _)| current.is_none() || current.as_ref() != shared.peek().copied())
        {
            if current.as_ref().is_none_or(|current| !applied_elements.contains(current)) {
                merged.push((*kept).clone());
            }
        }
        let live = by_element.get(element).map(Vec::as_slice).unwrap_or_default();
        merged.push(if let [live] = live { merge(items.item_type, live, item) } else { (*item).clone() });
        if shared.next_if_eq(&element).is_some() {
            rest.next_if(|(current, _)| current.as_ref() == Some(element));
        }
    }
    let others = rest.filter(|(current, _)| current.as_ref().is_none_or(|e| !applied_elements.contains(e)));
    merged.extend(others.map(|(_, kept)| (*kept).clone()));
    merged
}
