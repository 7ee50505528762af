//! Limits concurrent work on the node so that one namespace cannot take every slot.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Maximum number of concurrent container runtime operations for one namespace. The runtime gets no faster with more.
pub const MAX_NAMESPACE_OPERATIONS: usize = 8;
/// Maximum number of concurrent container runtime operations on the node. It leaves capacity next to a namespace whose
/// calls hang.
pub const MAX_NODE_OPERATIONS: usize = 12;

/// A semaphore with a lower limit for each namespace.
///
/// A namespace's waiters queue behind its own limit first, so its backlog never delays another namespace.
pub struct PerNamespaceSemaphore {
    total: Semaphore,
    per_namespace: usize,
    /// An entry lives while its namespace holds or awaits a slot.
    namespaces: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

/// A slot of a `PerNamespaceSemaphore`, released when dropped.
pub struct NamespacePermit<'a> {
    // The semaphores are never closed, so both are always `Ok`.
    _total: Result<SemaphorePermit<'a>, AcquireError>,
    _namespace: Result<OwnedSemaphorePermit, AcquireError>,
}

impl PerNamespaceSemaphore {
    /// Creates a limiter with `total` slots, of which one namespace may hold at most `per_namespace`.
    pub fn new(total: usize, per_namespace: usize) -> Self {
        Self { total: Semaphore::new(total), per_namespace, namespaces: Mutex::default() }
    }

    /// Waits for a slot. Cancel safe.
    pub async fn acquire(&self, namespace: &str) -> NamespacePermit<'_> {
        let own = self.semaphore_of(namespace).acquire_owned().await;
        NamespacePermit { _total: self.total.acquire().await, _namespace: own }
    }

    fn semaphore_of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut namespaces = self.namespaces.lock();
        namespaces.get(namespace).and_then(Weak::upgrade).unwrap_or_else(|| {
            namespaces.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(self.per_namespace));
            namespaces.insert(namespace.to_owned(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, poll};

    use super::*;

    #[tokio::test]
    async fn the_backlog_of_one_namespace_does_not_delay_another() {
        let limiter = PerNamespaceSemaphore::new(2, 1);
        let first = limiter.acquire("busy").await;
        let mut backlog = Box::pin(limiter.acquire("busy"));
        assert!(poll!(&mut backlog).is_pending());
        let other = limiter.acquire("other").now_or_never();
        assert!(other.is_some());
        assert!(limiter.acquire("third").now_or_never().is_none(), "the total is limited too");
        drop(first);
        assert!(poll!(&mut backlog).is_ready());
    }
}
