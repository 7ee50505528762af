//! Replaces one version of an object by another and updates all indexes, the state hash and the byte counts. A change
//! is undone by the same call with the versions swapped.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use prost::Message;

use crate::key::{BorrowedObjectKey, SharedKey};
use crate::{ChangeEvent, Key, PutObjectOp, Record, RecordHeader, State, WatchTopic, hash, visits};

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
        let old_bytes = old.map_or(0, size);
        let new_bytes = new.map_or(0, size);
        self.bytes = self.bytes - old_bytes + new_bytes;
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
            self.update_quota_accounting(key, old, new);
        }
        update_unique_index(&mut self.allocations, key, allocations(old), allocations(new));
        self.update_index(key, old, new);
    }

    fn add_to_hashes(&mut self, key: &Key, difference: u128) {
        self.hash = self.hash.wrapping_add(difference);
        let resource = WatchTopic::resource(&key.group, &key.resource);
        match self.resource_hashes.get_mut(&resource) {
            Some(sum) if sum.wrapping_add(difference) == 0 => drop(self.resource_hashes.remove(&resource)),
            Some(sum) => *sum = sum.wrapping_add(difference),
            None if difference == 0 => {}
            None => drop(self.resource_hashes.insert(resource, difference)),
        }
    }

    /// Updates only the secondary index entries that differ. Most changes affect only status and touch no entry.
    fn update_index(&mut self, key: &SharedKey, old: Option<&RecordHeader>, new: Option<&RecordHeader>) {
        if let (Some(old), Some(new)) = (old, new)
            && has_same_index_keys(key, old, new)
        {
            return;
        }
        let of = |header: Option<&RecordHeader>| header.map_or_else(Vec::new, |header| index_keys(key, header));
        let mut old = of(old);
        let mut new = of(new);
        old.sort_unstable();
        new.sort_unstable();
        for entry in old.iter().filter(|entry| new.binary_search(entry).is_err()) {
            self.index.remove(&(*entry, key.clone()));
        }
        for entry in new.iter().filter(|entry| old.binary_search(entry).is_err()) {
            self.index.insert((*entry, key.clone()));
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
        let Key { group, resource, namespace, .. } = key;
        let in_namespace = (!namespace.is_empty()).then(|| WatchTopic::namespace(group, resource, namespace));
        for topic in in_namespace.into_iter().chain([WatchTopic::resource(group, resource)]) {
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
        self.history_bytes += history_size(event);
        self.events.insert(event.revision, event.clone());
    }

    /// Removes the oldest change from the history.
    pub(crate) fn remove_from_history(&mut self, event: &ChangeEvent) {
        for topic in event.topics() {
            self.topics.remove(&(topic, event.revision));
        }
        if event.new.is_none() {
            self.deletions.remove(&(SharedKey::new(event.key.clone()), event.revision));
        }
        self.history_bytes -= history_size(event);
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
    OVERHEAD_BYTES + event.old.as_deref().map_or(0, size)
}

/// A hashed secondary index key: an object's UID, an owner, its node, a label, the label that its selector requires, a
/// PersistentVolumeClaim that it names, or its being a load balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SecondaryIndexKey(u64);

impl SecondaryIndexKey {
    /// Returns the index key of the object with this UID.
    pub fn uid(uid: &str) -> Self {
        Self(hash::index_key(b'u', &[uid]))
    }

    /// Returns the index key of the objects owned by this UID.
    pub fn owner(uid: &str) -> Self {
        Self(hash::index_key(b'w', &[uid]))
    }

    /// Returns the index key of the objects bound to this node.
    pub fn node(node: &str) -> Self {
        Self(hash::index_key(b'o', &[node]))
    }

    /// Returns the index key of a resource's objects in a namespace that have this label.
    pub fn label(group: &str, resource: &str, namespace: &str, label: (&str, &str)) -> Self {
        Self(hash::index_key(b'l', &[group, resource, namespace, label.0, label.1]))
    }

    /// Returns the index key of the objects whose selector requires the label `pair` (`name=value`), or no label if it
    /// is `""`.
    pub fn selector(group: &str, resource: &str, namespace: &str, pair: &str) -> Self {
        Self(hash::index_key(b's', &[group, resource, namespace, pair]))
    }

    /// Returns the index key of the pods that name this PersistentVolumeClaim.
    pub fn volume_claim(namespace: &str, name: &str) -> Self {
        Self(hash::index_key(b'v', &[namespace, name]))
    }

    /// Returns the index key of the pods that name more than [`MAX_INDEXED_CLAIMS`] claims.
    pub fn too_many_claims(namespace: &str) -> Self {
        Self(hash::index_key(b'm', &[namespace]))
    }

    /// Returns the index key of the Services of type LoadBalancer.
    pub fn load_balancer() -> Self {
        Self(hash::index_key(b'b', &[LOAD_BALANCER]))
    }
}

/// Header field of objects that select others by label: one `name=value` label that the selector requires, or `""`.
const SELECTOR: &str = "selector";
/// Header field of Services: their type.
const SERVICE_TYPE: &str = "spec.type";
const LOAD_BALANCER: &str = "LoadBalancer";
/// Header field of pods: the names of their PersistentVolumeClaims, separated by commas.
const VOLUME_CLAIMS: &str = "volume-claims";
/// Maximum number of index entries for the claims of one pod, which can name any number of them.
pub(crate) const MAX_INDEXED_CLAIMS: usize = 256;

/// All secondary index entries in one ordered set. A separate set per index key would cost a tree node for only a few
/// objects.
pub(crate) type SecondaryIndex = OrdSet<(SecondaryIndexKey, SharedKey)>;

/// Iterates over the object keys under an index key, in key order. Hashes can collide, so the caller must check each
/// object.
pub(crate) fn keys(index: &SecondaryIndex, entry: SecondaryIndexKey) -> impl Iterator<Item = &Key> {
    keys_from(index, entry, SharedKey::first())
}

/// Like [`keys`], but starts at the first object key that is not less than `start`.
pub(crate) fn keys_from(
    index: &SecondaryIndex,
    entry: SecondaryIndexKey,
    start: SharedKey,
) -> impl Iterator<Item = &Key> {
    let from = index.range((entry, start)..).inspect(|_| visits::increment());
    from.take_while(move |(found, _)| *found == entry).map(|(_, key)| &**key)
}

/// Returns all secondary index keys of one object.
fn index_keys(key: &Key, header: &RecordHeader) -> Vec<SecondaryIndexKey> {
    let mut all = Vec::with_capacity(8);
    if !header.uid.is_empty() {
        all.push(SecondaryIndexKey::uid(&header.uid));
    }
    all.extend(header.owners.iter().map(|owner| SecondaryIndexKey::owner(&owner.uid)));
    if !header.node.is_empty() {
        all.push(SecondaryIndexKey::node(&header.node));
    }
    let group = &key.group;
    let resource = &key.resource;
    let namespace = &key.namespace;
    all.extend(header.labels.iter().map(|label| SecondaryIndexKey::label(group, resource, namespace, label)));
    all.extend(header.fields.get(SELECTOR).map(|pair| SecondaryIndexKey::selector(group, resource, namespace, pair)));
    if volume_claims(header).count() > MAX_INDEXED_CLAIMS {
        all.push(SecondaryIndexKey::too_many_claims(namespace));
    } else {
        all.extend(volume_claims(header).map(|name| SecondaryIndexKey::volume_claim(namespace, name)));
    }
    if is_load_balancer(key, header) {
        all.push(SecondaryIndexKey::load_balancer());
    }
    all
}

/// Returns whether the object is a Service of type LoadBalancer.
pub(crate) fn is_load_balancer(key: &Key, header: &RecordHeader) -> bool {
    key.group.is_empty() && key.resource == "services" && header.fields.get(SERVICE_TYPE) == Some(LOAD_BALANCER)
}

/// Iterates over the names of a pod's PersistentVolumeClaims.
pub(crate) fn volume_claims(header: &RecordHeader) -> impl Iterator<Item = &str> {
    header.fields.get(VOLUME_CLAIMS).unwrap_or("").split_terminator(',')
}

/// Returns whether two versions of an object have the same index keys, without computing the hashes.
fn has_same_index_keys(key: &Key, old: &RecordHeader, new: &RecordHeader) -> bool {
    old.uid == new.uid
        && old.node == new.node
        && old.labels == new.labels
        && is_load_balancer(key, old) == is_load_balancer(key, new)
        && old.fields.get(SELECTOR) == new.fields.get(SELECTOR)
        && old.fields.get(VOLUME_CLAIMS) == new.fields.get(VOLUME_CLAIMS)
        && old.owners.iter().map(|owner| &owner.uid).eq(new.owners.iter().map(|owner| &owner.uid))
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
