//! The storage key of an object: group, resource, namespace and name.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

use equivalent::{Comparable, Equivalent};

/// The storage key of one object. Keys sort by group, resource, namespace and name, which is also the order of lists.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Message)]
pub struct Key {
    /// API group of the object; empty for the core group.
    #[prost(string, tag = "1")]
    pub group: String,
    /// Lower-case plural resource name, such as `pods`.
    #[prost(string, tag = "2")]
    pub resource: String,
    /// Namespace of the object; empty for cluster-scoped objects.
    #[prost(string, tag = "3")]
    pub namespace: String,
    /// Name of the object.
    #[prost(string, tag = "4")]
    pub name: String,
}

impl Key {
    /// Creates an object key from its group, resource, namespace and name.
    pub fn new(
        group: impl Into<String>,
        resource: impl Into<String>,
        namespace: impl Into<String>,
        name: impl Into<String>,
    ) -> Self {
        Self { group: group.into(), resource: resource.into(), namespace: namespace.into(), name: name.into() }
    }

    /// Returns the key of the Namespace object `name`.
    pub fn namespace(name: impl Into<String>) -> Self {
        Self::new("", "namespaces", "", name)
    }

    /// Returns the key of the Node object `name`.
    pub fn node(name: impl Into<String>) -> Self {
        Self::new("", "nodes", "", name)
    }
}

impl std::fmt::Display for Key {
    /// Formats the key for logs and errors, such as `deployments.apps/default/web` or `nodes/node-1`.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.resource)?;
        if !self.group.is_empty() {
            write!(f, ".{}", self.group)?;
        }
        if !self.namespace.is_empty() {
            write!(f, "/{}", self.namespace)?;
        }
        write!(f, "/{}", self.name)
    }
}

/// The first 64 bytes of a key's four parts, each followed by a zero byte. Prefixes sort in the same order as keys.
type KeySortPrefix = [u8; 64];

fn sort_prefix(key: &Key) -> KeySortPrefix {
    let mut head = [0; 64];
    let mut at = 0;
    for part in [&key.group, &key.resource, &key.namespace, &key.name] {
        let part = part.as_bytes();
        let len = part.len().min(head.len() - at);
        head[at..at + len].copy_from_slice(&part[..len]);
        at = (at + len + 1).min(head.len());
    }
    head
}

/// A reference-counted object key with an inline sort prefix. Comparing the prefix first avoids reading four separate
/// strings, and cache misses dominate lookups in a large map.
#[derive(Clone, Debug)]
pub(crate) struct SharedKey(Arc<(KeySortPrefix, Key)>);

impl SharedKey {
    /// Wraps an object key and computes its sort prefix.
    pub fn new(key: Key) -> Self {
        Self(Arc::new((sort_prefix(&key), key)))
    }

    /// Returns the key that sorts before all others.
    pub fn first() -> Self {
        Self::new(Key::default())
    }
}

impl Deref for SharedKey {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.0.1
    }
}

impl PartialEq for SharedKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for SharedKey {}

impl PartialOrd for SharedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SharedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let (head, key) = &*self.0;
        let (other_head, other_key) = &*other.0;
        head.cmp(other_head).then_with(|| key.cmp(other_key))
    }
}

/// A borrowed object key with its sort prefix, for lookups in maps of `SharedKey`.
pub(crate) struct BorrowedObjectKey<'a>(KeySortPrefix, &'a Key);

impl<'a> BorrowedObjectKey<'a> {
    /// Borrows an object key and computes its sort prefix.
    pub fn new(key: &'a Key) -> Self {
        Self(sort_prefix(key), key)
    }
}

impl Equivalent<SharedKey> for BorrowedObjectKey<'_> {
    fn equivalent(&self, key: &SharedKey) -> bool {
        self.compare(key).is_eq()
    }
}

impl Comparable<SharedKey> for BorrowedObjectKey<'_> {
    fn compare(&self, key: &SharedKey) -> Ordering {
        self.0.cmp(&key.0.0).then_with(|| self.1.cmp(&key.0.1))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn shared_keys_sort_as_keys(parts in prop::array::uniform8("[a-c-]{0,3}|[a-b]{20,70}")) {
            let [a, b, c, d, e, f, g, h] = parts;
            let left = Key::new(a, b, c, d);
            let right = Key::new(e, f, g, h);
            let expected = left.cmp(&right);
            prop_assert_eq!(SharedKey::new(left.clone()).cmp(&SharedKey::new(right.clone())), expected);
            prop_assert_eq!(BorrowedObjectKey::new(&left).compare(&SharedKey::new(right)), expected);
        }
    }
}
