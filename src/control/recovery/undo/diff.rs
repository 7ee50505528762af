//! Describes how two versions of an object differ, one line for each field.

use std::collections::BTreeSet;

use serde_json::Value;

/// Maximum number of fields that are described for one object.
const MAX_FIELDS: usize = 20;
/// Maximum number of characters that are shown of one value.
const MAX_VALUE_CHARS: usize = 60;
/// The number of equal characters that are shown before the first difference in a long value.
const CONTEXT_CHARS: usize = 15;
/// The annotation in which kubectl repeats a whole manifest.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const HIDDEN: &str = "(hidden)";

/// Replaces the values of a Secret, including annotations, in which tools repeat them. Other objects stay as they are.
pub fn hide_secret(object: &mut Value) {
    if !is_secret(object) {
        return;
    }
    for path in [&["data"][..], &["metadata", "annotations"]] {
        if let Some(values) = objects::meta::at_mut(object, path).and_then(Value::as_object_mut) {
            values.values_mut().for_each(|value| *value = HIDDEN.into());
        }
    }
}

fn is_secret(object: &Value) -> bool {
    object["apiVersion"] == "v1" && object["kind"] == "Secret"
}

/// Returns a line `path: current → desired` for each field that differs.
pub(super) fn describe(current: &Value, desired: &Value) -> Vec<String> {
    let mut fields = Vec::new();
    collect(String::new(), current, desired, &mut fields);
    if fields.len() > 1 {
        fields.retain(|(path, ..)| !path.ends_with(LAST_APPLIED));
    }

    let is_hidden = |path: &str| is_secret(current) && (path.starts_with("data") || path.contains("annotations"));
    let lines = fields.iter().take(MAX_FIELDS).map(|(path, from, to)| {
        let [from, to] = if is_hidden(path) { [from, to].map(|value| hidden(value)) } else { excerpts(from, to) };
        format!("{path}: {from} → {to}")
    });
    let rest = fields.len().saturating_sub(MAX_FIELDS);
    lines.chain((rest > 0).then(|| format!("and {rest} more fields"))).collect()
}

fn collect<'a>(path: String, from: &'a Value, to: &'a Value, fields: &mut Vec<(String, &'a Value, &'a Value)>) {
    let names = |value: &'a Value| value.as_object().into_iter().flat_map(|members| members.keys());
    let is_map = |value: &Value| value.is_object() || value.is_null();
    match (from, to) {
        _ if from == to => {}
        (Value::Array(from), Value::Array(to)) if from.len() == to.len() => {
            for (index, (from, to)) in from.iter().zip(to).enumerate() {
                collect(format!("{path}[{index}]"), from, to, fields);
            }
        }
        _ if is_map(from) && is_map(to) && names(from).chain(names(to)).next().is_some() => {
            for name in names(from).chain(names(to)).collect::<BTreeSet<_>>() {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                collect(path, &from[name], &to[name], fields);
            }
        }
        _ => fields.push((path, from, to)),
    }
}

fn text(value: &Value) -> String {
    if value.is_null() { "(none)".to_owned() } else { value.to_string() }
}

fn hidden(value: &Value) -> String {
    if value.is_null() { text(value) } else { HIDDEN.to_owned() }
}

/// Shortens long values to the place where they begin to differ.
fn excerpts(from: &Value, to: &Value) -> [String; 2] {
    let texts = [text(from), text(to)];
    let common = texts[0].chars().zip(texts[1].chars()).take_while(|(one, other)| one == other).count();
    let is_short = texts.iter().all(|text| text.chars().count() <= MAX_VALUE_CHARS);
    let start = if is_short { 0 } else { common.saturating_sub(CONTEXT_CHARS) };

    texts.map(|text| {
        let shown: String = text.chars().skip(start).take(MAX_VALUE_CHARS).collect();
        let dots = |is_cut: bool| if is_cut { "…" } else { "" };
        format!("{}{shown}{}", dots(start > 0), dots(text.chars().count() > start + MAX_VALUE_CHARS))
    })
}
