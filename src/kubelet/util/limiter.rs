//! The limits on concurrent work on the node, so that one namespace cannot take every slot.

use std::time::Duration;

use base::limit::FairSemaphore;
use tokio_util::task::AbortOnDropHandle;

/// Maximum number of concurrent container runtime operations for one namespace. The runtime gets no faster with more.
pub const MAX_NAMESPACE_OPERATIONS: usize = 8;
/// Maximum number of concurrent container runtime operations on the node. It leaves capacity next to a namespace whose
/// calls hang.
pub const MAX_NODE_OPERATIONS: usize = 12;
/// Maximum number of sandboxes of one namespace that hold or await an operation's slot. Slots are granted in order, so
/// without this limit no container of a burst of pods would start before the last sandbox.
pub const MAX_NAMESPACE_SANDBOX_STARTS: usize = MAX_NAMESPACE_OPERATIONS / 2;
/// Maximum number of sandboxes on the node that hold or await an operation's slot.
pub const MAX_NODE_SANDBOX_STARTS: usize = MAX_NODE_OPERATIONS / 2;

/// Takes one of a namespace's slots until the result is dropped, and at most for `limit`, so that an operation which
/// hangs does not hold up other pods.
pub async fn acquire_for(operations: &FairSemaphore, namespace: &str, limit: Duration) -> AbortOnDropHandle<()> {
    let slot = operations.acquire(namespace).await;
    AbortOnDropHandle::new(base::task::spawn("operation-slot", async move {
        tokio::time::sleep(limit).await;
        drop(slot);
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slot_is_freed_when_it_is_dropped_or_expires() {
        let operations = FairSemaphore::new(MAX_NODE_OPERATIONS, MAX_NAMESPACE_OPERATIONS);
        let limit = Duration::from_secs(10);
        let started = tokio::time::Instant::now();
        for _ in 0..=MAX_NODE_OPERATIONS {
            drop(acquire_for(&operations, "shop", limit).await);
        }
        assert!(started.elapsed() < limit);

        let mut hung = Vec::new();
        while hung.len() <= MAX_NODE_OPERATIONS {
            hung.push(acquire_for(&operations, "shop", limit).await);
        }
        assert_eq!(started.elapsed().as_secs(), limit.as_secs());
    }
}
