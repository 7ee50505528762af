//! The limiter whose callers wait. They must limit the number of waiters themselves.
//!
//! **Invariant:** the waiters of a key queue behind its own limit first, so its backlog never delays another key.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore with a lower limit for each key. Keys take turns when all permits are in use.
pub struct FairSemaphore {
    /// Permits that any key may take, and that do not count towards `per_key`.
    shared: Arc<Semaphore>,
    limited: Arc<Semaphore>,
    per_key: usize,
    keys: Mutex<Keys>,
}

#[derive(Default)]
struct Keys {
    /// A semaphore lives while its key holds or awaits a limited permit.
    semaphores: BTreeMap<String, Weak<Semaphore>>,
    /// Unused entries are removed when there are more entries than this.
    prune_above: usize,
}

/// A permit of a [`FairSemaphore`], released when dropped.
pub struct FairPermit {
    _total: OwnedSemaphorePermit,
    _key: Option<OwnedSemaphorePermit>,
}

impl FairSemaphore {
    /// Creates a semaphore with `permits`, of which one key may hold at most `per_key`.
    pub fn new(permits: usize, per_key: usize) -> Self {
        Self {
            shared: Arc::new(Semaphore::new(0)),
            limited: Arc::new(Semaphore::new(permits)),
            per_key,
            keys: Mutex::default(),
        }
    }

    /// Adds `permits` that are handed out first, and of which one key may hold any number.
    pub fn with_shared(self, permits: usize) -> Self {
        self.shared.add_permits(permits);
        self
    }

    /// Waits for a permit for `key`. Cancel safe.
    pub async fn acquire(&self, key: &str) -> FairPermit {
        let limited = async {
            let own = take(self.semaphore_of(key)).await;
            FairPermit { _total: take(self.limited.clone()).await, _key: Some(own) }
        };
        tokio::select! {
            biased;
            shared = take(self.shared.clone()) => FairPermit { _total: shared, _key: None },
            permit = limited => permit,
        }
    }

    fn semaphore_of(&self, key: &str) -> Arc<Semaphore> {
        let mut keys = self.keys.lock();
        if let Some(semaphore) = keys.semaphores.get(key).and_then(Weak::upgrade) {
            return semaphore;
        }

        if keys.semaphores.len() > keys.prune_above {
            keys.semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            keys.prune_above = 2 * keys.semaphores.len();
        }
        let semaphore = Arc::new(Semaphore::new(self.per_key));
        keys.semaphores.insert(key.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

async fn take(semaphore: Arc<Semaphore>) -> OwnedSemaphorePermit {
    semaphore.acquire_owned().await.expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn idle_keys_are_removed() {
        let semaphore = FairSemaphore::new(2, 1);
        for key in 0..100 {
            drop(semaphore.acquire(&key.to_string()).await);
        }
        assert_eq!(semaphore.keys.lock().semaphores.len(), 1);
    }
}
