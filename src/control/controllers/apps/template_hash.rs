//! Computes the hash of a pod template, which names ReplicaSets and ControllerRevisions. Counterpart of `ComputeHash`
//! in `pkg/controller`.
//!
//! **Invariant:** the hash of a template never changes between versions. It is therefore computed from the stored JSON,
//! never from a typed struct, which drops unknown fields.

use serde_json::{Map, Value};

use crate::object::json;

/// The label that distinguishes the pods and ReplicaSets of a Deployment's templates.
pub const HASH_LABEL: &str = "pod-template-hash";
const NAME_LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Returns a pod template without the `pod-template-hash` label.
pub fn without_hash_label(template: &Value) -> Value {
    let mut template = template.clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.shift_remove(HASH_LABEL);
    }
    template
}

/// Returns the normalized form of a template that is hashed. This must never change, because the hashes of existing
/// ReplicaSets depend on it.
fn normalize_for_hash(template: &Value) -> Value {
    let mut template = without_hash_label(template);
    prune(&mut template);
    template
}

/// Removes nulls and certain empty maps from a value. `false` and 0 are kept, because they can differ from the default.
fn prune(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.values_mut().for_each(prune);
            // Fields such as `emptyDir: {}` have meaning even when empty, so only the listed empty maps are removed.
            map.retain(|_, value| !value.is_null());
            for name in ["metadata", "labels", "annotations", "securityContext", "resources"] {
                if map.get(name).is_some_and(|value| value.as_object().is_some_and(Map::is_empty)) {
                    map.shift_remove(name);
                }
            }
        }
        Value::Array(list) => list.iter_mut().for_each(prune),
        _ => {}
    }
}

/// Returns the hash of a pod template and a workload's `status.collisionCount`, in characters that are safe in a name.
pub fn hash(template: &Value, collision_count: Option<i32>) -> String {
    let mut text = String::new();
    json::canonical(&normalize_for_hash(template), &mut text);
    let mut bytes = text.into_bytes();
    if let Some(collisions) = collision_count {
        bytes.extend_from_slice(&i64::from(collisions).to_be_bytes());
    }
    let letter = |digit: u8| char::from(NAME_LETTERS[usize::from(digit) % NAME_LETTERS.len()]);
    json::fnv32(&bytes).to_string().bytes().map(letter).collect()
}

/// Increments a `status.collisionCount`. It wraps around, because a value that stayed the same would collide for ever.
pub fn count_collision(collision_count: &mut Option<i32>) {
    *collision_count = Some((collision_count.unwrap_or(0).rem_euclid(i32::MAX) + 1) % i32::MAX);
}
