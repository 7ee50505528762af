//! Reuses the encodings of values that recur in consecutive objects of a list.
//!
//! The pods of one workload are neighbours in a list, and agree in most of their spec and `managedFields`. Comparing
//! such a value is many times faster than reading it.
//!
//! **Invariant:** only JSON objects and arrays are kept. None is a prefix of another, so a text that starts with one
//! starts with exactly that value.

use std::ops::RangeInclusive;

use objects::schema::ProtobufFieldDescriptor;

const MAX_ENTRIES: usize = 32;
/// The sizes of the values that are kept, in bytes of JSON.
const VALUE_BYTES: RangeInclusive<usize> = 48..=16 << 10;

/// The recent values of fields, with their encodings. The default memo keeps nothing, which suits a single object.
#[derive(Default)]
pub struct Memo {
    entries: Vec<Entry>,
    max_entries: usize,
}

struct Entry {
    field: &'static ProtobufFieldDescriptor,
    json: String,
    encoded: Vec<u8>,
    /// Whether the current object has this value. A field can occur in it several times.
    is_current: bool,
}

impl Memo {
    /// Creates a memo for the items of a list.
    pub fn for_list() -> Self {
        Self { entries: Vec::with_capacity(MAX_ENTRIES), max_entries: MAX_ENTRIES }
    }

    /// Begins the next object, whose values may replace those of earlier ones.
    pub(super) fn next_object(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.is_current = false);
    }

    /// Returns the length and the encoding of the value at the start of `json`, if `field` has had it before.
    pub(super) fn find(&mut self, field: &ProtobufFieldDescriptor, json: &str) -> Option<(usize, &[u8])> {
        let entry = self.entries_of(field).find(|entry| json.starts_with(&entry.json))?;
        entry.is_current = true;
        Some((entry.json.len(), &entry.encoded))
    }

    /// Keeps the encoding of `json`, which is an object or an array, if there is room.
    pub(super) fn insert(&mut self, field: &'static ProtobufFieldDescriptor, json: &str, encoded: &[u8]) {
        if !VALUE_BYTES.contains(&json.len()) {
            return;
        }
        if let Some(entry) = self.entries_of(field).find(|entry| !entry.is_current) {
            json.clone_into(&mut entry.json);
            encoded.clone_into(&mut entry.encoded);
            entry.is_current = true;
        } else if self.entries.len() < self.max_entries {
            self.entries.push(Entry { field, json: json.to_owned(), encoded: encoded.to_owned(), is_current: true });
        }
    }

    fn entries_of(&mut self, field: &ProtobufFieldDescriptor) -> impl Iterator<Item = &mut Entry> {
        self.entries.iter_mut().filter(move |entry| std::ptr::eq(entry.field, field))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::super::{encode, encode_with};
    use super::*;

    proptest! {
        #[test]
        fn a_memo_does_not_change_the_encodings(pods in prop::collection::vec(["x{40,42}"; 3], 1..20)) {
            let mut memo = Memo::for_list();
            for texts in pods {
                // Different fields have equal values, and one field has several.
                let container = |text| json!({"args": [text, "--flag"], "command": [texts[0], "--flag"]});
                let containers = texts.each_ref().map(container);
                let managers = texts.each_ref().map(|text| json!({"fieldsV1": {"f:spec": {text: {}}}}));
                let pod = json!({
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "metadata": {"labels": {"a": texts[0]}, "annotations": {"a": texts[1]}, "managedFields": managers},
                    "spec": {"containers": containers, "initContainers": containers},
                });
                let json = pod.to_string().into_bytes();
                prop_assert_eq!(encode_with(&json, &mut memo)?, encode(&json)?);
            }
            prop_assert!(!memo.entries.is_empty());
        }
    }
}
