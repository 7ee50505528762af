//! Encodes JSON as Kubernetes protobuf in one pass, without building a value tree.
//!
//! Fields that are absent in JSON are omitted, which Go reads as the zero value or nil. Each field of a struct that
//! JSON inlines into its parent is written as a separate nested message; protobuf decoders merge these.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use objects::schema::{
    self, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType, ProtobufMessageDescriptor,
};
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::scalar;
use super::wire::{MAGIC, write_bytes, write_varint};

/// The result of encoding JSON as protobuf.
pub type Result<T, E = serde_json::Error> = std::result::Result<T, E>;

/// Encodes a JSON object with `apiVersion` and `kind` as a protobuf body, including the envelope.
///
/// # Errors
/// Fails if the kind has no protobuf message or a value does not match the schema.
pub fn encode(json: &[u8]) -> Result<Vec<u8>> {
    let JsonTypeMeta { kind, api_version } = serde_json::from_slice(json)?;
    let mut object = Vec::new();
    let message = find_message(&api_version, &kind)?;
    write_fields(message, json, &mut object)?;
    let mut out = Vec::with_capacity(object.len() + 64);
    write_envelope(&api_version, &kind, object.len(), &mut out);
    out.extend_from_slice(&object);
    Ok(out)
}

/// Encodes a list as protobuf, one item at a time.
pub struct ProtobufListEncoder {
    /// The JSON of the list without its items.
    head: Vec<u8>,
    api_version: String,
    kind: String,
    message: &'static ProtobufMessageDescriptor,
    items: &'static ProtobufFieldDescriptor,
}

impl ProtobufListEncoder {
    /// Creates a list encoder from the JSON of the empty list.
    ///
    /// # Errors
    /// Fails if the JSON does not name a list kind that has a protobuf message.
    pub fn new(head: Vec<u8>) -> Result<Self> {
        let JsonTypeMeta { kind, api_version } = serde_json::from_slice(&head)?;
        let kind = kind.into_owned();
        let api_version = api_version.into_owned();
        let message = find_message(&api_version, &kind)?;
        let items = message.fields.iter().find(|field| field.name == "items");
        let items = items.ok_or_else(|| serde_json::Error::custom(format!("{kind} is not a list kind")))?;
        Ok(Self { head, api_version, kind, message, items })
    }

    /// Writes the bytes that precede the first item. `items_length` is the total encoded size of all items.
    ///
    /// # Errors
    /// Fails if the list metadata does not match the schema.
    pub fn write_head(&self, items_length: usize, out: &mut Vec<u8>) -> Result<()> {
        let mut object = Vec::new();
        write_fields(self.message, &self.head, &mut object)?;
        write_envelope(&self.api_version, &self.kind, object.len() + items_length, out);
        out.extend_from_slice(&object);
        Ok(())
    }

    /// Encodes one item of the list from its JSON.
    ///
    /// # Errors
    /// Fails if the item does not match the schema.
    pub fn write_item(&self, json: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let item = ProtobufFieldVisitor {
            tag: self.items.tag,
            kind: self.items.kind,
            shape: ProtobufFieldCardinality::Singular,
            out,
        };
        item.deserialize(&mut serde_json::Deserializer::from_slice(json))
    }
}

/// The key of a JSON object member. It is borrowed from the input unless it contains escapes.
#[derive(Deserialize)]
struct JsonMemberName<'a>(#[serde(borrow)] Cow<'a, str>);

/// The `kind` and `apiVersion` of a JSON document.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct JsonTypeMeta<'a> {
    #[serde(borrow)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    api_version: Cow<'a, str>,
}

/// The message of a schema's `additionalProperties`. Its first field is the boolean, which is true for a schema.
const SCHEMA_OR_BOOL: &str = "apiextensions/v1.JsonSchemaPropsOrBool";

fn find_message(api_version: &str, kind: &str) -> Result<&'static ProtobufMessageDescriptor> {
    let found = schema::find_kind(api_version, kind);
    found.ok_or_else(|| Error::custom(format!("{kind} of {api_version} has no protobuf form")))
}

/// Writes the magic bytes, the type metadata and the length prefix of the object. The object's bytes must follow.
fn write_envelope(api_version: &str, kind: &str, length: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    write_nested(1, out, |out| {
        write_bytes(1, api_version.as_bytes(), out);
        write_bytes(2, kind.as_bytes(), out);
    });
    encode_key(2, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn write_fields(message: &'static ProtobufMessageDescriptor, json: &[u8], out: &mut Vec<u8>) -> Result<()> {
    serde_json::Deserializer::from_slice(json).deserialize_map(ProtobufMessageVisitor { message, out })
}

/// Writes a length-delimited field whose length is known only after its content has been written.
fn write_nested<T>(tag: u32, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    encode_key(tag, WireType::LengthDelimited, out);
    let start = out.len();
    let done = write(out);
    let length = (out.len() - start) as u64;
    encode_varint(length, out);
    out[start..].rotate_right(encoded_len_varint(length));
    done
}

/// A serde visitor that encodes the members of a JSON object as the fields of a protobuf message.
struct ProtobufMessageVisitor<'o> {
    message: &'static ProtobufMessageDescriptor,
    out: &'o mut Vec<u8>,
}

impl<'de> Visitor<'de> for ProtobufMessageVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object for {}", self.message.name)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(JsonMemberName(name)) = map.next_key()? {
            if !write_member(self.message, &name, &mut map, self.out)? {
                // Skip members without a field, such as `kind` and `apiVersion`, which the envelope or the list
                // carries.
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

/// Encodes one JSON member if the message, or a message inlined into it, has a field with that name. Returns whether it
/// did.
fn write_member<'de, A: MapAccess<'de>>(
    message: &'static ProtobufMessageDescriptor,
    name: &str,
    map: &mut A,
    out: &mut Vec<u8>,
) -> Result<bool, A::Error> {
    for field in &message.fields {
        match (field.mode, field.kind) {
            (ProtobufFieldCardinality::Inline, ProtobufFieldType::Message(inner))
                if inner.descriptor().json_field(name).is_some() =>
            {
                return write_nested(field.tag, out, |out| write_member(inner.descriptor(), name, map, out));
            }
            (ProtobufFieldCardinality::Inline, _) => {}
            (shape, kind) if field.name == name => {
                map.next_value_seed(ProtobufFieldVisitor { tag: field.tag, kind, shape, out })?;
                return Ok(true);
            }
            _ => {}
        }
    }
    Ok(false)
}

/// A serde visitor that encodes one JSON value as a protobuf field.
struct ProtobufFieldVisitor<'o> {
    tag: u32,
    kind: ProtobufFieldType,
    shape: ProtobufFieldCardinality,
    out: &'o mut Vec<u8>,
}

impl ProtobufFieldVisitor<'_> {
    fn message(&self) -> Option<&'static ProtobufMessageDescriptor> {
        match self.kind {
            ProtobufFieldType::Message(id) => Some(id.descriptor()),
            _ => None,
        }
    }

    fn type_error<E: Error>(&self, found: &str) -> E {
        E::custom(format!(
            "{found} where protobuf has {:?}",
            self.message().map_or("another type", |message| message.name)
        ))
    }
}

impl<'de> DeserializeSeed<'de> for ProtobufFieldVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.shape != ProtobufFieldCardinality::Repeated
            && self.message().is_some_and(|message| scalar::is_raw(message.name))
        {
            let json = Value::deserialize(deserializer)?;
            if !json.is_null() {
                write_nested(self.tag, self.out, |out| write_bytes(1, json.to_string().as_bytes(), out));
            }
            return Ok(());
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ProtobufFieldVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    /// A null value is encoded as an absent field.
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        match self.kind {
            ProtobufFieldType::Bool => write_varint(self.tag, value.into(), self.out),
            ProtobufFieldType::Message(id) if id.descriptor().name == SCHEMA_OR_BOOL => {
                write_nested(self.tag, self.out, |out| write_varint(1, value.into(), out));
            }
            _ => return Err(self.type_error("a boolean")),
        }
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        match self.kind {
            // A negative integer takes ten bytes, whatever the width of the field.
            ProtobufFieldType::Integer => write_varint(self.tag, value as u64, self.out),
            ProtobufFieldType::Double => return self.visit_f64(value as f64),
            ProtobufFieldType::Message(_)
                if self.message().is_some_and(|message| message.name == scalar::INT_OR_STRING) =>
            {
                write_nested(self.tag, self.out, |out| write_varint(2, value as u64, out));
            }
            _ => return Err(self.type_error("an integer")),
        }
        Ok(())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        match self.kind {
            ProtobufFieldType::Double => self.visit_f64(value as f64),
            _ => self.visit_i64(value as i64),
        }
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        let ProtobufFieldType::Double = self.kind else { return Err(self.type_error("a number")) };
        encode_key(self.tag, WireType::SixtyFourBit, self.out);
        self.out.extend_from_slice(&value.to_le_bytes());
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match (self.kind, self.message()) {
            (ProtobufFieldType::String, _) => write_bytes(self.tag, text.as_bytes(), self.out),
            (ProtobufFieldType::Bytes, _) => {
                let decoded = base64::engine::general_purpose::STANDARD.decode(text).map_err(E::custom)?;
                write_bytes(self.tag, &decoded, self.out);
            }
            (_, Some(message)) => {
                let written = write_nested(self.tag, self.out, |out| scalar::write(message.name, text, out));
                written.map_err(|reason| E::custom(format!("{text:?} is not a valid {}: {reason}", message.name)))?;
            }
            _ => return Err(self.type_error("a string")),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if self.shape == ProtobufFieldCardinality::Repeated {
            let ProtobufFieldVisitor { tag, kind, out, .. } = self;
            while items
                .next_element_seed(ProtobufFieldVisitor {
                    tag,
                    kind,
                    shape: ProtobufFieldCardinality::Singular,
                    out: &mut *out,
                })?
                .is_some()
            {}
            return Ok(());
        }
        // A named Go slice type, which protobuf wraps in a message with one repeated field.
        let Some(field) = self
            .message()
            .and_then(|message| message.fields.first())
            .filter(|f| f.mode == ProtobufFieldCardinality::Repeated)
        else {
            return Err(self.type_error("a list"));
        };
        write_nested(self.tag, self.out, |out| {
            let list = ProtobufFieldVisitor { tag: field.tag, kind: field.kind, shape: field.mode, out };
            list.visit_seq(items)
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if self.shape == ProtobufFieldCardinality::Map {
            while let Some(JsonMemberName(key)) = map.next_key()? {
                write_nested(self.tag, self.out, |out| {
                    write_bytes(1, key.as_bytes(), out);
                    map.next_value_seed(ProtobufFieldVisitor {
                        tag: 2,
                        kind: self.kind,
                        shape: ProtobufFieldCardinality::Singular,
                        out,
                    })
                })?;
            }
            return Ok(());
        }
        let Some(message) = self.message() else { return Err(self.type_error("an object")) };
        // The union types of JSON Schema hold an object in their field `schema`.
        let union_field = message.json_field("schema").filter(|_| message.is_opaque);
        write_nested(self.tag, self.out, |out| {
            let Some(field) = union_field else { return ProtobufMessageVisitor { message, out }.visit_map(map) };
            if message.name == SCHEMA_OR_BOOL {
                write_varint(1, 1, out);
            }
            ProtobufFieldVisitor { tag: field.tag, kind: field.kind, shape: field.mode, out }.visit_map(map)
        })
    }
}
