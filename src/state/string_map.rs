//! A compact string map in one allocation, used for the labels and fields of a record header.
//!
//! ```text
//! length of key, key, length of value, value,  length of key, …      in the order of the keys
//! ```
//!
//! A standard library map takes half a kilobyte before its first entry, which is more than many objects. Here a lookup
//! scans the entries, of which there are typically about twenty.

use std::fmt;

use prost::DecodeError;
use prost::bytes::{Buf, BufMut};
use prost::encoding::{
    DecodeContext, WireType, decode_varint, encode_key, encode_varint, encoded_len_varint, key_len, message,
};

/// A string-to-string map stored in one contiguous buffer, sorted by key. Lookups take linear time.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct StringMap(
    Vec<u8>,
    /// Byte offset of the last entry. It makes in-order inserts constant time, so that decoding takes linear time.
    usize,
);

impl StringMap {
    /// Creates an empty string map.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the value of `key`, if the map has it.
    pub fn get(&self, key: &str) -> Option<&str> {
        let (_, value) = self.byte_entries().find(|(known, _)| *known == key.as_bytes())?;
        std::str::from_utf8(value).ok()
    }

    /// Returns whether the map has an entry for `key`.
    pub fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Returns whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of entries. Takes linear time.
    pub fn len(&self) -> usize {
        self.byte_entries().count()
    }

    /// Iterates over the map's entries in key order.
    pub fn iter(&self) -> StringMapIter<'_> {
        StringMapIter(&self.0)
    }

    /// Returns whether both maps have the same keys, and the same values for all keys but the `ignored` ones.
    pub fn eq_ignoring(&self, other: &Self, ignored: &[&str]) -> bool {
        let is_ignored = |key: &[u8]| ignored.iter().any(|ignored| ignored.as_bytes() == key);
        let mut others = other.byte_entries();
        let is_prefix = self.byte_entries().all(|(key, value)| {
            others
                .next()
                .is_some_and(|(other_key, other_value)| key == other_key && (value == other_value || is_ignored(key)))
        });
        is_prefix && others.next().is_none()
    }

    /// Iterates over the entries as bytes. This skips the UTF-8 check, which would be most of the cost of a lookup.
    fn byte_entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = self.iter();
        std::iter::from_fn(move || rest.next_bytes())
    }

    /// Inserts an entry, replacing any existing value of the key.
    pub fn insert(&mut self, key: impl AsRef<str>, value: impl AsRef<str>) {
        let key = key.as_ref();
        let value = value.as_ref();
        let is_last = StringMapIter(&self.0[self.1..]).next().is_some_and(|(last, _)| last < key);
        let mut before = if is_last { self.0.len() } else { 0 };
        let mut replaced = 0;
        let mut rest = StringMapIter(&self.0[before..]);
        while let Some((known, _)) = rest.next() {
            let end = self.0.len() - rest.0.len();
            if known < key {
                before = end;
            } else {
                replaced = if known == key { end - before } else { 0 };
                break;
            }
        }
        let mut entry = Vec::with_capacity(2 * 10 + key.len() + value.len());
        for text in [key, value] {
            encode_varint(text.len() as u64, &mut entry);
            entry.extend_from_slice(text.as_bytes());
        }
        self.1 = if before + replaced == self.0.len() { before } else { self.1 + entry.len() - replaced };
        self.0.splice(before..before + replaced, entry);
    }

    pub(crate) fn shrink(&mut self) {
        self.0.shrink_to_fit();
    }

    /// Encodes the map as a protobuf `map<string, string>` field with the given tag.
    pub(crate) fn encode(&self, tag: u32, out: &mut impl BufMut) {
        for (key, value) in self.byte_entries() {
            encode_key(tag, WireType::LengthDelimited, out);
            encode_varint(entry_len(key, value) as u64, out);
            for (tag, text) in [(1, key), (2, value)] {
                if !text.is_empty() {
                    encode_key(tag, WireType::LengthDelimited, out);
                    encode_varint(text.len() as u64, out);
                    out.put_slice(text);
                }
            }
        }
    }

    pub(crate) fn encoded_len(&self, tag: u32) -> usize {
        let entry = |(key, value)| {
            let length = entry_len(key, value);
            key_len(tag) + encoded_len_varint(length as u64) + length
        };
        self.byte_entries().map(entry).sum()
    }

    /// Decodes one entry of a protobuf `map<string, string>` field and inserts it.
    pub(crate) fn merge(
        &mut self,
        wire_type: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        let mut entry = ProtoMapEntry::default();
        message::merge(wire_type, &mut entry, from, context)?;
        self.insert(entry.key, entry.value);
        Ok(())
    }
}

/// The protobuf encoding of one `map<string, string>` entry.
#[derive(Clone, PartialEq, prost::Message)]
struct ProtoMapEntry {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

fn entry_len(key: &[u8], value: &[u8]) -> usize {
    let field = |text: &[u8]| match text.len() {
        0 => 0,
        length => 1 + encoded_len_varint(length as u64) + length,
    };
    field(key) + field(value)
}

/// An iterator over the entries of a [`StringMap`], in key order.
#[derive(Clone)]
pub struct StringMapIter<'a>(&'a [u8]);

impl<'a> StringMapIter<'a> {
    fn next_bytes(&mut self) -> Option<(&'a [u8], &'a [u8])> {
        Some((self.length_prefixed()?, self.length_prefixed()?))
    }

    fn length_prefixed(&mut self) -> Option<&'a [u8]> {
        let length = match self.0 {
            // Nearly every length fits in one byte.
            [length @ 0..=0x7f, rest @ ..] => {
                self.0 = rest;
                usize::from(*length)
            }
            // `decode_varint` would allocate an error at the end of every scan.
            [] => return None,
            _ => usize::try_from(decode_varint(&mut self.0).ok()?).ok()?,
        };
        let (text, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(text)
    }
}

impl<'a> Iterator for StringMapIter<'a> {
    type Item = (&'a str, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let (key, value) = self.next_bytes()?;
        Some((std::str::from_utf8(key).ok()?, std::str::from_utf8(value).ok()?))
    }
}

impl<'a> IntoIterator for &'a StringMap {
    type Item = (&'a str, &'a str);
    type IntoIter = StringMapIter<'a>;

    fn into_iter(self) -> StringMapIter<'a> {
        self.iter()
    }
}

impl<K: AsRef<str>, V: AsRef<str>> FromIterator<(K, V)> for StringMap {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut pairs = Self::default();
        for (key, value) in entries {
            pairs.insert(key, value);
        }
        pairs
    }
}

impl fmt::Debug for StringMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use prost::Message;

    use super::*;
    use crate::RecordHeader;

    /// A message whose labels are encoded by prost's own map support, to compare the hand-written encoding with.
    #[derive(Clone, PartialEq, prost::Message)]
    struct ProstLabelsMessage {
        #[prost(btree_map = "string, string", tag = "2")]
        labels: BTreeMap<String, String>,
    }

    /// Scanning from the front for each insert would take hours.
    #[test]
    fn entries_in_order_are_appended_in_constant_time() {
        let pairs: StringMap = (0..500_000).map(|number| (format!("{number:06}"), "")).collect();
        assert_eq!(pairs.len(), 500_000);
    }

    proptest! {
        #[test]
        fn behaves_and_encodes_like_a_btree_map(entries in proptest::collection::vec(("[a-d]{0,2}", ".{0,5}"), 0..12), asked in "[a-d]{0,2}") {
            let map: BTreeMap<String, String> = entries.iter().cloned().collect();
            let pairs: StringMap = entries.iter().map(|(key, value)| (key, value)).collect();
            prop_assert!(pairs.iter().eq(map.iter().map(|(key, value)| (key.as_str(), value.as_str()))));
            prop_assert_eq!(pairs.get(&asked), map.get(&asked).map(String::as_str));
            prop_assert_eq!(pairs.len(), map.len());
            prop_assert_eq!(pairs == map.iter().collect::<StringMap>(), true);

            let reference = ProstLabelsMessage { labels: map }.encode_to_vec();
            let header = RecordHeader { labels: pairs, ..RecordHeader::default() };
            prop_assert_eq!(&header.encode_to_vec(), &reference);
            prop_assert_eq!(header.encoded_len(), reference.len());
            prop_assert_eq!(RecordHeader::decode(reference.as_slice()).expect("decodes"), header);
        }
    }
}
