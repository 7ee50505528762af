//! Change events and watch topics. An event refers to two stored versions of a key, so nothing is written twice.

use std::sync::Arc;

use crate::{Key, Record, Resource, Revision, hash};

/// One change to a stored object, as watchers see it. At least one of `old` and `new` is set.
#[derive(Clone, Debug, PartialEq)]
pub struct ChangeEvent {
    /// Revision at which the change happened, including for a deletion.
    pub revision: Revision,
    /// Key of the changed object.
    pub key: Key,
    /// Version of the object before the change; `None` for a creation.
    pub old: Option<Arc<Record>>,
    /// Version of the object after the change; `None` for a deletion.
    pub new: Option<Arc<Record>>,
}

/// Whether a change event created, updated or deleted its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The object did not exist before the change.
    Created,
    /// The object was replaced by a new version.
    Updated,
    /// The object was removed from the store.
    Deleted,
}

impl ChangeEvent {
    /// Returns whether this event is a creation, an update or a deletion.
    pub fn kind(&self) -> ChangeKind {
        match (&self.old, &self.new) {
            (None, _) => ChangeKind::Created,
            (Some(_), Some(_)) => ChangeKind::Updated,
            (Some(_), None) => ChangeKind::Deleted,
        }
    }

    /// Iterates over the watch topics that this event belongs to: its resource, namespace, name and nodes.
    pub fn topics(&self) -> impl Iterator<Item = WatchTopic> + use<> {
        let resource = Resource::of(&self.key);
        let node = |record: &Option<Arc<Record>>| {
            let node = record.as_ref().map_or("", |record| record.header.node.as_str());
            (!node.is_empty()).then(|| WatchTopic::node(resource, node))
        };
        let old = node(&self.old);
        let new = node(&self.new);
        [
            Some(WatchTopic::resource(resource)),
            (!self.key.namespace.is_empty()).then(|| WatchTopic::namespace(resource, &self.key.namespace)),
            Some(WatchTopic::name(resource, &self.key.name)),
            old,
            new.filter(|new| old != Some(*new)),
        ]
        .into_iter()
        .flatten()
    }
}

/// A group of objects by which history is indexed and watchers are woken: a whole resource, or its objects with one
/// namespace, name or node.
///
/// A topic is a hash, to avoid allocation. Hashes can collide, so readers must still check each event against their
/// filter. It is never stored or sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchTopic(u64);

impl WatchTopic {
    /// Returns the watch topic of all objects of a resource.
    pub fn resource(resource: Resource<'_>) -> Self {
        Self::from_parts(b'r', resource, "")
    }

    /// Returns the watch topic of a resource's objects in one namespace.
    pub fn namespace(resource: Resource<'_>, namespace: &str) -> Self {
        Self::from_parts(b's', resource, namespace)
    }

    /// Returns the watch topic of a resource's objects with this name, in any namespace.
    pub fn name(resource: Resource<'_>, name: &str) -> Self {
        Self::from_parts(b'n', resource, name)
    }

    /// Returns the watch topic of a resource's objects that are bound to this node before or after a change.
    pub fn node(resource: Resource<'_>, node: &str) -> Self {
        Self::from_parts(b'o', resource, node)
    }

    fn from_parts(kind: u8, resource: Resource<'_>, rest: &str) -> Self {
        Self(hash::index_key(kind, &[resource.group, resource.name, rest]))
    }
}
