//! JSON that is kept as text and embedded in a larger document without being parsed.
//!
//! This replaces `serde_json::value::RawValue`, whose Cargo feature gives one map key a special meaning for every
//! parser in the program.

use std::io;
use std::sync::Arc;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// The text of one well-formed JSON value. Clones share the text. Serialize it with [`to_vec`] only.
#[derive(Debug, Clone)]
pub struct JsonText(Arc<str>);

impl JsonText {
    /// Checks the syntax of `bytes`, without recursion.
    ///
    /// # Errors
    /// Fails if `bytes` is not one JSON value in UTF-8.
    pub fn from_slice(bytes: &[u8]) -> serde_json::Result<Self> {
        let text = str::from_utf8(bytes).map_err(serde::de::Error::custom)?;
        serde_json::from_str::<IgnoredAny>(text)?;
        Ok(Self(text.into()))
    }

    /// Returns the text.
    pub fn get(&self) -> &str {
        &self.0
    }
}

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
        Ok(Self::from(&Value::deserialize(deserializer)?))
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
