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

    /// Returns the watch topic of the event's collection: the objects of its resource in its namespace.
    pub(crate) fn collection(&self) -> WatchTopic {
        WatchTopic::collection(&self.key)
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
            Some(self.collection()),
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
/// filter. Its two highest bits are its kind, so that only topics of the same kind collide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchTopic(pub(crate) u64);

/// The kind of a watch topic. The numbers are stored, as part of the keys of eviction marks.
#[derive(Clone, Copy)]
enum TopicKind {
    Resource = 0,
    Namespace = 1,
    Name = 2,
    Node = 3,
}

/// The number of bits of a watch topic that follow its kind.
const HASH_BITS: u32 = 62;

impl WatchTopic {
    /// The topic whose eviction mark applies to every name and node.
    pub(crate) const ANY_NAME_OR_NODE: Self = Self(u64::MAX);

    /// Returns the watch topic of all objects of a resource.
    pub fn resource(resource: Resource<'_>) -> Self {
        Self::from_parts(TopicKind::Resource, resource, "")
    }

    /// Returns the watch topic of a resource's objects in one namespace, which is empty for cluster-scoped objects.
    pub fn namespace(resource: Resource<'_>, namespace: &str) -> Self {
        Self::from_parts(TopicKind::Namespace, resource, namespace)
    }

    /// Returns the watch topic of a resource's objects with this name, in any namespace.
    pub fn name(resource: Resource<'_>, name: &str) -> Self {
        Self::from_parts(TopicKind::Name, resource, name)
    }

    /// Returns the watch topic of a resource's objects that are bound to this node before or after a change.
    pub fn node(resource: Resource<'_>, node: &str) -> Self {
        Self::from_parts(TopicKind::Node, resource, node)
    }

    /// Returns the watch topic of the objects that a list covers: those in one namespace or, with `None`, in all.
    pub fn list(resource: Resource<'_>, namespace: Option<&str>) -> Self {
        match namespace {
            Some(namespace) => Self::namespace(resource, namespace),
            None => Self::resource(resource),
        }
    }

    /// Returns the watch topic of the collection that holds `key`: the objects of its resource in its namespace.
    pub(crate) fn collection(key: &Key) -> Self {
        Self::namespace(Resource::of(key), &key.namespace)
    }

    /// Returns whether this is the topic of a name or a node.
    pub(crate) fn is_name_or_node(self) -> bool {
        (self.0 >> HASH_BITS) >= TopicKind::Name as u64
    }

    fn from_parts(kind: TopicKind, resource: Resource<'_>, rest: &str) -> Self {
        let hash = hash::index_key(kind as u8, &[resource.group, resource.name, rest]);
        Self(((kind as u64) << HASH_BITS) | (hash >> (u64::BITS - HASH_BITS)))
    }
}
