//! Gives an object the form that it has after Go has decoded and encoded it: zero values are omitted, added or null,
//! as the type and the `omitempty` option of each field decide.
//!
//! Fields that the schema does not know and values of the wrong type stay as they are, so that an object of another
//! version loses nothing.
//!
//! **Invariant:** normalizing an object again changes nothing.

use serde_json::{Map, Value};

use super::{
    INT_OR_STRING, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType, ProtobufMessageDescriptor,
    QUANTITY, ZeroValueEncoding,
};
use crate::{meta, quantity};

/// The zero value of `metav1.Time`, which Go encodes as null.
pub(crate) const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// The treatment of quantities by [`ProtobufMessageDescriptor::normalize`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuantityNormalization {
    /// Quantities get their canonical form, and those of a `ResourceList` are rounded up to thousandths. Upstream:
    /// `SetDefaults_ResourceList`.
    Canonical,
    /// Quantities keep their text.
    Unchanged,
}

impl ProtobufMessageDescriptor {
    /// Gives a JSON object of this type the form in which Go encodes it.
    pub fn normalize(&self, object: &mut Value, quantities: QuantityNormalization) {
        let Value::Object(members) = object else { return };
        for name in &self.json_index().always_encoded {
            if meta::member(members, name).is_none() {
                members.insert((*name).to_owned(), Value::Null);
            }
        }
        let is_core = self.name.starts_with("core/");
        members.retain(|name, value| {
            let Some(field) = self.json_field(name) else { return !value.is_null() };
            field.normalize(value, is_core, quantities)
        });
    }

    /// Returns whether [`Self::normalize`] would leave a value as it is, apart from its quantities.
    pub fn is_normalized(&self, object: &Value) -> bool {
        let Value::Object(members) = object else { return true };
        self.json_index().always_encoded.iter().all(|name| meta::member(members, name).is_some())
            && members.iter().all(|(name, value)| match self.json_field(name) {
                Some(field) => field.is_normalized(value),
                None => !value.is_null(),
            })
    }
}

impl ProtobufFieldDescriptor {
    /// Returns the zero value of the field's type, or of its items.
    pub(crate) fn zero_value(&self) -> Value {
        match self.kind {
            ProtobufFieldType::String | ProtobufFieldType::Bytes => "".into(),
            ProtobufFieldType::Integer | ProtobufFieldType::Double => 0.into(),
            ProtobufFieldType::Bool => false.into(),
            ProtobufFieldType::Message(id) => match id.descriptor() {
                message if message.name == QUANTITY => "0".into(),
                message if message.name == INT_OR_STRING => 0.into(),
                message if message.is_opaque => Value::Null,
                _ => Value::Object(Map::new()),
            },
        }
    }

    /// Normalizes the field's value, and returns whether Go encodes the field.
    fn normalize(&self, value: &mut Value, is_core: bool, quantities: QuantityNormalization) -> bool {
        if self.zero == ZeroValueEncoding::Present && value.is_null() {
            *value = self.zero_value();
        }
        if let (ProtobufFieldCardinality::Map, Value::Object(entries)) = (self.mode, &mut *value) {
            // Decoding has replaced a client's null by the zero value. For a controller, null means absent.
            entries.retain(|_, entry| !entry.is_null());
        }
        if let ProtobufFieldType::Message(id) = self.kind {
            // Every map of quantities in the core group is a `ResourceList`.
            let is_rounded = is_core && self.mode == ProtobufFieldCardinality::Map;
            let normalize = |item: &mut Value| normalize_message(id.descriptor(), item, is_rounded, quantities);
            match (self.mode, &mut *value) {
                (ProtobufFieldCardinality::Repeated, Value::Array(items)) => items.iter_mut().for_each(normalize),
                (ProtobufFieldCardinality::Map, Value::Object(entries)) => entries.values_mut().for_each(normalize),
                (ProtobufFieldCardinality::Singular, value) => normalize(value),
                _ => {}
            }
        }
        match self.zero {
            ZeroValueEncoding::Omitted => !meta::is_empty(value),
            ZeroValueEncoding::Pointer => !value.is_null(),
            ZeroValueEncoding::Present => true,
            ZeroValueEncoding::Null => {
                if self.is_slice() && meta::is_empty(value) {
                    *value = Value::Null;
                }
                true
            }
        }
    }

    /// Returns whether [`Self::normalize`] would keep the field with this value, apart from its quantities.
    fn is_normalized(&self, value: &Value) -> bool {
        let is_kept = match self.zero {
            ZeroValueEncoding::Omitted => !meta::is_empty(value),
            ZeroValueEncoding::Pointer => !value.is_null(),
            ZeroValueEncoding::Present => !value.is_null() || self.zero_value().is_null(),
            ZeroValueEncoding::Null => value.is_null() || !self.is_slice() || !meta::is_empty(value),
        };
        let is_item_normalized = |item: &Value| match self.kind {
            ProtobufFieldType::Message(id) => match id.descriptor() {
                message if message.is_opaque => message.name != super::TIME || item.as_str() != Some(ZERO_TIME),
                message => message.is_normalized(item),
            },
            _ => true,
        };
        is_kept
            && match (self.mode, value) {
                (ProtobufFieldCardinality::Repeated, Value::Array(items)) => items.iter().all(is_item_normalized),
                (ProtobufFieldCardinality::Map, Value::Object(entries)) => {
                    entries.values().all(|entry| !entry.is_null() && is_item_normalized(entry))
                }
                (ProtobufFieldCardinality::Singular, value) => is_item_normalized(value),
                _ => true,
            }
    }

    /// Returns whether the field is a slice or a map in Go.
    fn is_slice(&self) -> bool {
        self.mode != ProtobufFieldCardinality::Singular || self.kind == ProtobufFieldType::Bytes
    }
}

fn normalize_message(
    message: &ProtobufMessageDescriptor,
    value: &mut Value,
    is_rounded: bool,
    quantities: QuantityNormalization,
) {
    match (message.name, value.as_str()) {
        _ if !message.is_opaque => message.normalize(value, quantities),
        (QUANTITY, Some(text)) if quantities == QuantityNormalization::Canonical && !quantity::is_plain(text) => {
            *value = if is_rounded { quantity::canonical_milli(text) } else { quantity::canonical(text) }.into();
        }
        (super::TIME, Some(ZERO_TIME)) => *value = Value::Null,
        _ => {}
    }
}
