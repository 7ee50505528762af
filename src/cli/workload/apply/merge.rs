//! The three-way diff of `apply`: sets the fields in the manifest, and removes those that the last applied manifest had
//! but this one does not.
//!
//! The result is a JSON merge patch (RFC 7386). Lists are replaced as a whole, as kubectl does for lists without a
//! merge key. Fields that only the server or other clients set are kept; inside a list, they are kept until the
//! manifest changes that list.

use serde_json::{Map, Value};

/// The annotation that stores the last applied manifest. It is kubectl's, so both tools can manage the same object.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Serializes a manifest for the last-applied annotation, byte for byte as kubectl does, so that neither tool sees a
/// change after the other. That means: `annotations` is always present but excludes this annotation, keys are sorted,
/// Go's escapes are used, and a newline ends the text.
pub fn last_applied_json(manifest: &mut Value) -> String {
    let annotations = &mut manifest["metadata"]["annotations"];
    match annotations.as_object_mut() {
        Some(annotations) => drop(annotations.shift_remove(LAST_APPLIED)),
        None => *annotations = Value::Object(Map::new()),
    }
    let mut text = sorted(manifest).to_string();
    for (letter, escape) in
        [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")]
    {
        if text.contains(letter) {
            text = text.replace(letter, escape);
        }
    }
    text.push('\n');
    text
}

fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(map) => {
            let mut entries: Vec<_> = map.iter().collect();
            entries.sort_unstable_by_key(|(name, _)| name.as_str());
            Value::Object(entries.into_iter().map(|(name, value)| (name.clone(), sorted(value))).collect())
        }
        Value::Array(list) => Value::Array(list.iter().map(sorted).collect()),
        // Go writes a whole number without its fraction.
        Value::Number(number) => match number.as_f64().filter(|float| number.is_f64() && float.fract() == 0.0) {
            Some(float) if float.abs() < 9e15 => Value::from(float as i64),
            _ => value.clone(),
        },
        other => other.clone(),
    }
}

/// Returns the merge patch that turns `live` into what `manifest` specifies, or `None` if nothing changes.
pub fn patch(last: Option<&Value>, manifest: &Value, live: &Value) -> Option<Value> {
    let patch = difference(last, manifest, live);
    (!patch.is_empty()).then_some(Value::Object(patch))
}

fn difference(last: Option<&Value>, manifest: &Value, live: &Value) -> Map<String, Value> {
    let mut patch = Map::new();
    let empty = Map::new();
    let desired = manifest.as_object().unwrap_or(&empty);
    let live = live.as_object().unwrap_or(&empty);
    for (name, value) in desired {
        match live.get(name) {
            Some(current) if value.is_object() && current.is_object() => {
                let inner = difference(last.and_then(|last| last.get(name)), value, current);
                if !inner.is_empty() {
                    patch.insert(name.clone(), Value::Object(inner));
                }
            }
            Some(current) if covers(current, value) && !list_changed(last.and_then(|last| last.get(name)), value) => {}
            None if value.is_null() => {}
            _ => {
                patch.insert(name.clone(), value.clone());
            }
        }
    }
    for name in last.and_then(Value::as_object).into_iter().flat_map(Map::keys) {
        if !desired.contains_key(name) && live.contains_key(name) {
            patch.insert(name.clone(), Value::Null);
        }
    }
    patch
}

/// Returns whether a list differs from its last applied version, in which case a field removed from one of its items
/// may still be in the live object.
fn list_changed(last: Option<&Value>, desired: &Value) -> bool {
    last.is_some_and(|last| last.is_array() && desired.is_array() && *last != sorted(desired))
}

/// Returns whether the live value already contains everything in the desired one. Defaults that the server added inside
/// lists are not a difference.
fn covers(live: &Value, desired: &Value) -> bool {
    match (live, desired) {
        (Value::Array(live), Value::Array(desired)) => {
            live.len() == desired.len() && live.iter().zip(desired).all(|(live, desired)| covers(live, desired))
        }
        (Value::Object(live), Value::Object(desired)) => desired.iter().all(|(name, value)| match live.get(name) {
            Some(current) => covers(current, value),
            None => value.is_null(),
        }),
        (live, desired) => live == desired,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The expected text was written by `kubectl apply` 1.33.
    #[test]
    fn the_last_applied_annotation_matches_kubectl() {
        let mut manifest = json!({
            "kind": "ConfigMap", "apiVersion": "v1",
            "metadata": {"namespace": "default", "name": "c"},
            "data": {"b": "1 < 2 && 3 > 2", "a": "é"},
            "n": 2.0,
        });
        let written = concat!(
            r#"{"apiVersion":"v1","data":{"a":"é","b":"1 \u003c 2 \u0026\u0026 3 \u003e 2"},"kind":"ConfigMap","#,
            r#""metadata":{"annotations":{},"name":"c","namespace":"default"},"n":2}"#,
            "\n"
        );
        assert_eq!(last_applied_json(&mut manifest), written);
        manifest["metadata"]["annotations"] = json!({LAST_APPLIED: "before", "mine": "x"});
        assert!(last_applied_json(&mut manifest).contains(r#""annotations":{"mine":"x"}"#));
    }

    #[test]
    fn three_way_diff_cases() {
        let cases = [
            // Nothing changes; defaults of the server do not count, not even inside of lists.
            (
                json!({"a": 1}),
                json!({"a": 1, "l": [{"n": "x"}]}),
                json!({"a": 1, "d": 2, "l": [{"n": "x", "p": "TCP"}]}),
                None,
            ),
            // A field that is removed from the manifest is deleted; one that others set is kept.
            (json!({"a": 1, "b": 1}), json!({"a": 1}), json!({"a": 1, "b": 1, "c": 1}), Some(json!({"b": null}))),
            // Nested, and a list replaced whole.
            (
                json!({}),
                json!({"s": {"r": 3}, "l": [1, 2]}),
                json!({"s": {"r": 1, "x": 1}, "l": [1]}),
                Some(json!({"s": {"r": 3}, "l": [1, 2]})),
            ),
            (json!({}), json!({"new": {"x": 1}}), json!({}), Some(json!({"new": {"x": 1}}))),
            // Removing a field from a list item replaces the list.
            (
                json!({"c": [{"n": "x", "r": {"cpu": 1}}]}),
                json!({"c": [{"n": "x"}]}),
                json!({"c": [{"n": "x", "r": {"cpu": 1}, "p": "Always"}]}),
                Some(json!({"c": [{"n": "x"}]})),
            ),
            // This also holds for nested lists, and for reordered items.
            (
                json!({"c": [{"n": "x", "e": [{"k": "1", "v": "2"}]}, {"n": "y"}]}),
                json!({"c": [{"n": "x", "e": [{"k": "1"}]}, {"n": "y"}]}),
                json!({"c": [{"n": "x", "e": [{"k": "1", "v": "2"}]}, {"n": "y"}]}),
                Some(json!({"c": [{"n": "x", "e": [{"k": "1"}]}, {"n": "y"}]})),
            ),
            (
                json!({"c": [{"n": "x", "r": 1}, {"n": "y"}]}),
                json!({"c": [{"n": "y"}, {"n": "x"}]}),
                json!({"c": [{"n": "y"}, {"n": "x", "r": 1}]}),
                Some(json!({"c": [{"n": "y"}, {"n": "x"}]})),
            ),
            // Fields that others added to an item are kept while the manifest is unchanged, however it formats its
            // numbers.
            (
                json!({"c": [{"n": "x", "w": 2}]}),
                json!({"c": [{"w": 2.0, "n": "x"}]}),
                json!({"c": [{"n": "x", "w": 2.0, "r": {"cpu": 1}}]}),
                None,
            ),
        ];
        for (last, manifest, live, expected) in cases {
            assert_eq!(patch(Some(&last), &manifest, &live), expected, "{manifest}");
        }
    }
}
