//! Caches the results of Docker's container inspection, so that syncing a pod costs one list call instead of one call
//! per container.
//!
//! **Invariant:** a cached result is used only while Docker's events are being received, and never if an event for that
//! container arrived after the inspection began. A listing uses it only if it shows the same state.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::runtime::RuntimeContainer;

/// The result of a container's inspection.
#[derive(Clone)]
pub struct Inspection {
    /// Docker's state string in the listing that caused the inspection.
    pub listed_state: String,
    /// The inspected container.
    pub container: RuntimeContainer,
    /// The PID of the container's main process, which is 0 unless it runs.
    pub pid: i32,
}

/// The latest inspection of a container.
struct Entry {
    number: u64,
    /// `None` until Docker has responded.
    result: Option<Inspection>,
}

#[derive(Default)]
struct CacheState {
    /// The entries by container ID.
    entries: HashMap<String, Entry>,
    /// The number of inspections that have begun.
    inspections: u64,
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
        self.lock().entries.remove(id);
    }

    /// Returns the cached inspection result if it is still valid for the listed `state`.
    pub fn get(&self, id: &str, state: &str) -> Option<Inspection> {
        if self.listeners.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let state_guard = self.lock();
        let inspection = state_guard.entries.get(id)?.result.as_ref()?;
        (inspection.listed_state == state).then(|| inspection.clone())
    }

    /// Records that an inspection of the container begins, and returns its number for [`Self::insert`].
    pub fn begin(&self, id: &str) -> u64 {
        let mut state_guard = self.lock();
        state_guard.inspections += 1;
        let number = state_guard.inspections;
        state_guard.entries.insert(id.to_owned(), Entry { number, result: None });
        number
    }

    /// Caches the result of the inspection `number`, unless its entry has been invalidated or replaced since it began.
    pub fn insert(&self, number: u64, inspection: Inspection) {
        let mut state_guard = self.lock();
        if let Some(entry) = state_guard.entries.get_mut(&inspection.container.id)
            && entry.number == number
        {
            entry.result = Some(inspection);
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

    fn running(id: &str) -> Inspection {
        Inspection { listed_state: "running".to_owned(), container: container(id), pid: 7 }
    }

    #[test]
    fn entry_is_valid_until_it_is_invalidated() {
        let cache = Arc::new(InspectCache::default());
        let inspect = |id: &str| cache.insert(cache.begin(id), running(id));
        inspect("a");
        assert!(cache.get("a", "running").is_none(), "there is no event subscription");
        let listening = cache.listen();
        assert!(cache.get("a", "running").is_none(), "cached before the subscription");
        inspect("a");
        inspect("b");
        assert!(cache.get("a", "running").is_some());
        assert!(cache.get("a", "exited").is_none(), "the listed state differs");
        cache.invalidate("a");
        assert!(cache.get("a", "running").is_none());
        assert!(cache.get("b", "running").is_some());
        cache.retain(&["a".to_owned()]);
        assert!(cache.get("b", "running").is_none());
        inspect("a");
        drop(listening);
        assert!(cache.get("a", "running").is_none());
    }

    #[test]
    fn an_inspection_is_discarded_only_if_its_container_may_have_changed() {
        let cache = Arc::new(InspectCache::default());
        let unsubscribed = cache.begin("a");
        let _listening = cache.listen();
        cache.insert(unsubscribed, running("a"));
        assert!(cache.get("a", "running").is_none(), "it began before the subscription");

        let outdated = cache.begin("a");
        cache.invalidate("a");
        cache.insert(outdated, running("a"));
        assert!(cache.get("a", "running").is_none(), "invalidated during the inspection");

        let current = cache.begin("a");
        cache.insert(outdated, running("a"));
        assert!(cache.get("a", "running").is_none(), "a later inspection does not make it valid again");

        cache.invalidate("b");
        cache.insert(current, running("a"));
        assert!(cache.get("a", "running").is_some(), "the event of another container has no effect");
    }
}
