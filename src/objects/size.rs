//! Measures of a JSON value, for the limits on what a client sends.
//!
//! The functions recurse. That is safe because decoders and patches keep a value within [`DEPTH_MAX`] levels.

use serde_json::Value;

/// The nesting at which JSON decoders give up.
pub const DEPTH_MAX: usize = 128;

/// Estimates the size in bytes. Stops soon after `limit` is exceeded, so the cost is bounded by `limit`.
pub fn estimate(value: &Value, limit: usize) -> usize {
    const BYTES_PER_VALUE: usize = 8;
    fn add(value: &Value, limit: usize, bytes: &mut usize) -> bool {
        *bytes += BYTES_PER_VALUE + value.as_str().map_or(0, str::len);
        *bytes <= limit
            && match value {
                Value::Array(items) => items.iter().all(|item| add(item, limit, bytes)),
                Value::Object(members) => members.iter().all(|(name, member)| {
                    *bytes += name.len();
                    add(member, limit, bytes)
                }),
                _ => true,
            }
    }
    let mut bytes = 0;
    add(value, limit, &mut bytes);
    bytes
}

/// Returns the levels of lists and maps; 0 for a scalar.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Counts the list items that are objects, at all levels.
pub fn list_objects(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| usize::from(item.is_object()) + list_objects(item)).sum(),
        Value::Object(members) => members.values().map(list_objects).sum(),
        _ => 0,
    }
}
