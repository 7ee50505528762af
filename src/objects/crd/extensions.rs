//! Validation of the Kubernetes extensions of a schema: embedded resources, sets and map lists. Upstream: the packages
//! `objectmeta` and `listtype`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::path::FieldPath;
use super::{ListType, StructuralSchema};
use crate::kinds::decode;
use crate::kinds::validation::metadata;
use crate::{FieldErrors, meta, names};

/// The errors of a value, by extension. They are separate because only those of lists are ratcheted.
#[derive(Default)]
pub(crate) struct SchemaExtensionErrors {
    /// The errors in the `apiVersion`, `kind` and `metadata` of embedded resources.
    pub embedded: FieldErrors,
    /// The duplicate items of sets and map lists.
    pub lists: FieldErrors,
}

/// Validates the embedded resources, sets and map lists in a value.
pub(crate) fn validate(schema: &StructuralSchema, value: &Value, path: &FieldPath<'_>) -> SchemaExtensionErrors {
    let mut errors = SchemaExtensionErrors::default();
    walk(schema, value, path, &mut errors);
    errors
}

fn walk(schema: &StructuralSchema, value: &Value, path: &FieldPath<'_>, errors: &mut SchemaExtensionErrors) {
    if !schema.has_extensions {
        return;
    }
    match value {
        Value::Object(members) => {
            if schema.embedded_resource && !schema.is_root && !errors.embedded.is_full() {
                validate_embedded_resource(value, path, &mut errors.embedded);
            }
            for (name, member) in members {
                match (schema.property(name), schema.additional_properties()) {
                    (Some(property), _) => walk(property, member, &path.field(name), errors),
                    (None, Some(entries)) => walk(entries, member, &path.key(name), errors),
                    (None, None) => {}
                }
            }
        }
        Value::Array(items) => {
            if !errors.lists.is_full() {
                validate_list(schema, items, path, &mut errors.lists);
            }
            let Some(item_schema) = schema.items() else { return };
            items.iter().enumerate().for_each(|(index, item)| walk(item_schema, item, &path.index(index), errors));
        }
        _ => {}
    }
}

/// Validates the `apiVersion`, `kind` and `metadata` of an embedded resource.
pub(crate) fn validate_embedded_resource(resource: &Value, path: &FieldPath<'_>, errors: &mut FieldErrors) {
    for name in ["apiVersion", "kind"] {
        let value = &resource[name];
        let path = path.field(name);
        let message = match (name, value.as_str()) {
            _ if value.is_null() => {
                errors.push(path.required(""));
                continue;
            }
            (_, None) => "must be a string".to_owned(),
            (_, Some("")) => "must not be empty".to_owned(),
            ("apiVersion", Some(text)) if text.matches('/').count() > 1 => {
                format!("unexpected GroupVersion string: {text}")
            }
            ("kind", Some(text)) => names::kind(text).unwrap_or_default(),
            _ => continue,
        };
        if !message.is_empty() {
            errors.push(path.invalid(value, message));
        }
    }
    if let Some(value) = meta::at(resource, &["metadata"]) {
        let path = path.field("metadata");
        match decode::prune_object_meta(&mut value.clone()) {
            Ok(_) => metadata::validate_embedded(&path.at(value), errors),
            Err(error) => errors.push(path.invalid(value, error.message)),
        }
    }
}

/// Reports the second occurrence of each item of a set, or of each key of a map list.
fn validate_list(schema: &StructuralSchema, items: &[Value], path: &FieldPath<'_>, errors: &mut FieldErrors) {
    let is_map = schema.list_type == ListType::Map;
    let is_misfit = |(_, item): &(usize, &Value)| is_map && !item.is_object() && !item.is_null();
    if let Some((index, item)) = items.iter().enumerate().find(is_misfit) {
        return errors.push(path.index(index).invalid(item, "must be an object for an array of list-type map"));
    }
    if schema.list_type == ListType::Atomic || items.len() < 2 {
        return;
    }
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for (index, item) in items.iter().enumerate() {
        let identity = match item {
            _ if is_map => schema.list_map_key(item).unwrap_or_default(),
            Value::Array(_) | Value::Object(_) => meta::canonical(item.clone()),
            _ => item.to_string(),
        };
        let count = counts.entry(identity).or_default();
        *count += 1;
        if *count == 2 && !errors.is_full() {
            let key = |name: &String| Some((name.clone(), item.get(name)?.clone()));
            let mut keys: Map<String, Value> = schema.list_map_keys().iter().filter_map(key).collect();
            keys.sort_keys();
            errors.push(path.index(index).at(item).duplicate(if is_map { keys.into() } else { item.clone() }));
        }
    }
}
