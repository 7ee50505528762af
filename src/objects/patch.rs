//! The patch types of the API: JSON Patch, merge patch and strategic merge patch.
//!
//! Strategic merge takes the patch strategy and merge key of each field from the [`crate::schema`]. Without a
//! strategy, maps are merged and lists are replaced. Supported directives: `$patch`, `$retainKeys`,
//! `$setElementOrder/<list>`, `$deleteFromPrimitiveList/<list>`.

use std::collections::{BTreeMap, BTreeSet};

use json_patch::PatchOperation;
use serde_json::{Map, Value};

use crate::schema::{self, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufMessageDescriptor};
use crate::{Kind, meta, size};

/// Maximum number of operations in a JSON Patch.
const MAX_OPERATIONS: usize = 10_000;
/// Maximum total bytes copied by the `copy` operations of one JSON Patch. Each copy can double the object.
const MAX_COPIED_BYTES: usize = 3 << 20;
/// Maximum total number of list items shifted by one JSON Patch. An insert at the front of a list shifts all its items.
const MAX_SHIFTED_ITEMS: usize = 20_000_000;

/// Maximum total bytes of list items that one strategic merge patch merges repeatedly because it repeats a merge key.
const MAX_REMERGED_BYTES: usize = 3 << 20;

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const ELEMENT_ORDER: &str = "$setElementOrder/";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";

/// The reason a patch cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed (HTTP 400).
    #[error("{0}")]
    Malformed(String),
    /// The JSON Patch has too many operations (HTTP 413).
    #[error("the allowed maximum operations in a JSON patch is {MAX_OPERATIONS}, got {0}")]
    TooMany(usize),
    /// The patch does not apply to this object, for example because a `test` failed or a path is missing (HTTP 422).
    #[error("the server rejected our request due to an error in our request: {0}")]
    Failed(String),
}

fn malformed(message: impl Into<String>) -> PatchError {
    PatchError::Malformed(message.into())
}

/// Applies a JSON Patch (RFC 6902) atomically, with the deviations of Kubernetes: a missing `value` is null, `replace`
/// adds an absent member, `copy` takes an absent member for null, and a negative index counts from the end of a list.
///
/// # Errors
/// Returns a [`PatchError`] and leaves the document unchanged if the patch is malformed, exceeds a limit or does not
/// apply.
pub fn json_patch(doc: &mut Value, patch: &Value) -> Result<(), PatchError> {
    match conditional_json_patch(doc, patch)? {
        JsonPatchOutcome::Applied => Ok(()),
        JsonPatchOutcome::TestFailed(reason) => Err(PatchError::Failed(reason)),
    }
}

/// The result of a JSON Patch whose `test` operations are conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JsonPatchOutcome {
    /// All operations were applied.
    Applied,
    /// A `test` operation failed for this reason, and the document is unchanged.
    TestFailed(String),
}

/// Applies a JSON Patch like [`json_patch()`], but a failed `test` operation is not an error.
///
/// # Errors
/// Fails if the patch is malformed, exceeds a limit or does not apply for another reason.
pub fn conditional_json_patch(doc: &mut Value, patch: &Value) -> Result<JsonPatchOutcome, PatchError> {
    let operations = match patch {
        Value::Null => &[],
        Value::Array(operations) if operations.iter().all(Value::is_object) => operations.as_slice(),
        _ => return Err(malformed("a JSON patch must be an array of operations")),
    };
    if operations.len() > MAX_OPERATIONS {
        return Err(PatchError::TooMany(operations.len()));
    }
    let mut changed = doc.clone();
    let mut copied = 0;
    let mut moved = 0;
    for operation in operations {
        let operation = &standard_operation(&changed, operation)?;
        let length = |at: &json_patch::jsonptr::Pointer| {
            at.parent().and_then(|list| changed.pointer(list.as_str())).and_then(Value::as_array).map_or(0, Vec::len)
        };
        moved += length(operation.path());
        if let PatchOperation::Move(from) = operation {
            moved += length(&from.from);
        }
        if moved > MAX_SHIFTED_ITEMS {
            return Err(PatchError::Failed("the patch shifts too many list items".to_owned()));
        }
        let levels = operation.path().count();
        // A move to a deeper path counts as a copy, because the moved value has to be measured.
        let source = match operation {
            PatchOperation::Copy(copy) => changed.pointer(copy.from.as_str()),
            PatchOperation::Move(shift) if levels > shift.from.count() => changed.pointer(shift.from.as_str()),
            _ => None,
        };
        copied += source.map_or(0, |value| size::estimate(value, MAX_COPIED_BYTES));
        if copied > MAX_COPIED_BYTES {
            return Err(PatchError::Failed("the patch copies more data than the object size limit".to_owned()));
        }
        let placed = match operation {
            PatchOperation::Add(add) => Some(&add.value),
            PatchOperation::Replace(replace) => Some(&replace.value),
            _ => source,
        };
        // Cloning or dropping a value recurses, so the depth is limited after every operation.
        if placed.is_some_and(|value| levels + size::depth(value) > size::MAX_DEPTH) {
            return Err(PatchError::Failed(format!("the patch nests more than {} levels deep", size::MAX_DEPTH)));
        }
        // Clients test against null to check that a field is absent.
        if let PatchOperation::Test(test) = operation
            && test.value.is_null()
            && changed.pointer(test.path.as_str()).is_none()
            && test.path.parent().is_some_and(|parent| changed.pointer(parent.as_str()).is_some_and(Value::is_object))
        {
            continue;
        }
        if let Err(error) = json_patch::patch_unsafe(&mut changed, std::slice::from_ref(operation)) {
            let has_parent = operation.path().parent().is_none_or(|parent| changed.pointer(parent.as_str()).is_some());
            return match operation {
                PatchOperation::Test(_) if has_parent => Ok(JsonPatchOutcome::TestFailed(error.to_string())),
                _ => Err(PatchError::Failed(error.to_string())),
            };
        }
    }
    *doc = changed;
    Ok(JsonPatchOutcome::Applied)
}

/// Returns the operation of RFC 6902 that has the effect on `doc` that Kubernetes gives to `operation`.
fn standard_operation(doc: &Value, operation: &Value) -> Result<PatchOperation, PatchError> {
    let verb = meta::text(operation, &["op"]);
    let mut standard = operation.clone();
    meta::set_if_absent(&mut standard, &["value"], Value::Null);
    for end in ["path", "from"] {
        let Some((parent, last)) = meta::text(operation, &[end]).rsplit_once('/') else { continue };
        match doc.pointer(parent) {
            Some(Value::Array(list)) => {
                let is_insertion = end == "path" && matches!(verb, "add" | "copy" | "move");
                let back = last.strip_prefix('-').and_then(|digits| digits.parse::<usize>().ok());
                if let Some(index) = back.and_then(|back| (list.len() + usize::from(is_insertion)).checked_sub(back)) {
                    standard[end] = format!("{parent}/{index}").into();
                }
            }
            Some(Value::Object(_)) if doc.pointer(meta::text(operation, &[end])).is_none() => match (verb, end) {
                ("replace", "path") => standard["op"] = "add".into(),
                ("copy", "from") => {
                    standard["op"] = "add".into();
                    standard["value"] = Value::Null;
                }
                _ => {}
            },
            _ => {}
        }
    }
    serde_json::from_value(standard).map_err(|error| PatchError::Failed(error.to_string()))
}

/// Applies a merge patch (RFC 7386).
///
/// # Errors
/// Returns [`PatchError::Malformed`] if the patch is not a JSON object.
pub fn merge(doc: &mut Value, patch: &Value) -> Result<(), PatchError> {
    if !patch.is_object() {
        return Err(malformed("a merge patch must be an object"));
    }
    merge_value(doc, patch);
    Ok(())
}

fn merge_value(doc: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *doc = patch.clone();
        return;
    };
    if !doc.is_object() {
        *doc = Value::Object(Map::new());
    }
    let Value::Object(doc) = doc else { return };
    remove_nulled(doc, patch);
    for (key, value) in patch.iter().filter(|(_, value)| !value.is_null()) {
        merge_value(doc.entry(key.as_str()).or_insert(Value::Null), value);
    }
}

/// Removes the fields that the patch sets to null. Uses one pass, because each single removal shifts all later fields.
fn remove_nulled(doc: &mut Map<String, Value>, patch: &Map<String, Value>) {
    if patch.values().any(Value::is_null) {
        doc.retain(|key, _| !patch.get(key).is_some_and(Value::is_null));
    }
}

/// Applies a strategic merge patch to an object of `kind`.
///
/// # Errors
/// Returns [`PatchError::Malformed`] and leaves the document unchanged if a directive or list item is invalid.
pub fn strategic(kind: &Kind, doc: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let (Value::Object(original), Value::Object(patch)) = (doc, patch) else {
        return Err(malformed("a strategic merge patch must be an object"));
    };
    let schema = schema::kind_or_metadata(&kind.api_version(), &kind.kind);
    if patch.keys().any(|key| is_directive(key)) {
        *original = merge_map(original.clone(), patch, Some(schema), &mut 0)?;
        return Ok(());
    }

    // Only the members that the patch names can change, so the others need no copy.
    let named = patch.keys().filter_map(|key| Some((key.clone(), original.get(key)?.clone())));
    let merged = merge_map(named.collect(), patch, Some(schema), &mut 0)?;
    remove_nulled(original, patch);
    original.extend(merged);
    Ok(())
}

/// Merges a strategic merge patch into a map, whose type is `schema` if it is a struct. `remerged` accumulates the
/// bytes limited by `MAX_REMERGED_BYTES`.
fn merge_map(
    mut doc: Map<String, Value>,
    patch: &Map<String, Value>,
    schema: Option<&ProtobufMessageDescriptor>,
    remerged: &mut usize,
) -> Result<Map<String, Value>, PatchError> {
    match patch.get(DIRECTIVE).map(|directive| directive.as_str().unwrap_or("")) {
        None | Some("merge") => {}
        Some("replace") => return Ok(without_directives(patch)),
        Some("delete") => return Ok(Map::new()),
        Some(other) => return Err(malformed(format!("unknown patch type found: {other}"))),
    }
    if let Some(keys) = patch.get(RETAIN_KEYS) {
        retain_keys(&mut doc, patch, keys)?;
    }
    for (directive, order) in patch.iter().filter(|(key, _)| key.starts_with(ELEMENT_ORDER)) {
        set_element_order(&mut doc, patch, &directive[ELEMENT_ORDER.len()..], order, schema, remerged)?;
    }
    remove_nulled(&mut doc, patch);
    for (key, value) in patch {
        if let Some(list) = key.strip_prefix(DELETE_FROM) {
            delete_from(&mut doc, list, value)?;
            continue;
        }
        let ordered = patch.contains_key(&format!("{ELEMENT_ORDER}{key}"));
        if is_directive(key) || value.is_null() || (ordered && value.is_array()) {
            continue;
        }
        let field = schema.and_then(|schema| schema.json_field(key));
        let inner = field
            .filter(|field| field.mode == ProtobufFieldCardinality::Singular)
            .and_then(ProtobufFieldDescriptor::struct_type);
        let slot = doc.entry(key.as_str()).or_insert(Value::Null);
        *slot = match (slot.take(), value) {
            (_, Value::Object(value)) if field.is_some_and(|field| field.has_patch_strategy("replace")) => {
                without_directives(value).into()
            }
            (Value::Object(original), Value::Object(value)) => merge_map(original, value, inner, remerged)?.into(),
            (_, Value::Object(value)) => merge_map(Map::new(), value, inner, remerged)?.into(),
            (Value::Array(original), Value::Array(value)) => merge_list(&original, value, field, remerged)?.into(),
            (_, Value::Array(value)) => merge_list(&[], value, field, remerged)?.into(),
            (_, scalar) => scalar.clone(),
        };
    }
    Ok(doc)
}

fn is_directive(key: &str) -> bool {
    matches!(key, DIRECTIVE | RETAIN_KEYS) || key.starts_with(ELEMENT_ORDER) || key.starts_with(DELETE_FROM)
}

/// Returns the map that replaces the original one: the patch without its directives and null fields.
fn without_directives(patch: &Map<String, Value>) -> Map<String, Value> {
    let keep = |(key, value): (&String, &Value)| match value {
        _ if is_directive(key) => None,
        Value::Null => None,
        Value::Object(map) => Some((key.clone(), Value::Object(without_directives(map)))),
        other => Some((key.clone(), other.clone())),
    };
    patch.iter().filter_map(keep).collect()
}

fn retain_keys(doc: &mut Map<String, Value>, patch: &Map<String, Value>, keys: &Value) -> Result<(), PatchError> {
    let bad =
        || malformed("bad patch format for retainKeys: must be a list that contains all fields present in the patch");
    let keys: BTreeSet<&str> =
        keys.as_array().ok_or_else(bad)?.iter().map(|k| k.as_str().ok_or_else(bad)).collect::<Result<_, _>>()?;
    let named = |key: &str| is_directive(key) || keys.contains(key);
    if patch.iter().any(|(key, value)| !value.is_null() && !named(key)) {
        return Err(bad());
    }
    doc.retain(|key, _| keys.contains(key.as_str()));
    Ok(())
}

fn delete_from(doc: &mut Map<String, Value>, list: &str, values: &Value) -> Result<(), PatchError> {
    let values = values.as_array().ok_or_else(|| malformed(format!("{DELETE_FROM}{list} must be a list")))?;
    if let Some(Value::Array(current)) = doc.get_mut(list) {
        let values: BTreeSet<_> = values.iter().map(|value| identity(value, None)).collect();
        current.retain(|item| !values.contains(&identity(item, None)));
    }
    Ok(())
}

/// Merges the patch into the list `key`, then sorts the list as the `$setElementOrder` directive specifies.
fn set_element_order(
    doc: &mut Map<String, Value>,
    patch: &Map<String, Value>,
    key: &str,
    order: &Value,
    schema: Option<&ProtobufMessageDescriptor>,
    remerged: &mut usize,
) -> Result<(), PatchError> {
    let order = order.as_array().ok_or_else(|| malformed(format!("{ELEMENT_ORDER}{key} must be a list")))?;
    let field = schema.and_then(|schema| schema.json_field(key));
    let original = doc.get(key).and_then(Value::as_array).cloned();
    let change = patch.get(key).and_then(Value::as_array);
    if original.is_none() && change.is_none() {
        return Ok(());
    }
    if let (Some(change), Some(merge_key)) = (change, field.and_then(|field| field.patch_merge_key))
        && !order.is_empty()
    {
        let mut ordered = order.iter().map(|item| item.get(merge_key));
        let mut changed = change.iter().filter(|item| item.get(DIRECTIVE).is_none());
        if !changed.all(|item| ordered.any(|next| next == item.get(merge_key))) {
            return Err(malformed(format!("The order in patch list {key} doesn't match {ELEMENT_ORDER}{key}")));
        }
    }
    let original = original.unwrap_or_default();
    let merged = match change {
        Some(change) => merge_list(&original, change, field, remerged)?,
        None => original.clone(),
    };
    let merged = match field.filter(|field| field.has_patch_strategy("merge")) {
        Some(field) => sort_merged_list(merged, order, &original, field.patch_merge_key),
        None => merged,
    };
    doc.insert(key.to_owned(), Value::Array(merged));
    Ok(())
}

/// Merges the patch into a list if the field's patch strategy is `merge`, and otherwise replaces the list.
fn merge_list(
    original: &[Value],
    patch: &[Value],
    field: Option<&ProtobufFieldDescriptor>,
    remerged: &mut usize,
) -> Result<Vec<Value>, PatchError> {
    let Some(field) = field.filter(|field| field.has_patch_strategy("merge")) else { return Ok(patch.to_vec()) };
    let Some(key) = field.patch_merge_key else {
        let mut seen = BTreeSet::new();
        let merged = original.iter().chain(patch).filter(|item| seen.insert(identity(item, None))).cloned().collect();
        return Ok(sort_merged_list(merged, patch, original, None));
    };
    Ok(match merge_items(original, patch, key, field.struct_type(), remerged)? {
        MergedList::Replaced(list) => list,
        MergedList::Items(list, changed) => sort_merged_list(list, &changed, original, Some(key)),
    })
}

enum MergedList {
    Replaced(Vec<Value>),
    /// The merged list, and the patch items that were merged into it.
    Items(Vec<Value>, Vec<Value>),
}

fn merge_items(
    original: &[Value],
    patch: &[Value],
    key: &str,
    schema: Option<&ProtobufMessageDescriptor>,
    remerged: &mut usize,
) -> Result<MergedList, PatchError> {
    let mut deleted = BTreeSet::new();
    let mut changes = Vec::new();
    let mut replace = false;
    for item in patch {
        let map =
            item.as_object().ok_or_else(|| malformed(format!("items of a list merged by {key} must be objects")))?;
        let directive = map.get(DIRECTIVE).map(|directive| directive.as_str().unwrap_or(""));
        match directive {
            Some("replace") => replace = true,
            Some("delete") => {
                deleted.insert(merge_key_value(item, key)?);
            }
            Some("merge") | None => changes.push(item.clone()),
            Some(other) => return Err(malformed(format!("unknown patch type found: {other}"))),
        }
    }
    if replace {
        return Ok(MergedList::Replaced(changes));
    }
    let is_kept = |item: &&Value| identity(item, Some(key)).is_none_or(|identity| !deleted.contains(&identity));
    let mut list: Vec<Value> = original.iter().filter(is_kept).cloned().collect();
    let mut positions = positions(&list, Some(key));
    let mut changed = BTreeSet::new();
    for item in &changes {
        let position = *positions.entry(merge_key_value(item, key)?).or_insert(list.len());
        if position == list.len() {
            list.push(Map::new().into());
        }
        if !changed.insert(position) {
            *remerged += size::estimate(&list[position], MAX_REMERGED_BYTES);
            if *remerged > MAX_REMERGED_BYTES {
                return Err(malformed(format!(
                    "items with the same {key} change more than {MAX_REMERGED_BYTES} bytes repeatedly"
                )));
            }
        }
        if let (Value::Object(current), Value::Object(change)) = (&mut list[position], item) {
            *current = merge_map(std::mem::take(current), change, schema, remerged)?;
        }
    }
    Ok(MergedList::Items(list, changes))
}

/// Returns a patch item's merge key value. Null is rejected, because each application of the patch would add another
/// item.
fn merge_key_value(item: &Value, key: &str) -> Result<String, PatchError> {
    let value = identity(item, Some(key)).filter(|_| !item[key].is_null());
    value.ok_or_else(|| malformed(format!("map: {item} does not contain declared merge key: {key}")))
}

/// Sorts a merged list. Items named in `order` follow that order. The others keep their order in `server`, and each
/// goes before the first named item that followed it there.
fn sort_merged_list(list: Vec<Value>, order: &[Value], server: &[Value], key: Option<&str>) -> Vec<Value> {
    let order = positions(order, key);
    let server = positions(server, key);
    // Pair each item with its position in the live list.
    let mut named = Vec::new();
    let mut others = Vec::new();
    for item in list {
        let identity = identity(&item, key);
        let position = |positions: &BTreeMap<String, usize>| positions.get(identity.as_ref()?).copied();
        match position(&order) {
            Some(rank) => named.push((rank, (position(&server), item))),
            None => others.push((position(&server), item)),
        }
    }
    named.sort_by_key(|(rank, _)| *rank);
    others.sort_by_key(|(position, _)| position.unwrap_or(usize::MAX));
    let mut out = Vec::with_capacity(named.len() + others.len());
    let mut named = named.into_iter().map(|(_, item)| item).peekable();
    let mut others = others.into_iter().peekable();
    loop {
        let other_first = match (others.peek(), named.peek()) {
            (Some(other), Some(name)) => match (other.0, name.0) {
                (Some(other), Some(name)) => other < name,
                _ => false,
            },
            (Some(_), None) => true,
            (None, Some(_)) => false,
            (None, None) => return out,
        };
        out.extend(if other_first { others.next() } else { named.next() }.map(|(_, item)| item));
    }
}

/// Returns the text that identifies a list item: its merge key value, or the whole item in a set. `None` if it lacks
/// the key.
fn identity(item: &Value, key: Option<&str>) -> Option<String> {
    key.map_or(Some(item), |key| item.get(key)).cloned().map(meta::canonical)
}

/// Maps each identity to the index of its first item.
fn positions(list: &[Value], key: Option<&str>) -> BTreeMap<String, usize> {
    list.iter().enumerate().rev().filter_map(|(index, item)| Some((identity(item, key)?, index))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::ServedKindSet;

    fn apply(group: &str, plural: &str, mut doc: Value, patch: &Value) -> Result<Value, PatchError> {
        let kind = ServedKindSet::builtin().by_resource(group, plural).expect("a built-in kind");
        strategic(kind, &mut doc, patch)?;
        Ok(doc)
    }

    /// Builds a pod with containers of the given names and images.
    fn containers(all: &[(&str, &str)]) -> Value {
        let list: Vec<Value> = all.iter().map(|(name, image)| json!({"name": name, "image": image})).collect();
        json!({"spec": {"containers": list}})
    }

    #[test]
    fn the_selector_of_a_disruption_budget_is_replaced() {
        let doc = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"a": "1"}}}});
        let patch = json!({"spec": {"selector": {"matchLabels": {"b": "1"}}}});
        let replaced = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"b": "1"}}}});
        assert_eq!(apply("policy", "poddisruptionbudgets", doc.clone(), &patch), Ok(replaced));
        let merged = json!({"spec": {"minAvailable": 1, "selector": {"matchLabels": {"a": "1", "b": "1"}}}});
        assert_eq!(apply("apps", "deployments", doc, &patch), Ok(merged));
    }

    #[test]
    fn repeated_merges_into_a_large_item_are_rejected() {
        let doc = json!({"spec": {"containers": [{"name": "c", "args": vec!["x"; 100_000]}]}});
        let patch = |times| json!({"spec": {"containers": vec![json!({"name": "c", "env": []}); times]}});
        assert!(apply("", "pods", doc.clone(), &patch(3)).is_ok());
        assert!(matches!(apply("", "pods", doc, &patch(5000)), Err(PatchError::Malformed(_))));
    }

    #[test]
    fn operations_cannot_nest_without_limit() {
        let nested = (0..50).fold(json!({}), |inner, _| json!({"a": inner}));
        let bottom = format!("/new{}/a", "/a".repeat(50));
        let wrap = [
            json!({"op": "add", "path": "/new", "value": nested}),
            json!({"op": "move", "from": "/old", "path": bottom}),
            json!({"op": "move", "from": "/new", "path": "/old"}),
        ];
        let patched = |operations: Vec<Value>| json_patch(&mut json!({"old": 0}), &operations.into());
        let too_deep = Err(PatchError::Failed("the patch nests more than 128 levels deep".to_owned()));
        assert_eq!(patched(wrap.to_vec()), Ok(()));
        assert_eq!(patched(wrap.iter().cycle().take(3000).cloned().collect()), too_deep);
        let copy =
            |levels: usize| json!({"op": "copy", "from": "/new", "path": format!("/new{}", "/a".repeat(levels))});
        assert_eq!(patched(vec![wrap[0].clone(), copy(51), copy(102)]), too_deep);
    }

    #[test]
    fn exponential_copies_are_rejected() {
        let mut doc = json!({"metadata": {"annotations": {"a": "x".repeat(1000)}}});
        let before = doc.clone();
        let double =
            |n| json!({"op": "copy", "from": "/metadata/annotations", "path": format!("/metadata/annotations/{n}")});
        let doubles = |times: u32| (0..times).map(double).collect::<Value>();
        assert!(matches!(json_patch(&mut doc, &doubles(60)), Err(PatchError::Failed(_))));
        assert_eq!(doc, before, "all or nothing");
        assert_eq!(json_patch(&mut doc, &doubles(3)), Ok(()));
    }

    #[test]
    fn list_item_without_a_merge_key_is_rejected() {
        for item in
            [json!({"image": "1"}), json!({"name": null, "image": "1"}), json!({"name": null, "$patch": "delete"})]
        {
            let patch = json!({"spec": {"containers": [item]}});
            assert!(matches!(apply("", "pods", containers(&[("a", "1")]), &patch), Err(PatchError::Malformed(_))));
        }
    }

    #[test]
    fn repeated_shifts_of_a_long_list_are_rejected() {
        let mut doc = json!({"data": vec![0; 100_000]});
        let insert = json!({"op": "add", "path": "/data/0", "value": 1});
        assert_eq!(json_patch(&mut doc, &vec![insert.clone(); 10].into()), Ok(()));
        assert!(matches!(json_patch(&mut doc, &vec![insert; 10_000].into()), Err(PatchError::Failed(_))));
        let away = json!({"op": "move", "from": "/data/0", "path": "/last"});
        assert!(matches!(json_patch(&mut doc, &vec![away; 9_000].into()), Err(PatchError::Failed(_))));
        assert_eq!(doc["data"].as_array().map(Vec::len), Some(100_010));
    }

    #[test]
    fn strategic_merges() {
        for (what, doc, patch, expected) in [
            (
                "an item is merged by its key",
                containers(&[("a", "1"), ("b", "1")]),
                containers(&[("b", "2")]),
                containers(&[("a", "1"), ("b", "2")]),
            ),
            (
                "a new item goes to the front, as upstream",
                containers(&[("a", "1")]),
                containers(&[("c", "1")]),
                containers(&[("c", "1"), ("a", "1")]),
            ),
            (
                "an item is deleted",
                containers(&[("a", "1"), ("b", "1")]),
                json!({"spec": {"containers": [{"$patch": "delete", "name": "a"}]}}),
                containers(&[("b", "1")]),
            ),
            (
                "a list is replaced",
                containers(&[("a", "1"), ("b", "1")]),
                json!({"spec": {"containers": [{"name": "z", "image": "9"}, {"$patch": "replace"}]}}),
                containers(&[("z", "9")]),
            ),
            (
                "the order is set",
                containers(&[("a", "1"), ("server", "1"), ("b", "1")]),
                json!({"spec": {"$setElementOrder/containers": [{"name": "b"}, {"name": "a"}]}}),
                containers(&[("server", "1"), ("b", "1"), ("a", "1")]),
            ),
            (
                "added in order",
                containers(&[("a", "1"), ("b", "1")]),
                json!({"spec": {"$setElementOrder/containers": [{"name": "n"}, {"name": "a"}, {"name": "b"}], "containers": [{"name": "n", "image": "1"}]}}),
                containers(&[("n", "1"), ("a", "1"), ("b", "1")]),
            ),
            (
                "lists inside list items",
                json!({"spec": {"containers": [{"name": "a", "env": [{"name": "X", "value": "1"}, {"name": "Y", "value": "1"}], "args": ["1", "2"]}]}}),
                json!({"spec": {"containers": [{"name": "a", "env": [{"name": "Y", "value": null}, {"name": "X", "value": "2"}], "args": ["3"]}]}}),
                json!({"spec": {"containers": [{"name": "a", "env": [{"name": "Y"}, {"name": "X", "value": "2"}], "args": ["3"]}]}}),
            ),
            (
                "maps merge and null removes",
                json!({"metadata": {"labels": {"a": "1", "b": "1"}}}),
                json!({"metadata": {"labels": {"a": null, "c": "1"}}}),
                json!({"metadata": {"labels": {"b": "1", "c": "1"}}}),
            ),
            (
                "a map is replaced",
                json!({"metadata": {"labels": {"a": "1", "b": "1"}}}),
                json!({"metadata": {"labels": {"$patch": "replace", "c": "1"}}}),
                json!({"metadata": {"labels": {"c": "1"}}}),
            ),
            (
                "finalizers are a set",
                json!({"metadata": {"finalizers": ["a", "b"]}}),
                json!({"metadata": {"finalizers": ["b", "c"]}}),
                json!({"metadata": {"finalizers": ["a", "b", "c"]}}),
            ),
            (
                "finalizers are deleted from the set",
                json!({"metadata": {"finalizers": ["a", "b"]}}),
                json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"], "$setElementOrder/finalizers": ["b"]}}),
                json!({"metadata": {"finalizers": ["b"]}}),
            ),
            (
                "only retained keys stay",
                json!({"spec": {"volumes": [{"name": "v", "emptyDir": {}}]}}),
                json!({"spec": {"volumes": [{"$retainKeys": ["name", "hostPath"], "name": "v", "hostPath": {"path": "/x"}}]}}),
                json!({"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/x"}}]}}),
            ),
            (
                "directives are stripped from new values",
                json!({}),
                json!({"spec": {"containers": [{"name": "a", "image": null, "$patch": "merge"}, {"$patch": "delete", "name": "b"}], "$setElementOrder/containers": [{"name": "a"}]}}),
                json!({"spec": {"containers": [{"name": "a"}]}}),
            ),
            (
                "conditions merge by type",
                json!({"status": {"conditions": [{"type": "A", "status": "True"}, {"type": "B", "status": "True"}]}}),
                json!({"status": {"$setElementOrder/conditions": [{"type": "A"}, {"type": "B"}], "conditions": [{"type": "B", "status": "False"}]}}),
                json!({"status": {"conditions": [{"type": "A", "status": "True"}, {"type": "B", "status": "False"}]}}),
            ),
        ] {
            assert_eq!(apply("", "pods", doc, &patch), Ok(expected), "{what}");
        }
    }

    #[test]
    fn templates_merge_like_pods() {
        let doc = json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}, "template": {"spec": {"containers": [{"name": "a", "image": "1", "ports": [{"containerPort": 80}]}]}}}});
        let patch = json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}, "template": {"spec": {"$setElementOrder/containers": [{"name": "a"}], "containers": [{"name": "a", "image": "2"}]}}}});
        let expected = json!({"spec": {"strategy": {"type": "Recreate"}, "template": {"spec": {"containers": [{"name": "a", "image": "2", "ports": [{"containerPort": 80}]}]}}}});
        assert_eq!(apply("apps", "deployments", doc, &patch), Ok(expected));
    }

    #[test]
    fn strategic_errors() {
        for (patch, text) in [
            (json!([]), "must be an object"),
            (json!({"spec": {"containers": [{"image": "x"}]}}), "does not contain declared merge key: name"),
            (json!({"spec": {"containers": ["x"]}}), "must be objects"),
            (json!({"metadata": {"$patch": "explode"}}), "unknown patch type found: explode"),
            (json!({"spec": {"volumes": [{"name": "v", "$retainKeys": ["name"], "emptyDir": {}}]}}), "retainKeys"),
        ] {
            let error = apply("", "pods", containers(&[("a", "1")]), &patch).expect_err(text);
            assert!(error.to_string().contains(text), "{error}");
        }
    }

    #[test]
    fn json_patches() {
        let doc = json!({"a": {"b": 1}, "l": [1, 2]});
        for (patch, expected) in [
            (json!([{"op": "replace", "path": "/a/b", "value": 2}]), Ok(json!({"a": {"b": 2}, "l": [1, 2]}))),
            (json!([{"op": "add", "path": "/l/-", "value": 3}]), Ok(json!({"a": {"b": 1}, "l": [1, 2, 3]}))),
            (json!([{"op": "remove", "path": "/a/x"}]), Err(false)),
            (json!([{"op": "test", "path": "/a/x", "value": null}]), Ok(doc.clone())),
            (json!([{"op": "test", "path": "/x/y", "value": null}]), Err(false)),
            (json!([{"op": "test", "path": "/a/b", "value": null}]), Err(false)),
            (
                json!([{"op": "replace", "path": "/a/b", "value": 2}, {"op": "test", "path": "/a/b", "value": 1}]),
                Err(false),
            ),
            (json!({"op": "add"}), Err(true)),
            (json!([{"op": "nonsense", "path": "/a"}]), Err(false)),
        ] {
            let mut patched = doc.clone();
            match (json_patch(&mut patched, &patch), expected) {
                (Ok(()), Ok(expected)) => assert_eq!(patched, expected),
                (Err(error), Err(malformed)) => {
                    assert_eq!(matches!(error, PatchError::Malformed(_)), malformed, "{patch}: {error}");
                    assert_eq!(patched, doc, "all or nothing");
                }
                (result, expected) => panic!("{patch}: {result:?} instead of {expected:?}"),
            }
        }
    }

    #[test]
    fn merge_patches() {
        let mut doc = json!({"a": {"b": 1, "c": 2}, "l": [1]});
        merge(&mut doc, &json!({"a": {"b": null, "d": {"e": null, "f": 1}}, "l": [2]})).expect("an object");
        assert_eq!(doc, json!({"a": {"c": 2, "d": {"f": 1}}, "l": [2]}));
    }

    fn names() -> impl Strategy<Value = Vec<String>> {
        proptest::collection::btree_set("[a-f]", 0..5).prop_map(|names| names.into_iter().collect())
    }

    proptest! {
        /// For every patch type, an empty patch or a patch equal to the object changes nothing.
        #[test]
        fn identities(names in names(), labels in proptest::collection::btree_map("[a-c]", "[x-z]", 0..3)) {
            let list: Vec<Value> = names.iter().map(|name| json!({"name": name, "args": [name]})).collect();
            let doc = json!({"metadata": {"labels": labels}, "spec": {"containers": list}});
            prop_assert_eq!(apply("", "pods", doc.clone(), &doc), Ok(doc.clone()));
            prop_assert_eq!(apply("", "pods", doc.clone(), &json!({})), Ok(doc.clone()));
            let mut merged = doc.clone();
            prop_assert_eq!(merge(&mut merged, &doc), Ok(()));
            prop_assert_eq!(&merged, &doc);
            prop_assert_eq!(json_patch(&mut merged, &json!([])), Ok(()));
            prop_assert_eq!(&merged, &doc);
        }

        /// A patched list has unique merge keys, and the items that the patch names are in the patch's order.
        #[test]
        fn lists_stay_maps(original in names(), changed in names(), order in Just(()).prop_perturb(|(), mut rng| rng.random::<u64>())) {
            let item = |name: &String| json!({"name": name});
            let mut wanted: Vec<String> = changed.clone();
            if !wanted.is_empty() {
                let by = (order % wanted.len() as u64) as usize;
                wanted.rotate_left(by);
            }
            let list = |names: &[String]| names.iter().map(item).collect::<Vec<_>>();
            let doc = json!({"spec": {"containers": list(&original)}});
            let patch = json!({"spec": {"containers": list(&wanted), "$setElementOrder/containers": list(&wanted)}});
            let merged = apply("", "pods", doc, &patch).map_err(|e| TestCaseError::fail(e.to_string()))?;
            let names: Vec<String> = merged["spec"]["containers"].as_array().into_iter().flatten()
                .map(|c| c["name"].as_str().unwrap_or("").to_owned()).collect();
            let mut unique = names.clone();
            unique.sort();
            unique.dedup();
            prop_assert_eq!(unique.len(), names.len());
            let named: Vec<String> = names.iter().filter(|name| wanted.contains(name)).cloned().collect();
            prop_assert_eq!(named, wanted);
            prop_assert!(original.iter().all(|name| names.contains(name)));
        }
    }
}
