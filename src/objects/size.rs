//! Size and depth measurements of a JSON value, used to enforce limits on client input.
//!
//! The functions recurse. That is safe because decoders and patches keep a value within `MAX_DEPTH` levels.

use std::cell::Cell;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde_json::Value;

/// Maximum nesting depth of a JSON value, which is also the limit of the JSON decoders.
pub const MAX_DEPTH: usize = 128;
/// Maximum nesting depth of a stored object. The remaining levels are for what encloses it: a list, a Table in a watch
/// event, a review for a webhook, or a kubelet's checkpoint.
pub const MAX_STORED_DEPTH: usize = 120;

/// The estimated size of a value without its text, in bytes.
const BYTES_PER_VALUE: usize = 8;

/// Estimates the size of a JSON value in bytes. Stops soon after `limit` is exceeded, so the cost is at most
/// proportional to `limit`.
pub fn estimate(value: &Value, limit: usize) -> usize {
    fn add(value: &Value, limit: usize, bytes: &mut usize) -> bool {
        *bytes += BYTES_PER_VALUE + value.as_str().map_or(0, str::len);
        *bytes <= limit
            && match value {
                Value::Array(items) => items.iter().all(|item| add(item, limit, bytes)),
                Value::Object(members) => members.iter().all(|(name, member)| {
                    *bytes += name.len();
                    add(member, limit, bytes)
                }),
                _ => true,
            }
    }
    let mut bytes = 0;
    add(value, limit, &mut bytes);
    bytes
}

/// Returns the nesting depth of lists and maps in a JSON value; 0 for a scalar.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(members) => 1 + members.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Counts the list items that are objects, at all levels.
pub fn count_list_objects(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(|item| usize::from(item.is_object()) + count_list_objects(item)).sum(),
        Value::Object(members) => members.values().map(count_list_objects).sum(),
        _ => 0,
    }
}

/// Checks that JSON text can be parsed as a [`Value`], also inside a larger document, without building the value.
///
/// # Errors
/// Fails if the text is malformed, has a number out of range or an unpaired surrogate, or exceeds [`MAX_STORED_DEPTH`].
pub fn check_embeddable(json: &str) -> serde_json::Result<()> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    Budget { levels: MAX_STORED_DEPTH, bytes: &Cell::new(usize::MAX) }.deserialize(&mut deserializer)?;
    deserializer.end()
}

/// Decodes a document without keeping it, and fails as soon as it is too deep or too large.
#[derive(Clone, Copy)]
pub(crate) struct Budget<'a> {
    /// The remaining levels of lists and maps.
    pub levels: usize,
    /// The remaining estimated size. Only YAML aliases make a document much larger than its text.
    pub bytes: &'a Cell<usize>,
}

impl Budget<'_> {
    fn spend<E: Error>(self, bytes: usize) -> Result<(), E> {
        let remaining = self.bytes.get().checked_sub(bytes);
        self.bytes.set(remaining.ok_or_else(|| E::custom("it is too large when its aliases are expanded"))?);
        Ok(())
    }

    fn descend<E: Error>(self) -> Result<Self, E> {
        let levels = self.levels.checked_sub(1).ok_or_else(|| E::custom("it is nested too deeply"))?;
        Ok(Self { levels, ..self })
    }
}

impl<'de> DeserializeSeed<'de> for Budget<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        self.spend(BYTES_PER_VALUE)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Budget<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i128<E>(self, _: i128) -> Result<(), E> {
        Ok(())
    }

    fn visit_u128<E>(self, _: u128) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.spend(text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let inner = self.descend()?;
        while items.next_element_seed(inner)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let inner = self.descend()?;
        while members.next_entry_seed(inner, inner)?.is_some() {}
        Ok(())
    }

    /// Visits a YAML node that has a tag.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        let ((), node) = tagged.variant_seed(self)?;
        node.newtype_variant_seed(self)
    }
}
