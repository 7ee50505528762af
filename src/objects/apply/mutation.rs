//! Merges the `ApplyConfiguration` of a MutatingAdmissionPolicy into an object. Unlike server-side apply, it removes
//! nothing and records no field manager.

use serde_json::Value;

use super::error::MalformedApplyConfiguration;
use super::schema::{ApplySchemaType, ValueKind};
use super::{drop_nulls, merge};

/// Maximum number of atomic fields that an error lists.
const MAX_REPORTED_FIELDS: usize = 20;

/// The reason why the `ApplyConfiguration` of a mutating policy cannot be merged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyMutationError {
    /// An item of an associative list has no valid key.
    #[error("failed to convert patch object to typed object: {0}")]
    Malformed(#[from] MalformedApplyConfiguration),
    /// The configuration would replace the values at these paths as a whole, and so remove what it does not repeat.
    #[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}", .0.join(", "))]
    AtomicFields(Vec<String>),
}

/// Returns the result of merging `configuration` into `live`. Upstream: `ApplyStructuredMergeDiff`.
///
/// # Errors
/// Fails if the configuration sets an atomic list, map or struct, or has a list item without a valid key.
pub fn merge_mutation(
    schema: ApplySchemaType<'_>,
    live: &Value,
    configuration: &Value,
) -> Result<Value, ApplyMutationError> {
    merge::validate_list_keys(schema, configuration)?;
    let mut atomic = Vec::new();
    find_atomic_fields(schema, configuration, &mut String::new(), &mut atomic);
    if !atomic.is_empty() {
        return Err(ApplyMutationError::AtomicFields(atomic));
    }
    let mut merged = merge::merge(schema, live, configuration);
    drop_nulls(schema, &mut merged);
    Ok(merged)
}

fn find_atomic_fields(schema: ApplySchemaType<'_>, value: &Value, path: &mut String, found: &mut Vec<String>) {
    let length = path.len();
    match (schema.shape([Some(value)]), value) {
        (ValueKind::Leaf, Value::Object(_) | Value::Array(_)) if found.len() < MAX_REPORTED_FIELDS => {
            found.push(path.clone());
        }
        // As in Kubernetes, the entries of a map may be replaced, whatever their type.
        (ValueKind::Map, Value::Object(fields)) => {
            for (name, field) in fields.iter().filter(|(name, _)| schema.is_struct_field(name)) {
                path.extend([".", name.as_str()]);
                find_atomic_fields(schema.field_type(name), field, path, found);
                path.truncate(length);
            }
        }
        (ValueKind::List(list), Value::Array(items)) => {
            for (index, item) in items.iter().enumerate() {
                path.push_str(&format!("[{index}]"));
                find_atomic_fields(list.item_type, item, path, found);
                path.truncate(length);
            }
        }
        _ => {}
    }
}
