//! Size and depth measurements of a JSON value, used to enforce limits on client input.
//!
//! The functions recurse. That is safe because decoders and patches keep a value within `MAX_DEPTH` levels.

use serde_json::Value;

/// Maximum nesting depth of a JSON value, which is also the limit of the JSON decoders.
pub const MAX_DEPTH: usize = 128;

/// Estimates the size of a JSON value in bytes. Stops soon after `limit` is exceeded, so the cost is at most
/// proportional to `limit`.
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

/// Returns the nesting depth of lists and maps in a JSON value; 0 for a scalar.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Counts the list items that are objects, at all levels.
pub fn count_list_objects(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| usize::from(item.is_object()) + count_list_objects(item)).sum(),
        Value::Object(members) => members.values().map(count_list_objects).sum(),
        _ => 0,
    }
}
