//! Divides a budget between namespaces, so that one whose writes wait for a webhook leaves capacity for the others.
//!
//! **Invariant:** a namespace gets more only while it holds less than is still free. One namespace thus takes about
//! half of the budget, and the total exceeds the budget by less than one request.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

/// A budget in any unit. Clones share it.
#[derive(Clone)]
pub(crate) struct FairShare {
    budget: u64,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: u64,
    by_namespace: BTreeMap<String, u64>,
}

/// A part of a [`FairShare`], released when dropped.
pub(crate) struct SharePermit {
    share: FairShare,
    namespace: String,
    amount: u64,
}

impl FairShare {
    /// Creates a budget of which nothing is in use.
    pub fn new(budget: u64) -> Self {
        Self { budget, usage: Arc::default() }
    }

    /// Takes `amount` for `namespace`, which is empty for cluster-scoped objects. Returns `None` if the namespace
    /// already has its share.
    pub fn try_acquire(&self, namespace: &str, amount: u64) -> Option<SharePermit> {
        let mut usage = self.usage();
        let held = usage.by_namespace.get(namespace).copied().unwrap_or(0);
        if held >= self.budget.saturating_sub(usage.total) {
            return None;
        }

        usage.total += amount;
        usage.by_namespace.insert(namespace.to_owned(), held + amount);
        Some(SharePermit { share: self.clone(), namespace: namespace.to_owned(), amount })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock()
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        let mut usage = self.share.usage();
        usage.total -= self.amount;
        if let Some((namespace, held)) = usage.by_namespace.remove_entry(&self.namespace)
            && held > self.amount
        {
            usage.by_namespace.insert(namespace, held - self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_namespace_leaves_as_much_as_it_takes() {
        let share = FairShare::new(160);
        let permits = ["a", "b", ""].map(|name| Vec::from_iter((0..16).map_while(|_| share.try_acquire(name, 10))));
        assert_eq!(permits.each_ref().map(Vec::len), [8, 4, 2]);

        drop(permits);
        assert_eq!(share.usage().total, 0);
        assert!(share.usage().by_namespace.is_empty());
    }
}
