//! Server-side apply's view of the [`crate::schema`] or of a CustomResourceDefinition's schema: which lists are
//! sets or maps, and which values are atomic.
//!
//! A value that does not match its type is treated as atomic. Rejecting it is left to validation.

use serde_json::Value;

use super::error::ItemKeyError;
use super::path::{FieldPathElement, JsonScalar};
use crate::Kind;
use crate::crd::{ListType, SchemaType, StructuralSchema};
use crate::schema::{
    self, ApplyOwnershipGranularity, ListMapKey, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType,
    ProtobufMessageDescriptor, ZeroValueEncoding,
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
    /// A part of a custom object that is not atomic. The type of a field without a schema is deduced.
    Custom(&'a StructuralSchema),
}

/// The way server-side apply traverses a value: as a leaf, a map or an associative list.
pub(super) enum ValueKind<'a> {
    /// A scalar or atomic value, which is owned as a whole.
    Leaf,
    Map,
    List(AssociativeListSchema<'a>),
}

/// The schema of a list whose items are owned separately: a set, or a list with map keys.
#[derive(Clone, Copy)]
pub(super) struct AssociativeListSchema<'a> {
    keys: ListItemKeys<'a>,
    /// Schema type of the list's items.
    pub item_type: ApplySchemaType<'a>,
}

/// The way in which the items of an associative list are identified.
#[derive(Clone, Copy)]
enum ListItemKeys<'a> {
    /// The list is a set, so each item is its own key.
    Value,
    /// The key fields of a list in a built-in kind.
    Builtin(&'a [ListMapKey]),
    /// The `x-kubernetes-list-map-keys` of this list schema.
    Custom(&'a StructuralSchema),
}

impl<'a> ApplySchemaType<'a> {
    /// Returns the type of a kind's objects. A kind that is not built in gets a type that describes only `metadata`.
    pub fn of(api_version: &str, kind: &str) -> ApplySchemaType<'static> {
        ApplySchemaType(ApplySchemaNode::Struct(schema::kind_or_metadata(api_version, kind)))
    }

    /// Returns the type of a kind's objects in the kind's version.
    pub fn for_kind(kind: &'a Kind) -> Self {
        match (kind.structural_schema(), kind.fixed_schema()) {
            (Some(schema), _) => Self(ApplySchemaNode::Custom(schema)),
            (None, Some(message)) => Self(ApplySchemaNode::Struct(message)),
            (None, None) => ApplySchemaType::of(&kind.api_version(), &kind.kind),
        }
    }

    /// Returns the type of a value inside a custom object.
    fn of_custom(schema: Option<&'a StructuralSchema>) -> Self {
        Self(match schema {
            Some(schema) if schema.atomic_map => ApplySchemaNode::Atomic,
            Some(schema) => ApplySchemaNode::Custom(schema),
            None => ApplySchemaNode::Deduced,
        })
    }

    /// Returns whether this is the type of a custom object or of a part of one that has a schema.
    pub(super) fn is_custom(self) -> bool {
        matches!(self.0, ApplySchemaNode::Custom(_))
    }

    /// Returns the type of a single value of `field`, such as one item of a list.
    fn value_of(field: &ProtobufFieldDescriptor) -> Self {
        let is_item = field.mode == ProtobufFieldCardinality::Repeated;
        Self(match (field.struct_type(), field.kind) {
            (Some(message), _) if message.is_atomic && is_item => ApplySchemaNode::Atomic,
            (Some(message), _) => ApplySchemaNode::Struct(message),
            (None, ProtobufFieldType::Message(_)) => ApplySchemaNode::Atomic,
            (None, _) => ApplySchemaNode::Deduced,
        })
    }

    /// Returns an object of this type in which every field has its zero value, which is what a create starts from.
    pub(super) fn zero_object(self) -> Value {
        let mut object = Value::Object(serde_json::Map::new());
        if let ApplySchemaNode::Struct(message) = self.0 {
            message.normalize(&mut object, schema::QuantityNormalization::Unchanged);
        }
        object
    }

    fn field(self, name: &str) -> Option<&'a ProtobufFieldDescriptor> {
        match self.0 {
            ApplySchemaNode::Struct(message) => message.json_field(name),
            _ => None,
        }
    }

    /// Returns the type of the struct field or map entry `name`.
    pub(super) fn field_type(self, name: &str) -> ApplySchemaType<'a> {
        if let ApplySchemaNode::Custom(schema) = self.0 {
            return match name {
                "metadata" if schema.is_implicit_field(name) => {
                    ApplySchemaType::of("meta.k8s.io/v1", "PartialObjectMetadata").field_type(name)
                }
                _ => Self::of_custom(schema.field(name)),
            };
        }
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

    /// Returns whether `name` is a struct or list with separately owned parts that Go serializes even if it is empty.
    pub(super) fn always_has(self, name: &str) -> bool {
        self.field(name).is_some_and(|field| match (field.zero, self.field_type(name).0) {
            (ZeroValueEncoding::Present, node) => matches!(node, ApplySchemaNode::Struct(_)),
            (ZeroValueEncoding::Null, node) => matches!(node, ApplySchemaNode::List(_)),
            _ => false,
        })
    }

    /// Returns whether this type is a struct with fixed fields rather than a map with arbitrary keys.
    pub(super) fn is_struct(self) -> bool {
        match self.0 {
            ApplySchemaNode::Custom(schema) => schema.is_implicit_field("kind") || schema.properties().next().is_some(),
            node => matches!(node, ApplySchemaNode::Struct(_)),
        }
    }

    /// Returns whether `name` is a field of a struct rather than an entry of a map. A custom object can have both.
    pub(super) fn is_struct_field(self, name: &str) -> bool {
        match self.0 {
            ApplySchemaNode::Custom(schema) => schema.is_implicit_field(name) || schema.property(name).is_some(),
            _ => self.is_struct(),
        }
    }

    /// Returns the keys and item type if this type is an associative list or a set.
    pub(super) fn items(self) -> Option<AssociativeListSchema<'a>> {
        let (keys, item_type) = match self.0 {
            ApplySchemaNode::List(field) => match &field.ownership {
                ApplyOwnershipGranularity::ListMap(keys) => (ListItemKeys::Builtin(keys), Self::value_of(field)),
                _ => (ListItemKeys::Value, Self::value_of(field)),
            },
            ApplySchemaNode::Custom(list) => match (list.list_type, list.items()?.schema_type) {
                // A field path cannot name an item of a set of objects or lists.
                (ListType::Atomic, _) | (ListType::Set, SchemaType::Object | SchemaType::Array) => return None,
                (ListType::Set, _) => (ListItemKeys::Value, Self::of_custom(list.items())),
                (ListType::Map, _) => (ListItemKeys::Custom(list), Self::of_custom(list.items())),
            },
            _ => return None,
        };
        Some(AssociativeListSchema { keys, item_type })
    }

    /// Returns how to traverse the given values of this type side by side. Null and absent values fit any shape.
    pub(super) fn shape<'v>(self, values: impl IntoIterator<Item = Option<&'v Value>>) -> ValueKind<'a> {
        let mut maps = 0;
        let mut lists = 0;
        let mut others = 0;
        for value in values.into_iter().flatten() {
            match value {
                Value::Null => {}
                Value::Object(_) => maps += 1,
                Value::Array(_) => lists += 1,
                _ => others += 1,
            }
        }
        match (maps, lists, others, self.items()) {
            (1.., 0, 0, _) if !matches!(self.0, ApplySchemaNode::Atomic | ApplySchemaNode::List(_)) => ValueKind::Map,
            (0, 1.., 0, Some(items)) => ValueKind::List(items),
            _ => ValueKind::Leaf,
        }
    }

    /// Returns the key fields of an associative list (empty for a set).
    #[cfg(test)]
    pub(super) fn list_keys(self) -> Option<Vec<&'static str>> {
        self.items().map(|items| match items.keys {
            ListItemKeys::Builtin(keys) => keys.iter().map(|key| key.name).collect(),
            _ => Vec::new(),
        })
    }
}

impl AssociativeListSchema<'_> {
    /// Returns the path element that identifies a list item.
    ///
    /// # Errors
    /// Fails if the item has the wrong type or lacks its key.
    pub fn element(&self, item: &Value) -> Result<FieldPathElement, ItemKeyError> {
        let key = |name: &str, default: Option<&Value>| {
            let item = item.as_object().ok_or(ItemKeyError::NotAnObject)?;
            match crate::meta::member(item, name).or(default).and_then(JsonScalar::from_value) {
                Some(value) => Ok((name.to_owned(), value)),
                None => Err(ItemKeyError::MissingKeyField(name.to_owned())),
            }
        };
        let found: Result<Vec<_>, ItemKeyError> = match self.keys {
            ListItemKeys::Value if item.is_null() => return Err(ItemKeyError::NullInSet),
            ListItemKeys::Value => {
                return JsonScalar::from_value(item).map(FieldPathElement::Value).ok_or(ItemKeyError::NotAScalar);
            }
            ListItemKeys::Builtin([only]) => key(only.name, only.default.as_ref()).map(|key| vec![key]),
            ListItemKeys::Builtin(keys) => {
                // An item may lack some of several key fields.
                let mut found: Vec<_> = keys.iter().map(|one| key(one.name, one.default.as_ref())).collect();
                if found.iter().any(Result::is_ok) {
                    found.retain(Result::is_ok);
                }
                found.into_iter().collect()
            }
            ListItemKeys::Custom(list) => {
                let default = |name: &str| list.items()?.property(name)?.default_value();
                list.list_map_keys().iter().map(|name| key(name, default(name))).collect()
            }
        };
        let mut found = found?;
        found.sort();
        Ok(FieldPathElement::Key(found))
    }
}
