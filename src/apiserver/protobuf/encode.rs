//! The encoder: JSON in, wire-level protobuf out, with no tree in between.
//!
//! What the JSON leaves out stays out: to Go that is the zero value or nil, as it is in JSON. A field that JSON flattens into its
//! parent is written as a message of its own each time, which every decoder merges.

use std::borrow::Cow;
use std::fmt;

use base64::Engine as _;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::schema::{Field, Message, Schema, Shape, Type};
use super::{MAGIC, scalar};

pub type Result<T, E = serde_json::Error> = std::result::Result<T, E>;

/// Encodes a JSON document that names its own kind, envelope included.
pub fn encode(json: &[u8]) -> Result<Vec<u8>> {
    let Document { kind, api_version } = serde_json::from_slice(json)?;
    let mut object = Vec::new();
    let message = message(&api_version, &kind)?;
    without_malformed_status(json, &mut object, |json, out| fill(message, json, out))?;
    let mut out = Vec::with_capacity(object.len() + 64);
    envelope(&api_version, &kind, object.len(), &mut out);
    out.extend_from_slice(&object);
    Ok(out)
}

/// A list that is written item by item.
pub struct List {
    /// Everything but the items, as JSON.
    head: Vec<u8>,
    api_version: String,
    kind: String,
    message: &'static Message,
    items: &'static Field,
}

impl List {
    pub fn new(head: Vec<u8>) -> Result<Self> {
        let Document { kind, api_version } = serde_json::from_slice(&head)?;
        let (kind, api_version) = (kind.into_owned(), api_version.into_owned());
        let message = message(&api_version, &kind)?;
        let items = message.fields.iter().find(|field| field.name == "items");
        let items = items.ok_or_else(|| serde_json::Error::custom(format!("{kind} is no list")))?;
        Ok(Self { head, api_version, kind, message, items })
    }

    /// Everything before the first item, where all items take so many bytes.
    pub fn write_head(&self, items_length: usize, out: &mut Vec<u8>) -> Result<()> {
        let mut object = Vec::new();
        fill(self.message, &self.head, &mut object)?;
        envelope(&self.api_version, &self.kind, object.len() + items_length, out);
        out.extend_from_slice(&object);
        Ok(())
    }

    pub fn write_item(&self, json: &[u8], out: &mut Vec<u8>) -> Result<()> {
        without_malformed_status(json, out, |json, out| {
            let item = Slot { tag: self.items.tag, kind: self.items.kind, shape: Shape::One, out };
            item.deserialize(&mut serde_json::Deserializer::from_slice(json))
        })
    }
}

/// Calls `write` with the object, and again without the parts that a node wrote if that fails. Earlier versions stored
/// those unchecked, and one such object would fail every list that contains it.
fn without_malformed_status(
    json: &[u8],
    out: &mut Vec<u8>,
    write: impl Fn(&[u8], &mut Vec<u8>) -> Result<()>,
) -> Result<()> {
    let start = out.len();
    let Err(error) = write(json, out) else { return Ok(()) };
    out.truncate(start);
    let mut object: Value = serde_json::from_slice(json)?;
    if objects::meta::resource_version(&object).is_empty() {
        return Err(error);
    }
    tracing::debug!(name = objects::meta::name(&object), %error, "omitting a malformed status from a response");
    objects::meta::remove(&mut object, &["status"]);
    objects::meta::remove(&mut object, &["metadata", "annotations", control::admission::nodes::CERTIFICATE]);
    write(&serde_json::to_vec(&object)?, out)
}

/// The name of a member; copied only where it is written with escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

/// What a document says of itself.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document<'a> {
    #[serde(borrow)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    api_version: Cow<'a, str>,
}

fn message(api_version: &str, kind: &str) -> Result<&'static Message> {
    let found = Schema::get().kind(api_version, kind);
    found.ok_or_else(|| Error::custom(format!("{kind} of {api_version} has no protobuf form")))
}

/// Magic, kind, and the beginning of the object itself, which stands last.
fn envelope(api_version: &str, kind: &str, length: usize, out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    nested(1, out, |out| {
        bytes(1, api_version.as_bytes(), out);
        bytes(2, kind.as_bytes(), out);
    });
    encode_key(2, WireType::LengthDelimited, out);
    encode_varint(length as u64, out);
}

fn fill(message: &'static Message, json: &[u8], out: &mut Vec<u8>) -> Result<()> {
    serde_json::Deserializer::from_slice(json).deserialize_map(Fields { message, out })
}

pub fn bytes(tag: u32, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

pub fn number(tag: u32, number: u64, out: &mut Vec<u8>) {
    encode_key(tag, WireType::Varint, out);
    encode_varint(number, out);
}

/// A length-delimited field whose length is known once it is written.
fn nested<T>(tag: u32, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    encode_key(tag, WireType::LengthDelimited, out);
    let start = out.len();
    let done = write(out);
    let length = (out.len() - start) as u64;
    encode_varint(length, out);
    out[start..].rotate_right(encoded_len_varint(length));
    done
}

/// The members of a JSON object, as the fields of a message.
struct Fields<'o> {
    message: &'static Message,
    out: &'o mut Vec<u8>,
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object for {}", self.message.name)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(Name(name)) = map.next_key()? {
            if !member(self.message, &name, &mut map, self.out)? {
                // `kind` and `apiVersion` of an object, which its envelope or list says.
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }
}

/// Writes one member, if the message or one that is flattened into it has a field of that name.
fn member<'de, A: MapAccess<'de>>(
    message: &'static Message,
    name: &str,
    map: &mut A,
    out: &mut Vec<u8>,
) -> Result<bool, A::Error> {
    for field in &message.fields {
        match (field.shape, field.kind) {
            (Shape::Inline, Type::Message(inner)) if Schema::get().messages[inner].has(name) => {
                return nested(field.tag, out, |out| member(&Schema::get().messages[inner], name, map, out));
            }
            (Shape::Inline, _) => {}
            (shape, kind) if field.name == name => {
                map.next_value_seed(Slot { tag: field.tag, kind, shape, out })?;
                return Ok(true);
            }
            _ => {}
        }
    }
    Ok(false)
}

/// Where one JSON value goes.
struct Slot<'o> {
    tag: u32,
    kind: Type,
    shape: Shape,
    out: &'o mut Vec<u8>,
}

impl Slot<'_> {
    fn message(&self) -> Option<&'static Message> {
        match self.kind {
            Type::Message(at) => Some(&Schema::get().messages[at]),
            _ => None,
        }
    }

    fn wrong<E: Error>(&self, found: &str) -> E {
        E::custom(format!("{found} where protobuf has {:?}", self.message().map_or("another type", |of| of.name)))
    }
}

impl<'de> DeserializeSeed<'de> for Slot<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.shape != Shape::Repeated && self.message().is_some_and(|message| scalar::is_raw(message.name)) {
            let json = Value::deserialize(deserializer)?;
            if !json.is_null() {
                nested(self.tag, self.out, |out| bytes(1, json.to_string().as_bytes(), out));
            }
            return Ok(());
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Slot<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    /// Null is unset.
    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        match self.kind {
            Type::Bool => number(self.tag, value.into(), self.out),
            _ => return Err(self.wrong("a boolean")),
        }
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        match self.kind {
            // Negative ones take ten bytes, whatever their width.
            Type::Integer => number(self.tag, value as u64, self.out),
            Type::Double => return self.visit_f64(value as f64),
            Type::Message(_) if self.message().is_some_and(|of| of.name == scalar::INT_OR_STRING) => {
                nested(self.tag, self.out, |out| number(2, value as u64, out));
            }
            _ => return Err(self.wrong("an integer")),
        }
        Ok(())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.visit_i64(value as i64)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        let Type::Double = self.kind else { return Err(self.wrong("a number")) };
        encode_key(self.tag, WireType::SixtyFourBit, self.out);
        self.out.extend_from_slice(&value.to_le_bytes());
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match (self.kind, self.message()) {
            (Type::String, _) => bytes(self.tag, text.as_bytes(), self.out),
            (Type::Bytes, _) => {
                let decoded = base64::engine::general_purpose::STANDARD.decode(text).map_err(E::custom)?;
                bytes(self.tag, &decoded, self.out);
            }
            (_, Some(message)) => {
                let written = nested(self.tag, self.out, |out| scalar::write(message.name, text, out));
                written.map_err(|why| E::custom(format!("{text:?} is no {}: {why}", message.name)))?;
            }
            _ => return Err(self.wrong("a string")),
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        if self.shape == Shape::Repeated {
            let Slot { tag, kind, out, .. } = self;
            while items.next_element_seed(Slot { tag, kind, shape: Shape::One, out: &mut *out })?.is_some() {}
            return Ok(());
        }
        // A list that Go names as a type, which is a message with a list in it.
        let Some(field) = self.message().and_then(|of| of.fields.first()).filter(|f| f.shape == Shape::Repeated) else {
            return Err(self.wrong("a list"));
        };
        nested(self.tag, self.out, |out| {
            let list = Slot { tag: field.tag, kind: field.kind, shape: field.shape, out };
            list.visit_seq(items)
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if self.shape == Shape::Map {
            while let Some(Name(key)) = map.next_key()? {
                nested(self.tag, self.out, |out| {
                    bytes(1, key.as_bytes(), out);
                    map.next_value_seed(Slot { tag: 2, kind: self.kind, shape: Shape::One, out })
                })?;
            }
            return Ok(());
        }
        let Some(message) = self.message() else { return Err(self.wrong("an object")) };
        nested(self.tag, self.out, |out| Fields { message, out }.visit_map(map))
    }
}
