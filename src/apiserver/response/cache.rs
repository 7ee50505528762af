//! A cache of values that are derived from stored records, such as their protobuf encodings.
//!
//! The first reader computes a value outside the lock, and concurrent readers wait for it. Values that nobody reads
//! expire, so the cache of an idle master is empty and has no task.
//!
//! **Invariant:** a value is returned only for the very `Arc<Record>` that it was derived from. A revision would not
//! do: converted, computed and restored records can have the revision of another record.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use base::task;
use bytes::Bytes;
use objects::kinds::PodCells;
use parking_lot::RwLock;
use state::{Record, Revision};

/// The memory of an entry besides its value, in bytes: its place in the map, and the allocations that it keeps.
const ENTRY_BYTES: usize = 384 + size_of::<Record>();
const SWEEP_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of entries that a sweep visits before it releases the lock and yields.
const SWEEP_STEP: usize = 1024;
/// More than the number of objects whose metadata a cache can hold.
const DOORKEEPER_SLOTS: usize = 1 << 17;

/// Which entries a cache keeps.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// The latest version of each object, for two minutes after its last use. A full cache admits no other object,
    /// because a long list would otherwise evict each entry just before the next list reads it.
    Objects,
    /// The latest changes, for 15 seconds after their last use. A full cache evicts the lowest revision.
    Changes,
}

impl Retention {
    fn idle_sweeps(self) -> u8 {
        match self {
            Self::Objects => 8,
            Self::Changes => 1,
        }
    }
}

/// A value that can be cached. Cloning it is cheap.
pub trait Cached: Clone + Send + Sync + 'static {
    /// Returns the memory that the value keeps, in bytes.
    fn size(&self) -> usize;
}

impl Cached for Bytes {
    fn size(&self) -> usize {
        self.len()
    }
}

impl Cached for Arc<PodCells> {
    fn size(&self) -> usize {
        self.memory_bytes()
    }
}

/// The revision of an object's creation or of a change, and everything besides the record that a value depends on.
pub type Key<F> = (Revision, F);

/// Holds `None` if the computation has failed.
type Slot<V> = Arc<OnceLock<Option<V>>>;

/// Caches values of type `V` in the forms `F`, within a budget of bytes.
pub struct Cache<F, V> {
    retention: Retention,
    max_bytes: usize,
    entries: Arc<RwLock<Entries<F, V>>>,
}

struct Entries<F, V> {
    map: BTreeMap<Key<F>, Entry<V>>,
    bytes: usize,
    has_sweeper: bool,
}

struct Entry<V> {
    /// Keeps the record's address from being reused, without keeping its content.
    record: Weak<Record>,
    slot: Slot<V>,
    bytes: usize,
    idle_sweeps: AtomicU8,
}

impl<F: Copy + Ord + Send + Sync + 'static, V: Cached> Cache<F, V> {
    /// Creates an empty cache.
    pub fn new(retention: Retention, max_bytes: usize) -> Self {
        let entries = Entries { map: BTreeMap::new(), bytes: 0, has_sweeper: false };
        Self { retention, max_bytes, entries: Arc::new(RwLock::new(entries)) }
    }

    /// Returns whether a value is ready.
    pub fn contains(&self, key: Key<F>, record: &Arc<Record>) -> bool {
        self.entries.read().value(key, record).is_some()
    }

    /// Returns the value for a record, and computes it unless it is cached. Waiting for another thread's computation
    /// takes no longer than the caller's own would.
    ///
    /// # Errors
    /// The error of `compute`, which is not cached.
    pub fn get<E>(&self, key: Key<F>, record: &Arc<Record>, mut compute: impl FnMut() -> Result<V, E>) -> Result<V, E> {
        if let Some(value) = self.entries.read().value(key, record) {
            return Ok(value.clone());
        }

        let Some(slot) = self.reserve(key, record) else { return compute() };
        let value = slot.get_or_init(|| {
            // The second call below reports the error, also to the readers that have waited.
            let value = compute().ok()?;
            self.charge(key, &slot, value.size());
            Some(value)
        });
        value.clone().map_or_else(compute, Ok)
    }

    /// Returns the slot for a record's value, or `None` if the value is not to be cached.
    fn reserve(&self, key: Key<F>, record: &Arc<Record>) -> Option<Slot<V>> {
        // A record that was converted or computed for one request has no other reader.
        if Arc::strong_count(record) == 1 {
            return None;
        }

        let mut entries = self.entries.write();
        if let Some(known) = entries.find(key, record) {
            return Some(known.slot.clone());
        }
        let other = entries.map.get(&key).and_then(|other| other.record.upgrade());
        if other.is_some_and(|other| other.revision > record.revision) {
            return None;
        }

        entries.remove(key);
        let slot = Slot::default();
        let entry =
            Entry { record: Arc::downgrade(record), slot: slot.clone(), bytes: ENTRY_BYTES, idle_sweeps: 0.into() };
        entries.map.insert(key, entry);
        entries.bytes += ENTRY_BYTES;
        self.evict(&mut entries, key);

        if !std::mem::replace(&mut entries.has_sweeper, true) {
            task::spawn("cache-sweep", sweep(Arc::downgrade(&self.entries), self.retention));
        }
        Some(slot)
    }

    /// Adds the size of a computed value to its entry, unless that has been removed meanwhile.
    fn charge(&self, key: Key<F>, slot: &Slot<V>, bytes: usize) {
        let mut entries = self.entries.write();
        let Some(entry) = entries.map.get_mut(&key).filter(|entry| Arc::ptr_eq(&entry.slot, slot)) else { return };
        entry.bytes += bytes;
        entries.bytes += bytes;
        self.evict(&mut entries, key);
    }

    /// Restores the budget after the entry of `key` has grown.
    fn evict(&self, entries: &mut Entries<F, V>, key: Key<F>) {
        if entries.bytes > self.max_bytes && self.retention == Retention::Objects {
            entries.remove(key);
        }
        while entries.bytes > self.max_bytes
            && let Some((_, oldest)) = entries.map.pop_first()
        {
            entries.bytes -= oldest.bytes;
        }
    }
}

impl<F: Copy + Ord, V> Entries<F, V> {
    fn find(&self, key: Key<F>, record: &Arc<Record>) -> Option<&Entry<V>> {
        self.map.get(&key).filter(|entry| std::ptr::eq(entry.record.as_ptr(), Arc::as_ptr(record)))
    }

    fn value(&self, key: Key<F>, record: &Arc<Record>) -> Option<&V> {
        let entry = self.find(key, record)?;
        let value = entry.slot.get()?.as_ref()?;
        entry.idle_sweeps.store(0, Ordering::Relaxed);
        Some(value)
    }

    fn remove(&mut self, key: Key<F>) {
        if let Some(entry) = self.map.remove(&key) {
            self.bytes -= entry.bytes;
        }
    }

    /// Ages the next entries from `start`, and removes the expired ones. Returns the last key that it has visited.
    fn expire(&mut self, start: Bound<Key<F>>, retention: Retention) -> Option<Key<F>> {
        let mut last = None;
        let mut expired = Vec::new();
        for (key, entry) in self.map.range((start, Bound::Unbounded)).take(SWEEP_STEP) {
            let idle_sweeps = entry.idle_sweeps.fetch_add(1, Ordering::Relaxed);
            if idle_sweeps >= retention.idle_sweeps() || entry.record.strong_count() == 0 {
                expired.push(*key);
            }
            last = Some(*key);
        }
        expired.into_iter().for_each(|key| self.remove(key));
        last
    }
}

/// Tells first reads from repeated ones, so that a cache need not admit what is read only once. It remembers revisions
/// approximately, and a wrong result costs only time.
pub struct Doorkeeper {
    /// Each slot holds the upper part of the last revision whose lower part is its index.
    slots: Box<[AtomicU8]>,
}

impl Default for Doorkeeper {
    fn default() -> Self {
        Self { slots: std::iter::repeat_with(|| AtomicU8::new(u8::MAX)).take(DOORKEEPER_SLOTS).collect() }
    }
}

impl Doorkeeper {
    /// Records a read of `records`, and returns whether most of them were read before.
    pub fn admit(&self, records: &[Arc<Record>]) -> bool {
        let mut repeated = 0;
        for record in records {
            let revision = record.revision as usize;
            let tag = (revision / DOORKEEPER_SLOTS % usize::from(u8::MAX)) as u8;
            let previous = self.slots[revision % DOORKEEPER_SLOTS].swap(tag, Ordering::Relaxed);
            repeated += usize::from(previous == tag);
        }
        repeated > records.len() / 2
    }
}

/// Removes expired entries until the cache is empty or dropped.
async fn sweep<F: Copy + Ord, V>(entries: Weak<RwLock<Entries<F, V>>>, retention: Retention) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let Some(entries) = entries.upgrade() else { return };
        let steps = entries.read().map.len().div_ceil(SWEEP_STEP);
        let mut start = Bound::Unbounded;
        for _ in 0..steps {
            let Some(last) = entries.write().expire(start, retention) else { break };
            start = Bound::Excluded(last);
            tokio::task::yield_now().await;
        }

        let mut entries = entries.write();
        if entries.map.is_empty() {
            entries.has_sweeper = false;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::convert::Infallible;

    use super::*;

    const VALUE_BYTES: usize = 1000;

    fn cache(retention: Retention, entries: usize) -> Cache<(), Bytes> {
        Cache::new(retention, entries * (ENTRY_BYTES + VALUE_BYTES))
    }

    fn record(created: Revision, revision: Revision) -> Arc<Record> {
        let header = state::RecordHeader::default();
        Arc::new(Record { header, body: Bytes::new(), split: 0, managed_fields: Bytes::new(), created, revision })
    }

    fn records(count: Revision) -> Vec<Arc<Record>> {
        (0..count).map(|revision| record(revision, revision)).collect()
    }

    /// Reads the records, and returns how many values had to be computed.
    fn misses(cache: &Cache<(), Bytes>, records: &[Arc<Record>]) -> usize {
        let count = Cell::new(0);
        for stored in records {
            let Ok(_) = cache.get((stored.created, ()), &Arc::clone(stored), || {
                count.set(count.get() + 1);
                Ok::<_, Infallible>(vec![0; VALUE_BYTES].into())
            });
            assert!(cache.entries.read().bytes <= cache.max_bytes);
        }
        count.get()
    }

    #[test]
    fn the_doorkeeper_admits_only_what_was_read_before() {
        let doorkeeper = Doorkeeper::default();
        let all = records(30);
        assert!(!doorkeeper.admit(&all[..10]));
        assert!(doorkeeper.admit(&all[..12]), "few are new");
        assert!(!doorkeeper.admit(&all), "most are new");
        assert!(!doorkeeper.admit(&[record(0, DOORKEEPER_SLOTS as u64)]), "it shares a slot with revision 0");
    }

    #[tokio::test]
    async fn a_list_beyond_the_budget_does_not_evict_itself() {
        let cache = cache(Retention::Objects, 10);
        let all = records(12);
        assert_eq!([(); 3].map(|()| misses(&cache, &all)), [12, 2, 2]);
    }

    #[tokio::test]
    async fn new_changes_evict_old_ones() {
        let cache = cache(Retention::Changes, 10);
        let all = records(12);
        assert_eq!([&all[..], &all[..2], &all[2..]].map(|part| misses(&cache, part)), [12, 2, 0]);
    }

    #[tokio::test]
    async fn only_the_latest_version_of_an_object_is_kept() {
        let cache = cache(Retention::Objects, 10);
        let old = [record(1, 1)];
        let new = [record(1, 2)];
        let restored = [record(1, 2)];
        let reads = [&old, &new, &old, &new, &restored, &restored];
        assert_eq!(reads.map(|version| misses(&cache, version)), [1, 1, 1, 0, 1, 0]);
        assert_eq!(cache.entries.read().bytes, ENTRY_BYTES + VALUE_BYTES);
    }

    #[tokio::test]
    async fn concurrent_readers_compute_each_value_once() {
        let cache = cache(Retention::Objects, 2000);
        let all = records(2000);
        let runtime = tokio::runtime::Handle::current();
        let read = || {
            let _runtime = runtime.enter();
            misses(&cache, &all)
        };
        let counts = std::thread::scope(|scope| {
            [(); 4].map(|()| scope.spawn(read)).map(|reader| reader.join().expect("no panic"))
        });
        assert_eq!(counts.iter().sum::<usize>(), all.len());
    }

    #[tokio::test(start_paused = true)]
    async fn unused_values_expire() {
        let cache = cache(Retention::Objects, 2000);
        let all = records(2000);
        for _ in 0..2 {
            assert_eq!(misses(&cache, &all), all.len());
            for _ in 0..3 {
                tokio::time::sleep(Duration::from_secs(100)).await;
                assert_eq!(misses(&cache, &all[..1]), 0);
            }
            assert_eq!(cache.entries.read().map.len(), 1);

            tokio::time::sleep(Duration::from_secs(150)).await;
            assert_eq!(cache.entries.read().bytes, 0);
            assert!(!cache.entries.read().has_sweeper);
        }
    }
}
