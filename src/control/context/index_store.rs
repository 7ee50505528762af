//! Holds the indexes of controllers between two reconciles. [`crate::index_cache`] builds and updates them.

use std::any::{Any, TypeId};
use std::collections::BTreeMap;

use parking_lot::Mutex;
use state::{Key, Revision};

/// An index of fewer objects is built for each reconcile, so that ordinary workloads take no memory.
pub(crate) const MIN_CACHED_OBJECTS: usize = 64;
/// Maximum total number of objects in all cached indexes. An index that does not fit is built for each reconcile.
const MAX_CACHED_OBJECTS: usize = 1_000_000;
/// An index that has not been used for this long is dropped, which includes those of deleted objects.
const MAX_IDLE_MS: u64 = 300_000;
const EXPIRY_INTERVAL_MS: u64 = 60_000;

/// The indexes of one leader's controllers. All states with which it is used must belong to the same history.
#[derive(Debug)]
pub struct PodIndexCache {
    min_objects: usize,
    contents: Mutex<CacheContents>,
}

#[derive(Debug, Default)]
struct CacheContents {
    indexes: BTreeMap<(Key, TypeId), CachedIndex>,
    /// The sum of `objects` over `indexes`.
    objects: usize,
    expired_at_ms: i64,
}

#[derive(Debug)]
pub(crate) struct CachedIndex {
    /// A pair of a `PodIndex` and its inputs.
    pub index: Box<dyn Any + Send>,
    pub revision: Revision,
    /// The approximate number of objects that building the index would visit.
    pub objects: usize,
    pub used_at_ms: i64,
}

impl Default for PodIndexCache {
    fn default() -> Self {
        Self::with_min_objects(MIN_CACHED_OBJECTS)
    }
}

impl PodIndexCache {
    /// Creates a cache that keeps the indexes of at least `min_objects` objects.
    pub(crate) fn with_min_objects(min_objects: usize) -> Self {
        Self { min_objects, contents: Mutex::default() }
    }

    /// Removes an index from the cache.
    pub(crate) fn take(&self, id: &(Key, TypeId)) -> Option<CachedIndex> {
        let mut contents = self.contents.lock();
        let cached = contents.indexes.remove(id)?;
        contents.objects -= cached.objects;
        Some(cached)
    }

    /// Keeps an index, unless it is too small or the cache is full.
    pub(crate) fn put(&self, id: (Key, TypeId), cached: CachedIndex) {
        let mut contents = self.contents.lock();
        if cached.objects >= self.min_objects && contents.objects + cached.objects <= MAX_CACHED_OBJECTS {
            contents.objects += cached.objects;
            let replaced = contents.indexes.insert(id, cached);
            contents.objects -= replaced.map_or(0, |replaced| replaced.objects);
        }
    }

    /// Drops the indexes that are no longer used. Most calls return at once.
    pub(crate) fn expire(&self, now_ms: i64) {
        let mut contents = self.contents.lock();
        if now_ms.abs_diff(contents.expired_at_ms) >= EXPIRY_INTERVAL_MS {
            contents.expired_at_ms = now_ms;
            contents.indexes.retain(|_, cached| now_ms.abs_diff(cached.used_at_ms) < MAX_IDLE_MS);
            contents.objects = contents.indexes.values().map(|cached| cached.objects).sum();
        }
    }
}
