//! Replaces one version of an object by another and updates all indexes, the state hash and the byte counts. A change
//! is undone by the same call with the versions swapped.

use std::sync::Arc;

use imbl::OrdMap;
use prost::Message;

use crate::key::{BorrowedObjectKey, SharedKey};
use crate::{ChangeEvent, Key, PutObjectOp, Record, RecordHeader, Resource, State, WatchTopic, hash, index};

/// Bytes charged per object or event in addition to its content, for keys, pointers and index entries.
const OVERHEAD_BYTES: u64 = 256;

impl State {
    /// Sets the current version of `key`, or removes the object if `new` is `None`. Returns the previous version.
    pub(crate) fn replace(&mut self, key: &SharedKey, new: Option<Arc<Record>>) -> Option<Arc<Record>> {
        let old = match &new {
            Some(record) => self.objects.insert(key.clone(), record.clone()),
            None => self.objects.remove(&BorrowedObjectKey::new(key)),
        };
        self.reindex(key, old.as_deref(), new.as_deref());
        old
    }

    fn reindex(&mut self, key: &SharedKey, old: Option<&Record>, new: Option<&Record>) {
        self.bytes = self.bytes - old.map_or(0, size) + new.map_or(0, size);
        let old_bytes = old.map_or(0, |old| old.memory_bytes(key));
        let new_bytes = new.map_or(0, |new| new.memory_bytes(key));
        self.memory_bytes = self.memory_bytes - old_bytes + new_bytes;
        if !key.namespace.is_empty() && old_bytes != new_bytes {
            self.resize_namespace(&key.namespace, old_bytes, new_bytes);
        }
        let hash_of = |record: Option<&Record>| record.map_or(0, |record| hash::record_hash(key, record));
        self.add_to_hashes(key, hash_of(new).wrapping_sub(hash_of(old)));
        let old = old.map(|record| &record.header);
        let new = new.map(|record| &record.header);
        if old.is_some() != new.is_some() {
            self.update_collection_sizes(key, new.is_some());
        }
        if !key.namespace.is_empty() {
            if old.is_some() != new.is_some() {
                self.update_object_count(&key.namespace, new.is_some());
            }
            self.quotas.update(key, old, new);
        }
        update_unique_index(&mut self.allocations, key, allocations(old), allocations(new));
        index::update(&mut self.index, key, old, new);
    }

    fn add_to_hashes(&mut self, key: &Key, difference: u128) {
        self.hash = self.hash.wrapping_add(difference);
        let resource = WatchTopic::resource(Resource::of(key));
        match self.resource_hashes.get_mut(&resource) {
            Some(sum) if sum.wrapping_add(difference) == 0 => drop(self.resource_hashes.remove(&resource)),
            Some(sum) => *sum = sum.wrapping_add(difference),
            None if difference == 0 => {}
            None => drop(self.resource_hashes.insert(resource, difference)),
        }
    }

    fn resize_namespace(&mut self, namespace: &str, old_bytes: u64, new_bytes: u64) {
        match self.namespace_bytes.get_mut(namespace) {
            Some(bytes) if *bytes + new_bytes == old_bytes => drop(self.namespace_bytes.remove(namespace)),
            Some(bytes) => *bytes = *bytes - old_bytes + new_bytes,
            None => drop(self.namespace_bytes.insert(namespace.into(), new_bytes)),
        }
    }

    fn update_object_count(&mut self, namespace: &str, one_more: bool) {
        let count = self.namespace_object_count(namespace);
        match (one_more, count) {
            (true, _) => drop(self.namespace_object_counts.insert(namespace.into(), count + 1)),
            (false, 0 | 1) => drop(self.namespace_object_counts.remove(namespace)),
            (false, _) => drop(self.namespace_object_counts.insert(namespace.into(), count - 1)),
        }
    }

    fn update_collection_sizes(&mut self, key: &Key, one_more: bool) {
        let Key { namespace, .. } = key;
        let in_namespace = (!namespace.is_empty()).then(|| WatchTopic::namespace(Resource::of(key), namespace));
        for topic in in_namespace.into_iter().chain([WatchTopic::resource(Resource::of(key))]) {
            match (one_more, self.collection_sizes.get_mut(&topic)) {
                (true, Some(size)) => *size += 1,
                (true, None) => drop(self.collection_sizes.insert(topic, 1)),
                (false, None | Some(1)) => drop(self.collection_sizes.remove(&topic)),
                (false, Some(size)) => *size -= 1,
            }
        }
    }

    /// Appends an applied change to the history.
    pub(crate) fn append_to_history(&mut self, event: &Arc<ChangeEvent>) {
        for topic in event.topics() {
            self.topics.insert((topic, event.revision));
        }
        if event.new.is_none() {
            self.deletions.insert((SharedKey::new(event.key.clone()), event.revision), event.clone());
        }
        let bytes = history_size(event);
        let collection = event.collection();
        match self.history_sizes.get_mut(&collection) {
            Some(size) => *size += bytes,
            None => drop(self.history_sizes.insert(collection, bytes)),
        }
        self.history_bytes += bytes;
        self.events.insert(event.revision, event.clone());
    }

    /// Removes the oldest change of its collection from the history.
    pub(crate) fn remove_from_history(&mut self, event: &ChangeEvent) {
        for topic in event.topics() {
            self.topics.remove(&(topic, event.revision));
        }
        if event.new.is_none() {
            self.deletions.remove(&(SharedKey::new(event.key.clone()), event.revision));
        }
        let bytes = history_size(event);
        let collection = event.collection();
        match self.history_sizes.get_mut(&collection) {
            Some(size) if *size > bytes => *size -= bytes,
            _ => drop(self.history_sizes.remove(&collection)),
        }
        self.history_bytes -= bytes;
        self.events.remove(&event.revision);
    }
}

/// Returns the number of bytes charged for one version of an object.
pub(crate) fn size(record: &Record) -> u64 {
    (record.body.len() + record.managed_fields.len() + record.header.encoded_len()) as u64 + OVERHEAD_BYTES
}

impl Record {
    /// Returns the number of bytes that this record contributes to [`State::bytes`].
    pub fn stored_bytes(&self) -> u64 {
        size(self)
    }
}

impl PutObjectOp {
    /// Returns the number of bytes that the written object will contribute to [`State::bytes`].
    pub fn stored_bytes(&self) -> u64 {
        (self.body.len() + self.managed_fields.len() + self.header.encoded_len()) as u64 + OVERHEAD_BYTES
    }
}

/// Returns the bytes that history holds for one event. `new` is not counted, because it is the current version or the
/// next event's `old`.
pub(crate) fn history_size(event: &ChangeEvent) -> u64 {
    /// The memory of an event with its key and index entries.
    const EVENT_BYTES: u64 = 512;
    /// The memory of an entry in the index of deletions.
    const DELETION_BYTES: u64 = 256;
    /// The memory of an old version beyond its stored size.
    const VERSION_BYTES: u64 = 256;

    let deletion = if event.new.is_none() { DELETION_BYTES } else { 0 };
    EVENT_BYTES + deletion + event.old.as_deref().map_or(0, |old| old.stored_bytes() + VERSION_BYTES)
}

fn allocations(header: Option<&RecordHeader>) -> impl Iterator<Item = &str> + Clone {
    header.into_iter().flat_map(|header| header.allocations.iter().map(String::as_str))
}

/// Updates a unique index, in which each entry maps to exactly one object.
fn update_unique_index<'a>(
    index: &mut OrdMap<Arc<str>, SharedKey>,
    key: &SharedKey,
    old: impl Iterator<Item = &'a str> + Clone,
    new: impl Iterator<Item = &'a str> + Clone,
) {
    if old.clone().eq(new.clone()) {
        return;
    }
    for entry in old {
        index.remove(entry);
    }
    for entry in new {
        index.insert(entry.into(), key.clone());
    }
}
