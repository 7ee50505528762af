//! Removes the fields that an applier owned but no longer applies, unless another manager owns them.

use serde_json::Value;

use super::compare::fields;
use super::path::FieldPathElement;
use super::schema::{ApplySchemaType, ValueKind};
use super::set::FieldSet;

/// Removes from `merged` the fields in `last` (the applier's previous set) that are not in `owned` (the fields of all
/// managers, including the applier's new set).
///
/// A struct is removed when all its fields are. A list item or map entry that no manager owns is removed whole, even if
/// a manager owns a field inside it. From an owned item, only unowned fields are removed.
pub(super) fn prune(schema_type: ApplySchemaType<'_>, merged: Value, last: &FieldSet, owned: &FieldSet) -> Value {
    if last.difference(owned).is_empty() {
        return merged;
    }
    let last = with_structs(schema_type, last);
    let all = with_structs(schema_type, &fields(schema_type, &merged));
    let mut kept = with_structs(schema_type, &fields(schema_type, &remove_paths(schema_type, &merged, &last)));
    kept.extend(&with_structs(schema_type, owned));
    // This removes the abandoned fields but also unowned fields around them, so the result is intersected with `last`.
    let kept = remove_paths(schema_type, &merged, &all.difference(&kept));
    let kept = with_structs(schema_type, &fields(schema_type, &kept));
    remove_paths(schema_type, &merged, &all.difference(&kept).intersection(&last))
}

/// Returns the field set extended by the parent structs of its paths.
fn with_structs(schema_type: ApplySchemaType<'_>, set: &FieldSet) -> FieldSet {
    set.map_elements(|element, is_in, below| match element {
        FieldPathElement::Field(name) => {
            let is_in = is_in || (schema_type.is_struct_field(name) && !below.is_empty());
            (is_in, with_structs(schema_type.field_type(name), below))
        }
        _ => (is_in, schema_type.items().map_or_else(|| below.clone(), |items| with_structs(items.item_type, below))),
    })
}

/// Returns the value without the given paths. A map or list that becomes empty is replaced by null.
fn remove_paths(schema_type: ApplySchemaType<'_>, value: &Value, removed: &FieldSet) -> Value {
    let rest =
        |schema_type: ApplySchemaType<'_>, element: &FieldPathElement, value: &Value| match removed.children(element) {
            _ if removed.has_element(element) => None,
            Some(removed) => Some(remove_paths(schema_type, value, removed)),
            None => Some(value.clone()),
        };
    match (schema_type.shape([Some(value)]), value) {
        (ValueKind::Map, Value::Object(map)) => {
            let kept = map.iter().filter_map(|(name, value)| {
                Some((name.clone(), rest(schema_type.field_type(name), &FieldPathElement::field(name), value)?))
            });
            let kept: serde_json::Map<_, _> = kept.collect();
            if kept.is_empty() { Value::Null } else { Value::Object(kept) }
        }
        (ValueKind::List(items), Value::Array(list)) => {
            let kept = list.iter().filter_map(|item| match items.element(item) {
                Ok(element) => rest(items.item_type, &element, item),
                Err(_) => Some(item.clone()),
            });
            let kept: Vec<Value> = kept.collect();
            if kept.is_empty() { Value::Null } else { Value::Array(kept) }
        }
        _ => value.clone(),
    }
}
