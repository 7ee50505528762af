//! Computes the field set of a value, and the fields that differ between two values.

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::sync::LazyLock;

use serde_json::{Map, Value};

use super::path::FieldPathElement;
use super::schema::{ApplySchemaType, AssociativeListSchema, ValueKind};
use super::set::FieldSet;
use crate::meta;

/// Returns the fields that an applier of this value owns: every leaf, list item and map entry, but not the structs that
/// only contain them.
pub(super) fn fields(schema_type: ApplySchemaType<'_>, value: &Value) -> FieldSet {
    let mut set = FieldSet::default();
    match (schema_type.shape([Some(value)]), value) {
        (ValueKind::Map, Value::Object(map)) => {
            for (name, value) in map {
                let member = schema_type.field_type(name);
                let is_in = !schema_type.is_struct_field(name) || is_leaf(member, value);
                set.attach(FieldPathElement::field(name), is_in, fields(member, value));
            }
        }
        (ValueKind::List(items), Value::Array(list)) => {
            for (element, same) in group_by_element(items, Some(list)) {
                let below = if let [item] = same[..] { fields(items.item_type, item) } else { FieldSet::default() };
                set.attach(element, true, below);
            }
        }
        _ => {}
    }
    set
}

fn is_leaf(schema_type: ApplySchemaType<'_>, value: &Value) -> bool {
    matches!(schema_type.shape([Some(value)]), ValueKind::Leaf) || value.as_object().is_some_and(Map::is_empty)
}

/// Groups list items by their key. A stored list can have several items with the same key, because validation allows
/// that for some lists. Items without a key are skipped.
pub(super) fn group_by_element<'v>(
    items: AssociativeListSchema<'_>,
    list: Option<&'v Vec<Value>>,
) -> BTreeMap<FieldPathElement, Vec<&'v Value>> {
    let mut found: BTreeMap<FieldPathElement, Vec<&Value>> = BTreeMap::new();
    for item in list.into_iter().flatten() {
        if let Ok(element) = items.element(item) {
            found.entry(element).or_default().push(item);
        }
    }
    found
}

fn items_with_element<'m, 'v>(
    items: &'m BTreeMap<FieldPathElement, Vec<&'v Value>>,
    element: &FieldPathElement,
) -> &'m [&'v Value] {
    items.get(element).map(Vec::as_slice).unwrap_or_default()
}

static EMPTY: LazyLock<Value> = LazyLock::new(|| Value::Object(Map::new()));
static NO_LIST: Value = Value::Null;

/// Returns a struct's field. A field that Go always serializes is treated as empty, not absent, if the struct exists.
fn field_value<'v>(
    schema_type: ApplySchemaType<'_>,
    map: Option<&'v Map<String, Value>>,
    name: &str,
) -> Option<&'v Value> {
    let map = map?;
    match meta::member(map, name) {
        None if !schema_type.always_has(name) => None,
        None => Some(if schema_type.field_type(name).items().is_some() { &NO_LIST } else { &EMPTY }),
        current => current,
    }
}

/// The change at one field path, not counting the fields below it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldChange {
    None,
    Added,
    Changed,
    Removed,
}

/// The fields added, changed and removed between two values. The three sets are disjoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldDiff {
    /// Paths that exist only in the new value.
    pub added: FieldSet,
    /// Paths that exist in both values with different content.
    pub changed: FieldSet,
    /// Paths that exist only in the old value.
    pub removed: FieldSet,
}

impl FieldDiff {
    /// Compares two versions of an object. `None` stands for an object that does not exist.
    pub fn between(schema_type: ApplySchemaType<'_>, old: Option<&Value>, new: Option<&Value>) -> FieldDiff {
        FieldDiff::diff_values(schema_type, old.or(Some(&EMPTY)), new.or(Some(&EMPTY))).1
    }

    /// Returns the paths that were added or changed.
    pub fn written(&self) -> FieldSet {
        self.added.union(&self.changed)
    }

    /// Returns the diff with `keep` applied to each of its three field sets.
    pub fn filter(self, keep: impl Fn(FieldSet) -> FieldSet) -> FieldDiff {
        FieldDiff { added: keep(self.added), changed: keep(self.changed), removed: keep(self.removed) }
    }

    /// Returns the change of the value itself and the changes below it. The sets are built from the leaves up:
    /// inserting whole paths would cost a long key once per field below it.
    fn diff_values(
        schema_type: ApplySchemaType<'_>,
        old: Option<&Value>,
        new: Option<&Value>,
    ) -> (FieldChange, FieldDiff) {
        let mut below = FieldDiff::default();
        // Most of an object is unchanged, so equal subtrees are skipped.
        if old.zip(new).is_some_and(|(old, new)| meta::json_eq(old, new)) {
            return (FieldChange::None, below);
        }
        let empty = old.is_none_or(is_null_or_empty) && new.is_none_or(is_null_or_empty);
        match schema_type.shape([old, new]) {
            ValueKind::Map if !empty => {
                let olds = old.and_then(Value::as_object);
                let news = new.and_then(Value::as_object);
                let mut diff_field = |name: &str, old: Option<&Value>, new: Option<&Value>| {
                    let diff = FieldDiff::diff_values(schema_type.field_type(name), old, new);
                    below.attach(&|| FieldPathElement::field(name), diff);
                };
                for (name, old) in olds.into_iter().flatten() {
                    diff_field(name, Some(old), field_value(schema_type, news, name));
                }
                for (name, new) in news.into_iter().flatten() {
                    if olds.is_none_or(|olds| meta::member(olds, name).is_none()) {
                        diff_field(name, field_value(schema_type, olds, name), Some(new));
                    }
                }
            }
            ValueKind::List(items) if !empty => {
                below.diff_lists(items, old.and_then(Value::as_array), new.and_then(Value::as_array));
            }
            _ if old.is_some() && new.is_some() => return (FieldChange::Changed, below),
            _ => {}
        }
        match (old, new) {
            (None, _) => (FieldChange::Added, below),
            (_, None) => (FieldChange::Removed, below),
            _ => (FieldChange::None, below),
        }
    }

    fn attach(&mut self, element: &dyn Fn() -> FieldPathElement, (change, below): (FieldChange, FieldDiff)) {
        for (set, kind, below) in [
            (&mut self.added, FieldChange::Added, below.added),
            (&mut self.changed, FieldChange::Changed, below.changed),
            (&mut self.removed, FieldChange::Removed, below.removed),
        ] {
            if change == kind || !below.is_empty() {
                set.attach(element(), change == kind, below);
            }
        }
    }

    /// Compares two lists item by item. Items that share a key are compared together as one value.
    fn diff_lists(&mut self, items: AssociativeListSchema<'_>, old: Option<&Vec<Value>>, new: Option<&Vec<Value>>) {
        let olds = group_by_element(items, old);
        let news = group_by_element(items, new);
        let added = news.keys().filter(|element| !olds.contains_key(*element));
        for element in olds.keys().chain(added) {
            let old = items_with_element(&olds, element);
            let new = items_with_element(&news, element);
            let diff = |old: &[&Value], new: &[&Value]| {
                FieldDiff::diff_values(items.item_type, old.first().copied(), new.first().copied())
            };
            match (old, new) {
                ([] | [_], [] | [_]) => self.attach(&|| element.clone(), diff(old, new)),
                ([_, _, ..], [_, _, ..]) if old != new => self.changed.insert(from_ref(element)),
                ([_, _, ..], [_, _, ..]) => {}
                ([_, _, ..], _) => {
                    self.attach(&|| element.clone(), diff(&[], new));
                    self.removed.insert(from_ref(element));
                }
                (_, _) => {
                    self.attach(&|| element.clone(), diff(old, &[]));
                    self.added.insert(from_ref(element));
                }
            }
        }
    }
}

/// Returns whether the value is null, an empty list or an empty map.
fn is_null_or_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}
