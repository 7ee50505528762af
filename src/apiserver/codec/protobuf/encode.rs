//! Encodes JSON as Kubernetes protobuf in one pass, without building a value tree.
//!
//! Fields that are absent in JSON are omitted, which Go reads as the zero value or nil. Each field of a struct that
//! JSON inlines into its parent is written as a separate nested message; protobuf decoders merge these.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use objects::schema::{
    self, ProtobufFieldCardinality, ProtobufFieldDescriptor, ProtobufFieldType, ProtobufMessageDescriptor,
};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde::de::Error;

use super::json_reader::JsonReader;
use super::memo::Memo;
use super::scalar;
use super::wire::{MAGIC, write_bytes, write_double, write_nested, write_varint};

/// The result of encoding JSON as protobuf.
pub type Result<T, E = serde_json::Error> = std::result::Result<T, E>;

/// Loads the schema, so that the first request does not block an async thread for several milliseconds.
pub fn load_schema() {
    schema::find_kind("v1", "Pod");
}

/// Encodes a JSON object with `apiVersion` and `kind` as a protobuf body, including the envelope.
///
/// # Errors
/// Fails if the kind has no protobuf message or a value does not match the schema.
pub fn encode(json: &[u8]) -> Result<Vec<u8>> {
    encode_with(json, &mut Memo::default())
}

/// Like [`encode()`], for one of several objects that share `memo`.
///
/// # Errors
/// Fails if the kind has no protobuf message or a value does not match the schema.
pub fn encode_with(json: &[u8], memo: &mut Memo) -> Result<Vec<u8>> {
    let mut reader = JsonReader::new(json)?;
    let TypeMeta { kind, api_version } = TypeMeta::read(&mut reader)?;
    let message = find_message(&api_version, &kind)?;
    reader.rewind();

    let mut out = Vec::with_capacity(json.len());
    write_type_meta(&api_version, &kind, &mut out);
    memo.next_object();
    write_nested(OBJECT_TAG, &mut out, |out| write_fields(message, &mut reader, memo, out))?;
    reader.finish()?;
    Ok(out)
}

/// Returns the bytes of a protobuf list that precede its first item. `json` is the list without items, and
/// `items_length` the total size of the [items](super::list_item) that follow.
///
/// # Errors
/// Fails if the kind has no protobuf message or the list metadata does not match the schema.
pub fn list_head(json: &[u8], items_length: usize) -> Result<Vec<u8>> {
    let mut reader = JsonReader::new(json)?;
    let TypeMeta { kind, api_version } = TypeMeta::read(&mut reader)?;
    let message = find_message(&api_version, &kind)?;
    reader.rewind();
    let mut object = Vec::new();
    write_fields(message, &mut reader, &mut Memo::default(), &mut object)?;

    let mut out = Vec::new();
    write_type_meta(&api_version, &kind, &mut out);
    encode_key(OBJECT_TAG, WireType::LengthDelimited, &mut out);
    encode_varint((object.len() + items_length) as u64, &mut out);
    out.extend_from_slice(&object);
    Ok(out)
}

/// The `kind` and `apiVersion` of a JSON document.
struct TypeMeta<'a> {
    kind: Cow<'a, str>,
    api_version: Cow<'a, str>,
}

impl<'a> TypeMeta<'a> {
    /// Reads members until it has found both fields. They are the first two members of a stored object.
    fn read(reader: &mut JsonReader<'a>) -> Result<Self> {
        let mut meta = Self { kind: Cow::default(), api_version: Cow::default() };
        reader.require(b'{')?;
        loop {
            let name = reader.string()?;
            reader.require(b':')?;
            match &*name {
                "kind" => meta.kind = reader.string()?,
                "apiVersion" => meta.api_version = reader.string()?,
                _ => reader.raw().map(drop)?,
            }
            if !meta.kind.is_empty() && !meta.api_version.is_empty() {
                return Ok(meta);
            }
            reader.require(b',').map_err(|_| reader.error("expected `kind` and `apiVersion`"))?;
        }
    }
}

/// The field of the `runtime.Unknown` envelope that holds the object.
const OBJECT_TAG: u32 = 2;
/// The message of a schema's `additionalProperties`. Its first field is the boolean, which is true for a schema.
const SCHEMA_OR_BOOL: &str = "apiextensions/v1.JsonSchemaPropsOrBool";

/// Returns the message of a built-in type.
pub(super) fn find_message(api_version: &str, kind: &str) -> Result<&'static ProtobufMessageDescriptor> {
    let found = schema::find_kind(api_version, kind);
    found.ok_or_else(|| Error::custom(format!("{kind} of {api_version} has no protobuf form")))
}

/// Writes the start of the envelope: the magic bytes and the type metadata.
fn write_type_meta(api_version: &str, kind: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(MAGIC);
    write_nested(1, out, |out| {
        write_bytes(1, api_version.as_bytes(), out);
        write_bytes(2, kind.as_bytes(), out);
    });
}

/// Encodes the members of a JSON object as the fields of a message.
pub(super) fn write_fields(
    message: &'static ProtobufMessageDescriptor,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    reader.object(
        |reader, name| if reader.accept_null() { Ok(()) } else { write_member(message, name, reader, memo, out) },
    )
}

/// Encodes the value of the JSON member `name`, which is not null.
pub(super) fn write_member(
    message: &'static ProtobufMessageDescriptor,
    name: &str,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    // Skip members without a field, such as `kind` and `apiVersion`, which the envelope or the list carries.
    let Some(field) = message.enclosing_field(name) else { return reader.raw().map(drop) };
    if let (ProtobufFieldCardinality::Inline, ProtobufFieldType::Message(inner)) = (field.mode, field.kind) {
        return write_nested(field.tag, out, |out| write_member(inner.descriptor(), name, reader, memo, out));
    }
    if !matches!(reader.peek(), Some(b'{' | b'[')) {
        return write_field(field, reader, memo, out);
    }

    let json = reader.rest();
    if let Some((length, encoded)) = memo.find(field, json) {
        reader.skip(length);
        out.extend_from_slice(encoded);
        return Ok(());
    }
    let start = out.len();
    write_field(field, reader, memo, out)?;
    memo.insert(field, &json[..json.len() - reader.rest().len()], &out[start..]);
    Ok(())
}

#[inline]
fn write_field(
    field: &ProtobufFieldDescriptor,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    match field.mode {
        ProtobufFieldCardinality::Repeated => write_list(field, reader, memo, out),
        ProtobufFieldCardinality::Map => write_map(field, reader, memo, out),
        _ => write_value(field.tag, field.kind, reader, memo, out),
    }
}

fn write_list(
    field: &ProtobufFieldDescriptor,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    reader.array(|reader| write_element(field.tag, field.kind, reader, memo, out))
}

fn write_map(
    field: &ProtobufFieldDescriptor,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    reader.object(|reader, key| {
        write_nested(field.tag, out, |out| {
            write_bytes(1, key.as_bytes(), out);
            write_element(2, field.kind, reader, memo, out)
        })
    })
}

/// Encodes an item of a list or a value of a map. Go reads null there as the zero value.
fn write_element(
    tag: u32,
    kind: ProtobufFieldType,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    if !reader.accept_null() {
        return write_value(tag, kind, reader, memo, out);
    }
    match kind {
        ProtobufFieldType::Integer | ProtobufFieldType::Bool => write_varint(tag, 0, out),
        ProtobufFieldType::Double => write_double(tag, 0.0, out),
        _ => write_bytes(tag, &[], out),
    }
    Ok(())
}

/// Encodes one JSON value as one field. A zero value is written too, because the field may be a pointer in Go.
fn write_value(
    tag: u32,
    kind: ProtobufFieldType,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    match kind {
        ProtobufFieldType::String => write_bytes(tag, reader.string()?.as_bytes(), out),
        ProtobufFieldType::Bool => write_varint(tag, reader.boolean()?.into(), out),
        ProtobufFieldType::Integer => {
            let number = reader.number()?;
            // A negative integer takes ten bytes, whatever the width of the field.
            let bits = number.as_u64().or_else(|| number.as_i64().map(|negative| negative as u64));
            write_varint(tag, bits.ok_or_else(|| reader.error("expected an integer"))?, out);
        }
        ProtobufFieldType::Double => {
            let number = reader.number()?.as_f64();
            write_double(tag, number.ok_or_else(|| reader.error("expected a finite number"))?, out);
        }
        ProtobufFieldType::Bytes => {
            let text = reader.string()?;
            let decoded = write_nested(tag, out, |out| STANDARD.decode_vec(text.as_bytes(), out));
            decoded.map_err(|error| reader.error(error))?;
        }
        ProtobufFieldType::Message(id) => {
            let message = id.descriptor();
            write_nested(tag, out, |out| {
                if message.is_opaque {
                    write_opaque(message, reader, memo, out)
                } else {
                    write_fields(message, reader, memo, out)
                }
            })?;
        }
    }
    Ok(())
}

/// Writes the fields of a message whose JSON form is not an object with these fields.
fn write_opaque(
    message: &'static ProtobufMessageDescriptor,
    reader: &mut JsonReader<'_>,
    memo: &mut Memo,
    out: &mut Vec<u8>,
) -> Result<()> {
    let name = message.name;
    let type_error = |reader: &JsonReader<'_>| reader.error(format_args!("expected a {name}"));
    match reader.peek() {
        _ if scalar::is_raw(name) => write_bytes(1, reader.raw()?.as_bytes(), out),
        Some(b'"') => {
            let text = reader.string()?;
            let written = scalar::write(name, &text, out);
            written.map_err(|reason| reader.error(format_args!("{text:?} is not a valid {name}: {reason}")))?;
        }
        // Named Go slice types and the union types of JSON Schema hold a list in their last field.
        Some(b'[') => {
            let list = message.fields.last().filter(|field| field.mode == ProtobufFieldCardinality::Repeated);
            write_list(list.ok_or_else(|| type_error(reader))?, reader, memo, out)?;
        }
        // The union types of JSON Schema hold an object in their field `schema`.
        Some(b'{') => {
            let schema = message.json_field("schema").ok_or_else(|| type_error(reader))?;
            if name == SCHEMA_OR_BOOL {
                write_varint(1, 1, out);
            }
            write_value(schema.tag, schema.kind, reader, memo, out)?;
        }
        _ => match name {
            SCHEMA_OR_BOOL => write_value(1, ProtobufFieldType::Bool, reader, memo, out)?,
            scalar::INT_OR_STRING => write_value(2, ProtobufFieldType::Integer, reader, memo, out)?,
            scalar::QUANTITY => write_bytes(1, reader.number()?.to_string().as_bytes(), out),
            _ => return Err(type_error(reader)),
        },
    }
    Ok(())
}
