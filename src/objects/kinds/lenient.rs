//! JSON as Go's decoder reads it, on which clients rely: null is the zero value of whatever is asked for, so that
//! `data: {empty.conf: }` is an empty file, and base64 may be broken into lines.
//!
//! Not here: a null member of a struct, which is an absent one already for the structs of `k8s-openapi`.

use jiff::Timestamp;
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_json::{Error, Value};

const BREAKS: [char; 2] = ['\r', '\n'];
/// The start of the year 0. RFC 3339 has no earlier time, and a Go client cannot decode a list that holds one.
const TIME_MIN: Timestamp = Timestamp::constant(-62_167_219_200, 0);

/// A value, and all that is in it.
#[derive(Clone, Copy)]
pub(super) struct Lenient<'a>(pub &'a Value);

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(list) => visitor.visit_seq(SeqDeserializer::new(list.iter().map(Lenient))),
            Value::Object(map) => {
                visitor.visit_map(MapDeserializer::new(map.iter().map(|(key, value)| (key.as_str(), Lenient(value)))))
            }
            scalar => scalar.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_str("") } else { self.deserialize_any(visitor) }
    }

    /// Of a string that the struct does not keep as one: bytes, or a time.
    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::String(text) if text.contains(BREAKS) => visitor.visit_string(text.replace(BREAKS, "")),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        if name == "Quantity" && self.0.is_null() {
            return visitor.visit_newtype_struct(0_i64.into_deserializer());
        }
        let time = self.0.as_str().filter(|_| matches!(name, "Time" | "MicroTime"));
        // The struct reports a malformed time. It reads the text without line breaks.
        if time.is_some_and(|text| text.replace(BREAKS, "").parse().is_ok_and(|time: Timestamp| time < TIME_MIN)) {
            return Err(Error::custom("a time must not be before the year 0"));
        }
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct seq tuple tuple_struct
        map struct enum identifier ignored_any
    }
}
