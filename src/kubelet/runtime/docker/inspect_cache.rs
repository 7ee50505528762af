//! Caches the results of Docker's container inspection, so that syncing a pod costs one list call instead of one call
//! per container.
//!
//! **Invariant:** a cached result is used only while Docker's events are being received, only if the listing shows the
//! same state, and never if an event for that container arrived after the inspection began.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::runtime::RuntimeContainer;

#[derive(Default)]
struct CacheState {
    /// Docker's state string and the inspection result, by container ID.
    entries: HashMap<String, (String, RuntimeContainer)>,
    /// Counts invalidations, so that an inspection which raced with one is not cached.
    generation: u64,
}

/// A cache of container inspection results that Docker's events invalidate.
#[derive(Default)]
pub struct InspectCache {
    state: Mutex<CacheState>,
    listeners: AtomicUsize,
}

/// Keeps the inspect cache enabled while Docker's events are being received. Dropping it clears the cache.
pub struct SubscriptionGuard(Arc<InspectCache>);

impl Drop for SubscriptionGuard {
    fn drop(&mut self) {
        self.0.listeners.fetch_sub(1, Ordering::SeqCst);
        self.0.lock().entries.clear();
    }
}

impl InspectCache {
    fn lock(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock()
    }

    /// Enables the cache for the duration of an event subscription. Earlier entries may be stale and are cleared.
    pub fn listen(self: &Arc<Self>) -> SubscriptionGuard {
        self.lock().entries.clear();
        self.listeners.fetch_add(1, Ordering::SeqCst);
        SubscriptionGuard(self.clone())
    }

    /// Invalidates the entry of a container that has changed or is about to change.
    pub fn invalidate(&self, id: &str) {
        let mut state_guard = self.lock();
        state_guard.generation += 1;
        state_guard.entries.remove(id);
    }

    /// Returns the cached inspection result if it is still valid for the listed `state`.
    pub fn get(&self, id: &str, state: &str) -> Option<RuntimeContainer> {
        if self.listeners.load(Ordering::SeqCst) == 0 {
            return None;
        }
        self.lock().entries.get(id).filter(|(seen, _)| seen == state).map(|(_, container)| container.clone())
    }

    /// Returns the current invalidation count, to be read before an inspection and passed to `insert`.
    pub fn generation(&self) -> u64 {
        self.lock().generation
    }

    /// Caches an inspection result, unless an invalidation has happened since `generation` was read.
    pub fn insert(&self, generation: u64, state: &str, container: &RuntimeContainer) {
        let mut state_guard = self.lock();
        if state_guard.generation == generation {
            state_guard.entries.insert(container.id.clone(), (state.to_owned(), container.clone()));
        }
    }

    /// Drops the entries of all containers that are not in `ids`.
    pub fn retain(&self, ids: &[String]) {
        let ids: std::collections::HashSet<&String> = ids.iter().collect();
        self.lock().entries.retain(|id, _| ids.contains(id));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use jiff::Timestamp;

    use super::*;
    use crate::runtime::RuntimeContainerState;

    fn container(id: &str) -> RuntimeContainer {
        RuntimeContainer {
            id: id.to_owned(),
            name: String::new(),
            labels: BTreeMap::new(),
            state: RuntimeContainerState::Running,
            exit_code: 0,
            oom_killed: false,
            error: String::new(),
            created: Timestamp::UNIX_EPOCH,
            started: None,
            finished: None,
            image: String::new(),
            image_id: String::new(),
            stop_signal: String::new(),
        }
    }

    #[test]
    fn entry_is_valid_until_it_is_invalidated() {
        let cache = Arc::new(InspectCache::default());
        let inspect = |id: &str| cache.insert(cache.generation(), "running", &container(id));
        inspect("a");
        assert_eq!(cache.get("a", "running"), None, "there is no event subscription");
        let listening = cache.listen();
        assert_eq!(cache.get("a", "running"), None, "cached before the subscription");
        inspect("a");
        inspect("b");
        assert!(cache.get("a", "running").is_some());
        assert_eq!(cache.get("a", "exited"), None, "the listed state differs");
        cache.invalidate("a");
        assert_eq!(cache.get("a", "running"), None);
        assert!(cache.get("b", "running").is_some());
        let generation = cache.generation();
        cache.invalidate("c");
        cache.insert(generation, "running", &container("c"));
        assert_eq!(cache.get("c", "running"), None, "invalidated during the inspection");
        cache.retain(&["a".to_owned()]);
        assert_eq!(cache.get("b", "running"), None);
        inspect("a");
        drop(listening);
        assert_eq!(cache.get("a", "running"), None);
    }
}
