//! Reads and modifies JSON by dotted path, for code that has no struct for its input: admission, writes to objects of
//! any kind, and the responses of cloud providers. Controllers use [`objects::typed`] instead.
//!
//! A value of the wrong type is treated as absent.

use jiff::Timestamp;
use objects::meta;
use serde_json::{Map, Value};

/// Returns the value at a dotted path, or null if there is none.
pub fn at<'a>(value: &'a Value, path: &str) -> &'a Value {
    static NULL: Value = Value::Null;
    path.split('.').try_fold(value, meta::field).unwrap_or(&NULL)
}

/// Returns the string at a dotted path, or an empty string if there is none.
pub fn text<'a>(value: &'a Value, path: &str) -> &'a str {
    at(value, path).as_str().unwrap_or("")
}

/// Returns the integer at a dotted path, if there is one.
pub fn int(value: &Value, path: &str) -> Option<i64> {
    at(value, path).as_i64()
}

/// Returns the integer at a dotted path, or 0 if there is none.
pub fn count(value: &Value, path: &str) -> i64 {
    int(value, path).unwrap_or(0)
}

/// Returns the integer at a dotted path as a `usize`, or 0 if it is missing or negative.
pub fn size(value: &Value, path: &str) -> usize {
    count(value, path).try_into().unwrap_or(0)
}

/// Returns the array at a dotted path, or an empty slice if there is none.
pub fn items<'a>(value: &'a Value, path: &str) -> &'a [Value] {
    at(value, path).as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns the items of the array at a dotted path for modification, or an empty slice if there is none.
pub fn items_mut<'a>(value: &'a mut Value, path: &str) -> &'a mut [Value] {
    match path.split('.').try_fold(value, meta::field_mut) {
        Some(Value::Array(items)) => items,
        _ => &mut [],
    }
}

/// Parses the RFC 3339 timestamp at a dotted path into milliseconds since the Unix epoch.
pub fn time_ms(value: &Value, path: &str) -> Option<i64> {
    text(value, path).parse::<Timestamp>().ok().map(Timestamp::as_millisecond)
}

/// Returns a string from the map at a dotted path. The key may contain dots, as label and annotation keys do.
pub fn entry<'a>(value: &'a Value, path: &str, key: &str) -> Option<&'a str> {
    at(value, path).get(key).and_then(Value::as_str)
}

/// Sets the value at a dotted path, creating missing parent objects.
pub fn set(value: &mut Value, path: &str, to: Value) {
    meta::set(value, &path.split('.').collect::<Vec<_>>(), to);
}

/// Copies the value at a dotted path from `from`, or removes it if `from` has none.
pub fn copy(value: &mut Value, from: &Value, path: &str) {
    meta::copy(value, from, &path.split('.').collect::<Vec<_>>());
}

/// Clamps a count to the range of the API's `int32` fields. Typed clients cannot decode a list that contains a larger
/// value.
pub fn int32(count: i64) -> Value {
    count.clamp(0, i32::MAX.into()).into()
}

/// Maximum length of the message of a condition or an Event, in bytes.
pub const MAX_MESSAGE_BYTES: usize = 4096;

/// Truncates a message to `MAX_MESSAGE_BYTES` at a character boundary.
pub fn truncated(message: &str) -> &str {
    &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)]
}

/// Sets one entry of the map at a dotted path. The key may contain dots.
pub fn set_entry(value: &mut Value, path: &str, key: &str, to: Value) {
    let path: Vec<&str> = path.split('.').chain([key]).collect();
    meta::set(value, &path, to);
}

/// Removes one entry from the map at a dotted path, and removes the map if it becomes empty.
pub fn remove_entry(value: &mut Value, path: &str, key: &str) {
    let names: Vec<&str> = path.split('.').collect();
    let entry: Vec<&str> = names.iter().copied().chain([key]).collect();
    if meta::remove(value, &entry).is_some() && at(value, path).as_object().is_some_and(Map::is_empty) {
        meta::remove(value, &names);
    }
}

/// Removes the value at a dotted path.
pub fn remove(value: &mut Value, path: &str) {
    meta::remove(value, &path.split('.').collect::<Vec<_>>());
}

/// Returns the array at a dotted path for modification, creating it if it is missing.
pub fn list<'a>(value: &'a mut Value, path: &str) -> &'a mut Vec<Value> {
    if !at(value, path).is_array() {
        set(value, path, Value::Array(Vec::new()));
    }
    let slot = path.split('.').fold(value, |slot, name| &mut slot[name]);
    match slot {
        Value::Array(list) => list,
        _ => unreachable!("it is a list, or was just made one"),
    }
}

/// Returns the condition of the given type from `status.conditions`.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    items(object, "status.conditions").iter().find(|condition| text(condition, "type") == kind)
}

/// Returns the status of a condition, or an empty string if the object has no condition of that type.
pub fn condition_status<'a>(object: &'a Value, kind: &str) -> &'a str {
    condition(object, kind).map_or("", |condition| text(condition, "status"))
}

/// Appends a text form of the value with sorted object keys to `out`, for hashing.
pub fn canonical(value: &Value, out: &mut String) {
    match value {
        Value::Object(map) => {
            let mut keys: Vec<&String> = map.keys().collect();
            keys.sort_unstable();
            out.push('{');
            for key in keys {
                out.push_str(key);
                out.push(':');
                canonical(&map[key], out);
                out.push(',');
            }
            out.push('}');
        }
        Value::Array(list) => {
            out.push('[');
            for item in list {
                canonical(item, out);
                out.push(',');
            }
            out.push(']');
        }
        other => out.push_str(&other.to_string()),
    }
}

/// Computes the 32-bit FNV-1a hash.
pub fn fnv32(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
}
