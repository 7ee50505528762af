//! JSON that is kept as text and embedded in a larger document without being parsed.
//!
//! This replaces `serde_json::value::RawValue`, whose Cargo feature gives one map key a special meaning for every
//! parser in the program.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// The text of one well-formed JSON value. Clones share the text. Serialize it with [`to_vec`] only.
#[derive(Debug, Clone)]
pub struct JsonText(Arc<str>);

impl JsonText {
    /// Checks that `bytes` can be read back from a larger document, so that one value cannot make that unreadable.
    ///
    /// # Errors
    /// Fails if `bytes` is not one JSON value in UTF-8, or is nested more deeply than a stored object may be.
    pub fn from_slice(bytes: &[u8]) -> serde_json::Result<Self> {
        let text = str::from_utf8(bytes).map_err(serde::de::Error::custom)?;
        objects::size::check_embeddable(text)?;
        Ok(Self(text.into()))
    }

    /// Returns the text.
    pub fn get(&self) -> &str {
        &self.0
    }

    /// Returns the text without copying it.
    pub fn to_bytes(&self) -> bytes::Bytes {
        bytes::Bytes::from_owner(Arc::<[u8]>::from(self.0.clone()))
    }
}

#[cfg(test)]
impl From<&Value> for JsonText {
    fn from(value: &Value) -> Self {
        Self(value.to_string().into())
    }
}

impl Serialize for JsonText {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.as_bytes())
    }
}

impl<'de> Deserialize<'de> for JsonText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Value::deserialize(deserializer)?.to_string().into()))
    }
}

/// Serializes `document` as JSON, and copies each [`JsonText`] into it. The document must have no other byte strings.
///
/// # Errors
/// Fails if `document` cannot be represented as JSON.
pub fn to_vec(document: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let mut serializer = serde_json::Serializer::with_formatter(Vec::new(), VerbatimBytes);
    document.serialize(&mut serializer)?;
    Ok(serializer.into_inner())
}

/// Writes a byte string as it is, instead of as an array of numbers.
struct VerbatimBytes;

impl serde_json::ser::Formatter for VerbatimBytes {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, bytes: &[u8]) -> io::Result<()> {
        writer.write_all(bytes)
    }
}

#[cfg(test)]
mod tests {
    use objects::size::MAX_STORED_DEPTH;

    use super::*;
    use crate::store::checkpoint::{CachedObject, KubeletCheckpoint};

    fn nested(levels: usize) -> String {
        "[".repeat(levels) + &"]".repeat(levels)
    }

    #[test]
    fn accepted_text_is_embedded_in_a_checkpoint_and_read_back_unchanged() {
        for text in [
            r#"{"b":[0.1,18446744073709551615,null,true],"a":"é\n\u0000"}"#,
            r#"{"$serde_json::private::RawValue":"word"}"#,
            &nested(MAX_STORED_DEPTH),
        ] {
            let object = CachedObject {
                resource: "pods".into(),
                namespace: "default".into(),
                name: "p".into(),
                uid: "u".into(),
                revision: 1,
                json: JsonText::from_slice(text.as_bytes()).expect(text),
                node_fit: None,
                proof: String::new(),
            };
            let written = to_vec(&KubeletCheckpoint { objects: vec![object], ..Default::default() }).expect(text);
            assert!(String::from_utf8_lossy(&written).contains(&format!(r#""json":{text}"#)), "{text}");

            let read: KubeletCheckpoint = serde_json::from_slice(&written).expect(text);
            assert_eq!(read.objects[0].json.get(), text);
        }
    }

    #[test]
    fn text_that_would_make_a_checkpoint_unreadable_is_rejected() {
        for text in ["", "{", r#"{},"uid":"x""#, "1e999", r#""\ud800""#, &nested(MAX_STORED_DEPTH + 1)] {
            assert!(JsonText::from_slice(text.as_bytes()).is_err(), "{text}");
        }
        assert!(JsonText::from_slice(b"\"\xff\"").is_err());
    }
}
