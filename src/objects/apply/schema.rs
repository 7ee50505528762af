//! Server-side apply's view of the [`crate::schema`]: which lists are sets or maps, and which values are atomic.
//!
//! A value that does not match its type is treated as atomic. Rejecting it is left to validation.

use serde_json::Value;

use super::error::ListItemKeyError;
use super::path::{FieldPathElement, JsonScalar};
use crate::Kind;
use crate::schema::{
    self, ApplyOwnershipGranularity, ListMapKey, ProtobufFieldCardinality, ProtobufFieldDescriptor,
    ProtobufMessageDescriptor,
};

/// The type of a value, as far as server-side apply needs it.
#[derive(Clone, Copy, Debug)]
pub struct ApplySchemaType<'a>(ApplySchemaNode<'a>);

#[derive(Clone, Copy, Debug)]
enum ApplySchemaNode<'a> {
    /// A type deduced from the value: a map with separately owned entries, an atomic list, or a scalar.
    Deduced,
    /// A struct or map that is owned as a whole.
    Atomic,
    /// A struct. The type of a field that it does not have is deduced.
    Struct(&'a ProtobufMessageDescriptor),
    /// A set or a list with map keys.
    List(&'a ProtobufFieldDescriptor),
}

/// The way server-side apply traverses a value: as a leaf, a map or an associative list.
pub(super) enum ServerSideApplyValueKind<'a> {
    /// A scalar or atomic value, which is owned as a whole.
    Leaf,
    Map,
    List(AssociativeListSchema<'a>),
}

/// The schema of a list whose items are owned separately: a set, or a list with map keys.
#[derive(Clone, Copy)]
pub(super) struct AssociativeListSchema<'a> {
    /// Key fields that identify an item; `None` if the list is a set.
    keys: Option<&'a [ListMapKey]>,
    /// Schema type of the list's items.
    pub item_type: ApplySchemaType<'a>,
}

impl<'a> ApplySchemaType<'a> {
    /// Returns the type of a kind's objects. A kind that is not built in gets a type that describes only `metadata`.
    pub fn of(api_version: &str, kind: &str) -> ApplySchemaType<'static> {
        ApplySchemaType(ApplySchemaNode::Struct(schema::kind_or_metadata(api_version, kind)))
    }

    /// Returns the type of a kind's objects in its storage version.
    pub fn for_kind(kind: &Kind) -> ApplySchemaType<'static> {
        ApplySchemaType::of(&kind.api_version(), &kind.kind)
    }

    /// Returns the type of a single value of `field`, such as one item of a list.
    fn value_of(field: &ProtobufFieldDescriptor) -> Self {
        Self(field.struct_type().map_or(ApplySchemaNode::Deduced, ApplySchemaNode::Struct))
    }

    fn field(self, name: &str) -> Option<&'a ProtobufFieldDescriptor> {
        match self.0 {
            ApplySchemaNode::Struct(message) => message.json_field(name),
            _ => None,
        }
    }

    /// Returns the type of the struct field or map entry `name`.
    pub(super) fn field_type(self, name: &str) -> ApplySchemaType<'a> {
        let Some(field) = self.field(name) else { return Self(ApplySchemaNode::Deduced) };
        match (&field.ownership, field.mode) {
            (ApplyOwnershipGranularity::Atomic, _) => Self(ApplySchemaNode::Atomic),
            (ApplyOwnershipGranularity::Set | ApplyOwnershipGranularity::ListMap(_), _) => {
                Self(ApplySchemaNode::List(field))
            }
            (
                ApplyOwnershipGranularity::Default,
                ProtobufFieldCardinality::Repeated | ProtobufFieldCardinality::Map,
            ) => Self(ApplySchemaNode::Deduced),
            (ApplyOwnershipGranularity::Default, _) => Self::value_of(field),
        }
    }

    /// Returns whether Go always serializes the struct field `name`, even when it is empty.
    pub(super) fn always_has(self, name: &str) -> bool {
        self.field(name).is_some_and(|field| field.always_present)
    }

    /// Returns whether this type is a struct with fixed fields rather than a map with arbitrary keys.
    pub(super) fn is_struct(self) -> bool {
        matches!(self.0, ApplySchemaNode::Struct(_))
    }

    /// Returns the keys and item type if this type is an associative list or a set.
    pub(super) fn items(self) -> Option<AssociativeListSchema<'a>> {
        let ApplySchemaNode::List(field) = self.0 else { return None };
        let keys = match &field.ownership {
            ApplyOwnershipGranularity::ListMap(keys) => Some(keys.as_slice()),
            _ => None,
        };
        Some(AssociativeListSchema { keys, item_type: Self::value_of(field) })
    }

    /// Returns how to traverse the given values of this type side by side. Null and absent values fit any shape.
    pub(super) fn shape<'v>(self, values: impl IntoIterator<Item = Option<&'v Value>>) -> ServerSideApplyValueKind<'a> {
        let (mut maps, mut lists, mut others) = (0, 0, 0);
        for value in values.into_iter().flatten() {
            match value {
                Value::Null => {}
                Value::Object(_) => maps += 1,
                Value::Array(_) => lists += 1,
                _ => others += 1,
            }
        }
        match (maps, lists, others, self.items()) {
            (1.., 0, 0, _) if matches!(self.0, ApplySchemaNode::Deduced | ApplySchemaNode::Struct(_)) => {
                ServerSideApplyValueKind::Map
            }
            (0, 1.., 0, Some(items)) => ServerSideApplyValueKind::List(items),
            _ => ServerSideApplyValueKind::Leaf,
        }
    }

    /// Returns the key fields of an associative list (empty for a set).
    #[cfg(test)]
    pub(super) fn list_keys(self) -> Option<Vec<&'static str>> {
        self.items().map(|items| items.keys.unwrap_or_default().iter().map(|key| key.name).collect())
    }
}

impl AssociativeListSchema<'_> {
    /// Returns the path element that identifies a list item.
    ///
    /// # Errors
    /// Fails if the item has the wrong type or lacks a key field.
    pub fn element(&self, item: &Value) -> Result<FieldPathElement, ListItemKeyError> {
        let Some(keys) = self.keys else {
            return match (item, JsonScalar::from_value(item)) {
                (Value::Null, _) => Err(ListItemKeyError::NullInSet),
                (_, Some(value)) => Ok(FieldPathElement::Value(value)),
                _ => Err(ListItemKeyError::NotAScalar),
            };
        };
        let Value::Object(item) = item else {
            return Err(ListItemKeyError::NotAnObject);
        };
        let mut found = Vec::with_capacity(keys.len());
        for key in keys {
            let value = item.get(key.name).or(key.default.as_ref()).and_then(JsonScalar::from_value);
            let Some(value) = value else {
                return Err(ListItemKeyError::MissingKeyField(key.name.to_owned()));
            };
            found.push((key.name.to_owned(), value));
        }
        found.sort();
        Ok(FieldPathElement::Key(found))
    }
}
