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
        self.add_absent_fields(members);
        let is_core = self.name.starts_with("core/");
        members.retain(|name, value| {
            let Some(field) = self.json_field(name) else { return !value.is_null() };
            field.normalize(value, is_core, quantities)
        });
    }

    fn add_absent_fields(&self, members: &mut Map<String, Value>) {
        for field in &self.fields {
            if field.mode == ProtobufFieldCardinality::Inline {
                field.struct_type().into_iter().for_each(|inner| inner.add_absent_fields(members));
            } else if matches!(field.zero, ZeroValueEncoding::Present | ZeroValueEncoding::Null)
                && !members.contains_key(field.name)
            {
                members.insert(field.name.to_owned(), Value::Null);
            }
        }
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
                let is_slice = self.mode != ProtobufFieldCardinality::Singular || self.kind == ProtobufFieldType::Bytes;
                if is_slice && meta::is_empty(value) {
                    *value = Value::Null;
                }
                true
            }
        }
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
        (QUANTITY, Some(text)) if quantities == QuantityNormalization::Canonical => {
            *value = if is_rounded { quantity::canonical_milli(text) } else { quantity::canonical(text) }.into();
        }
        (super::TIME, Some(ZERO_TIME)) => *value = Value::Null,
        _ => {}
    }
}
