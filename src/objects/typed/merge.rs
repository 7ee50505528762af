//! Applies the edits of a typed struct to the JSON that the struct was decoded from.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

/// The fields that identify an item of a list, in order of preference.
const IDENTITY_FIELDS: [&str; 3] = ["uid", "name", "type"];

/// Changes `raw` wherever `after` differs from `before`, which is `raw` without its unknown fields.
///
/// An item of a list keeps its unknown fields if it is unchanged or keeps its identity, even if it moves.
pub(super) fn apply_difference(raw: &mut Value, before: &Value, after: Value) {
    if *before == after {
        return;
    }
    match (raw, before, after) {
        (Value::Object(raw), Value::Object(before), Value::Object(after)) => {
            raw.retain(|name, _| after.contains_key(name) || !before.contains_key(name));
            for (name, after) in after {
                let before = before.get(&name).unwrap_or(&Value::Null);
                if *before != after {
                    apply_difference(raw.entry(name).or_insert(Value::Null), before, after);
                }
            }
        }
        (Value::Array(raw), Value::Array(before), Value::Array(after)) if raw.len() == before.len() => {
            let mut previous: BTreeMap<String, VecDeque<(Value, &Value)>> = BTreeMap::new();
            for (raw, before) in std::mem::take(raw).into_iter().zip(before) {
                previous.entry(identity(before)).or_default().push_back((raw, before));
            }
            for after in after {
                let found = previous.get_mut(&identity(&after)).and_then(VecDeque::pop_front);
                let (mut item, before) = found.unwrap_or((Value::Null, &Value::Null));
                apply_difference(&mut item, before, after);
                raw.push(item);
            }
        }
        (raw, _, after) => *raw = after,
    }
}

fn identity(item: &Value) -> String {
    IDENTITY_FIELDS.iter().find_map(|field| item.get(field)).unwrap_or(item).to_string()
}
