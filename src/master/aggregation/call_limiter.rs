//! Limits the concurrent calls to one endpoint of a webhook, so that the slow calls of one flow do not block another.
//!
//! Any call may take a permit of the shared half. Of the reserved half, each flow holds or waits for at most
//! [`RESERVED_PER_FLOW`] permits, so flows take turns if even that half is in use. The callers limit the number of
//! waiting calls.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore, SemaphorePermit};

/// Maximum number of reserved permits of one flow.
const RESERVED_PER_FLOW: usize = 2;

/// The permits for the calls to one endpoint.
pub(super) struct CallLimiter {
    shared: Semaphore,
    reserved: Semaphore,
    flows: Mutex<Flows>,
}

#[derive(Default)]
struct Flows {
    /// A semaphore lives while its flow holds or awaits a reserved permit.
    semaphores: BTreeMap<String, Weak<Semaphore>>,
    /// Unused entries are removed when there are more entries than this.
    prune_above: usize,
}

/// The permission for one call, released when dropped.
pub(super) struct CallPermit<'a> {
    _call: SemaphorePermit<'a>,
    _flow: Option<OwnedSemaphorePermit>,
}

impl CallLimiter {
    /// Creates a limiter for `calls` concurrent calls.
    pub fn new(calls: usize) -> Self {
        Self { shared: Semaphore::new(calls / 2), reserved: Semaphore::new(calls / 2), flows: Mutex::default() }
    }

    /// Waits for a permit. Cancel safe, and never fails, because the semaphores are never closed.
    pub async fn acquire(&self, flow: &str) -> Result<CallPermit<'_>, AcquireError> {
        let reserved = async {
            let own = self.semaphore_of(flow).acquire_owned().await?;
            Ok(CallPermit { _call: self.reserved.acquire().await?, _flow: Some(own) })
        };
        tokio::select! {
            biased;
            shared = self.shared.acquire() => Ok(CallPermit { _call: shared?, _flow: None }),
            reserved = reserved => reserved,
        }
    }

    fn semaphore_of(&self, flow: &str) -> Arc<Semaphore> {
        let mut flows = self.flows.lock();
        if let Some(semaphore) = flows.semaphores.get(flow).and_then(Weak::upgrade) {
            return semaphore;
        }

        if flows.semaphores.len() > flows.prune_above {
            flows.semaphores.retain(|_, semaphore| semaphore.strong_count() > 0);
            flows.prune_above = 2 * flows.semaphores.len();
        }
        let semaphore = Arc::new(Semaphore::new(RESERVED_PER_FLOW));
        flows.semaphores.insert(flow.to_owned(), Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, poll};

    use super::*;

    #[tokio::test]
    async fn a_flow_does_not_wait_behind_the_backlog_of_others() {
        let limiter = CallLimiter::new(8);
        let take_all = |flow| Vec::from_iter((0..8).map_while(|_| limiter.acquire(flow).now_or_never()));
        let mut first = take_all("first");
        let second = take_all("second");
        assert_eq!((first.len(), second.len()), (6, 2));

        let mut backlog = Box::pin(limiter.acquire("first"));
        let mut third = Box::pin(limiter.acquire("third"));
        assert!(poll!(&mut backlog).is_pending() && poll!(&mut third).is_pending());
        first.pop();
        assert!(poll!(&mut backlog).is_pending() && poll!(&mut third).is_ready());
    }
}
