//! Decodes JSON objects by the rules of Go's `encoding/json`, on which the authors of files for Kubernetes rely.
//!
//! Field names match in any letter case, `null` is an empty object, and a key may be repeated.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};

/// A struct that is filled one field at a time.
pub trait GoStruct: Default {
    /// Reads or skips the next value of `map`, whose key is `name` in upper case.
    ///
    /// # Errors
    /// Fails if the value does not fit the field.
    fn read_field<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error>;
}

/// Implements `Deserialize` for a [`GoStruct`].
#[derive(Default)]
pub struct GoJson<T>(pub T);

impl<'de, T: GoStruct> Deserialize<'de> for GoJson<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de, T: GoStruct> Visitor<'de> for GoJson<T> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object or null")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            self.0.read_field(&name.to_uppercase(), &mut map)?;
        }
        Ok(self)
    }
}
