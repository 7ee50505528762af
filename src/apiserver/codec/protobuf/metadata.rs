//! Encodes the items of a `PartialObjectMetadataList` directly from stored records.
//!
//! Most of an item is `fieldsV1`, which is JSON in protobuf too. The result refers to those stored bytes, so a list
//! that waits for its total length holds little memory of its own.
//!
//! **Invariant:** an item has the same fields and length as one from [`encode`](super::encode()).

use std::io::Write as _;

use bytes::{Bytes, BytesMut};
use objects::schema::ProtobufMessageDescriptor;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use serde::de::Error as _;
use serde_json::{Error, Result};
use state::Record;

use super::encode::{find_message, write_fields, write_member};
use super::json_reader::{JsonReader, container_end};
use super::memo::Memo;

/// The tags from a list to the `ObjectMeta` of an item: `items` and `metadata`.
const METADATA_TAGS: [u32; 2] = [2, 1];
/// The tag of `ObjectMeta.managedFields`.
const ENTRY_TAG: u32 = 17;
/// The tags from a `ManagedFieldsEntry` to its field set: `fieldsV1` and `Raw`.
const FIELD_SET_TAGS: [u32; 2] = [7, 1];
const MAX_FIELD_SETS: usize = 8;
const BUFFER_BYTES: usize = 2 << 10;

/// Encodes the metadata of consecutive records.
pub struct MetadataEncoder {
    object_meta: &'static ProtobufMessageDescriptor,
    entry: &'static ProtobufMessageDescriptor,
    memo: Memo,
    /// The first distinct values of `fieldsV1`. Comparing with them is faster than finding a value's end.
    field_sets: Vec<Bytes>,
    json: Vec<u8>,
    /// The encoded fields of the current message.
    fields: Vec<u8>,
    buffer: BytesMut,
    parts: Vec<Bytes>,
}

impl MetadataEncoder {
    /// Creates an encoder without items.
    ///
    /// # Errors
    /// Fails if the schema lacks the messages of `meta/v1`.
    pub fn new() -> Result<Self> {
        Ok(Self {
            object_meta: find_message("v1", "ObjectMeta")?,
            entry: find_message("v1", "ManagedFieldsEntry")?,
            memo: Memo::for_list(),
            field_sets: Vec::new(),
            json: Vec::with_capacity(BUFFER_BYTES),
            fields: Vec::with_capacity(BUFFER_BYTES),
            buffer: BytesMut::with_capacity(BUFFER_BYTES),
            parts: Vec::new(),
        })
    }

    /// Adds the item for a decrypted record.
    ///
    /// # Errors
    /// Fails if the metadata is damaged or does not match the schema. The encoder is unusable afterwards.
    pub fn push(&mut self, record: &Record) -> Result<()> {
        let start = self.parts.len();
        self.memo.next_object();
        if !record.managed_fields.is_empty() {
            JsonReader::new(&record.managed_fields)?.array(|reader| self.push_entry(reader, &record.managed_fields))?;
        }
        let entry_bytes = self.parts[start..].iter().map(Bytes::len).sum();

        // The other members follow the resourceVersion, which is the first.
        let split = record.split as usize;
        let end = container_end(&record.body, split).ok_or_else(|| Error::custom("the metadata does not end"))?;
        self.json.clear();
        write!(self.json, r#"{{"resourceVersion":"{}""#, record.revision).map_err(Error::io)?;
        self.json.extend_from_slice(&record.body[split..end]);
        write_fields(self.object_meta, &mut JsonReader::new(&self.json)?, &mut self.memo, &mut self.fields)?;

        let head = self.take_message(&METADATA_TAGS, entry_bytes);
        self.parts.insert(start, head);
        Ok(())
    }

    /// Returns the parts whose concatenation is the items.
    pub fn finish(self) -> Vec<Bytes> {
        self.parts
    }

    /// Adds one entry of `managedFields`. `source` is the document of `reader`.
    fn push_entry(&mut self, reader: &mut JsonReader<'_>, source: &Bytes) -> Result<()> {
        let mut field_set = Bytes::new();
        reader.object(|reader, name| match name {
            _ if reader.accept_null() => Ok(()),
            "fieldsV1" if reader.peek() == Some(b'{') => {
                field_set = self.read_field_set(reader, source)?;
                Ok(())
            }
            _ => write_member(self.entry, name, reader, &mut self.memo, &mut self.fields),
        })?;
        if !field_set.is_empty() {
            write_headers(&FIELD_SET_TAGS, field_set.len(), &mut self.fields);
        }
        let head = self.take_message(&[ENTRY_TAG], field_set.len());
        self.parts.extend([head, field_set]);
        Ok(())
    }

    fn read_field_set(&mut self, reader: &mut JsonReader<'_>, source: &Bytes) -> Result<Bytes> {
        if let Some(known) = self.field_sets.iter().find(|known| reader.rest().as_bytes().starts_with(known)) {
            reader.skip(known.len());
            return Ok(known.clone());
        }
        let field_set = source.slice_ref(reader.raw()?.as_bytes());
        if self.field_sets.len() < MAX_FIELD_SETS {
            self.field_sets.push(field_set.clone());
        }
        Ok(field_set)
    }

    /// Returns the start of a message at `tags`, which consists of `fields` and of `more_bytes` in later parts.
    fn take_message(&mut self, tags: &[u32], more_bytes: usize) -> Bytes {
        write_headers(tags, self.fields.len() + more_bytes, &mut self.buffer);
        self.buffer.extend_from_slice(&self.fields);
        self.fields.clear();
        self.buffer.split().freeze()
    }
}

/// Writes the keys and lengths of nested fields, outermost first, around `length` bytes that follow.
fn write_headers(tags: &[u32], length: usize, out: &mut impl bytes::BufMut) {
    let with_header = |length: usize, tag: &u32| key_len(*tag) + encoded_len_varint(length as u64) + length;
    for (index, tag) in tags.iter().enumerate() {
        encode_key(*tag, WireType::LengthDelimited, out);
        encode_varint(tags[index + 1..].iter().rfold(length, with_header) as u64, out);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::super::{decode, encode, list_head, list_item};
    use super::*;

    const HEAD: &str =
        r#"{"apiVersion":"meta.k8s.io/v1","kind":"PartialObjectMetadata","metadata":{"resourceVersion":"#;

    fn record(name: &str, field_sets: &[Option<String>]) -> Record {
        let entries = field_sets.iter().map(|field| {
            let set = field.as_ref().map(|field| json!({field: {}}));
            json!({"manager": name, "fieldsV1": set, "subresource": "status"})
        });
        let managed_fields = if field_sets.is_empty() { String::new() } else { Value::from_iter(entries).to_string() };
        Record {
            header: Default::default(),
            body: format!(r#"{HEAD},"name":{}}},"spec":{{}}}}"#, Value::from(name)).into(),
            split: HEAD.len() as u32,
            managed_fields: managed_fields.into(),
            created: 1,
            revision: 2,
        }
    }

    fn decode_list(items: &[u8]) -> Value {
        let list = br#"{"apiVersion":"meta.k8s.io/v1","kind":"PartialObjectMetadataList"}"#;
        let mut body = list_head(list, items.len()).expect("a list");
        body.extend_from_slice(items);
        decode(&body).expect("valid protobuf")
    }

    proptest! {
        #[test]
        fn items_agree_with_the_general_encoder(
            name in r#"["\\{}a]{1,130}"#,
            objects in prop::collection::vec(prop::collection::vec(prop::option::of("x{115,125}"), 0..4), 1..12),
        ) {
            let mut encoder = MetadataEncoder::new()?;
            let mut expected = Vec::new();
            for field_sets in objects {
                let record = record(&name, &field_sets);
                encoder.push(&record)?;
                expected.extend(list_item(encode(&record.json())?.into()).expect("an item"));
            }
            let items = encoder.finish().concat();
            prop_assert_eq!(items.len(), expected.len());
            prop_assert_eq!(decode_list(&items), decode_list(&expected));
        }
    }
}
