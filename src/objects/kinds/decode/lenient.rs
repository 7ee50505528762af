//! A JSON deserializer with the leniency of Go's decoder, which clients rely on. Null decodes as the zero value, so
//! that `data: {empty.conf: }` is an empty file, and base64 may contain line breaks.
//!
//! Null struct fields need no handling here, because the `k8s-openapi` structs already treat them as absent.

use jiff::Timestamp;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Value};

const LINE_BREAKS: [char; 2] = ['\r', '\n'];
/// Earliest accepted timestamp, the start of year 0. RFC 3339 has no earlier time, and a Go client cannot decode a list
/// that holds one.
const MIN_TIME: Timestamp = Timestamp::constant(-62_167_219_200, 0);

/// Deserializes a JSON value and everything in it with the leniency of Go's decoder.
#[derive(Clone, Copy)]
pub(crate) struct LenientDeserializer<'a>(pub &'a Value);

impl<'de> IntoDeserializer<'de, Error> for LenientDeserializer<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for LenientDeserializer<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(list) => visitor.visit_seq(SeqDeserializer::new(list.iter().map(LenientDeserializer))),
            Value::Object(map) => visitor.visit_map(MapDeserializer::new(
                map.iter().map(|(key, value)| (key.as_str(), LenientDeserializer(value))),
            )),
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    /// Strips line breaks from strings that the struct parses further, such as base64 bytes and timestamps.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::String(text) if text.contains(LINE_BREAKS) => visitor.visit_string(text.replace(LINE_BREAKS, "")),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        if name == "Quantity" && self.0.is_null() {
            return visitor.visit_newtype_struct(0_i64.into_deserializer());
        }
        let time = self.0.as_str().filter(|_| matches!(name, "Time" | "MicroTime"));
        // The struct reports a malformed time. It reads the text without line breaks.
        if time.is_some_and(|text| text.replace(LINE_BREAKS, "").parse().is_ok_and(|time: Timestamp| time < MIN_TIME)) {
            return Err(Error::custom("a time must not be before the year 0"));
        }
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct seq tuple tuple_struct
        map struct enum identifier ignored_any
    }
}
