//! Pruning and defaulting of custom objects. Upstream: the packages `pruning`, `defaulting` and `objectmeta`.

use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::path::FieldPath;
use super::{SchemaType, StructuralSchema, normalize_number};
use crate::kinds::decode;
use crate::{FieldError, size};

/// Maximum number of unknown fields whose paths are reported.
pub(crate) const MAX_UNKNOWN_FIELDS: usize = 100;
/// Maximum estimated size of the defaults that one pass adds to an object, in bytes. A large default in the items of a
/// long list would otherwise take gigabytes. An object that reaches this limit is too large to be stored.
const MAX_DEFAULTED_BYTES: usize = 8 << 20;

/// The schema of a value that has none. It has no properties, so all fields of an object are pruned.
static EMPTY_SCHEMA: LazyLock<StructuralSchema> = LazyLock::new(StructuralSchema::default);

/// The result of pruning one custom object.
#[derive(Default)]
pub(crate) struct PruningResult {
    /// The paths of the removed fields that the schema does not know.
    pub unknown_fields: Vec<String>,
    /// The first `apiVersion`, `kind` or `metadata` of an embedded resource that has the wrong type. It is not removed.
    pub malformed: Option<FieldError>,
}

/// Removes the fields that the schema does not know, and the null fields that are not nullable and have no default.
/// The `metadata` of embedded resources is decoded; that of the root is left to the caller.
pub(crate) fn prune(schema: &StructuralSchema, value: &mut Value, path: &FieldPath<'_>) -> PruningResult {
    let mut result = PruningResult::default();
    result.prune(schema, value, false, path);
    result.unknown_fields.sort_unstable();
    result
}

impl PruningResult {
    /// Prunes one value. The items of a list inherit `preserves` from the list.
    fn prune(&mut self, schema: &StructuralSchema, value: &mut Value, preserves: bool, path: &FieldPath<'_>) {
        let preserves = preserves || schema.preserve_unknown_fields;
        match value {
            Value::Object(members) => self.prune_object(schema, members, preserves, path),
            Value::Array(items) => {
                for (index, item) in items.iter_mut().enumerate() {
                    self.prune(schema.items().unwrap_or(&EMPTY_SCHEMA), item, preserves, &path.index(index));
                }
            }
            _ => normalize_number(value),
        }
    }

    fn prune_object(
        &mut self,
        schema: &StructuralSchema,
        members: &mut Map<String, Value>,
        preserves: bool,
        path: &FieldPath<'_>,
    ) {
        members.retain(|name, value| {
            let path = path.field(name);
            if schema.is_implicit_field(name) {
                if !schema.is_root && !value.is_null() {
                    self.decode_embedded_field(name, value, &path);
                }
                return !value.is_null();
            }
            match schema.field(name) {
                Some(field) if value.is_null() => {
                    let is_any_value = field.schema_type == SchemaType::Unspecified
                        && !(field.int_or_string || field.preserve_unknown_fields);
                    field.nullable || field.default_value().is_some() || is_any_value
                }
                Some(field) => {
                    self.prune(field, value, false, &path);
                    true
                }
                None if preserves => {
                    self.prune(&EMPTY_SCHEMA, value, true, &path);
                    true
                }
                None => {
                    self.report_unknown(|| path.to_string());
                    false
                }
            }
        });
    }

    fn decode_embedded_field(&mut self, name: &str, value: &mut Value, path: &FieldPath<'_>) {
        let reason = match name {
            "metadata" => match decode::prune_object_meta(value) {
                Ok(unknown) => {
                    return unknown.iter().for_each(|field| self.report_unknown(|| format!("{path}.{field}")));
                }
                Err(error) => error.message,
            },
            _ if value.is_string() => return,
            _ => "must be a string".to_owned(),
        };
        self.malformed.get_or_insert_with(|| path.invalid(value, reason));
    }

    fn report_unknown(&mut self, path: impl FnOnce() -> String) {
        if self.unknown_fields.len() < MAX_UNKNOWN_FIELDS {
            self.unknown_fields.push(path());
        }
    }
}

/// Sets the absent fields that have a default, and the null values that have one and are not nullable.
pub(crate) fn apply_defaults(schema: &StructuralSchema, value: &mut Value) {
    let mut remaining_bytes = MAX_DEFAULTED_BYTES;
    default_value(schema, value, &mut remaining_bytes);
}

fn default_value(schema: &StructuralSchema, value: &mut Value, remaining_bytes: &mut usize) {
    if *remaining_bytes == 0 {
        return;
    }
    if let Some(default) = schema.default_value().filter(|_| value.is_null() && !schema.nullable) {
        *remaining_bytes = remaining_bytes.saturating_sub(size::estimate(default, *remaining_bytes));
        *value = default.clone();
    }
    match value {
        Value::Object(members) if schema.has_defaults => {
            for (name, default) in schema.property_defaults() {
                if !members.contains_key(name) {
                    let bytes = name.len() + size::estimate(default, *remaining_bytes);
                    *remaining_bytes = remaining_bytes.saturating_sub(bytes);
                    members.insert(name.to_owned(), default.clone());
                }
            }
            for (name, member) in members {
                if let Some(field) = schema.field(name) {
                    default_value(field, member, remaining_bytes);
                }
            }
        }
        Value::Array(items) if schema.has_defaults => {
            let item_schema = schema.items().unwrap_or(&EMPTY_SCHEMA);
            items.iter_mut().for_each(|item| default_value(item_schema, item, remaining_bytes));
        }
        _ => {}
    }
}
