//! Limits the work that the objects of one namespace cause in one diagnosis.
//!
//! The unit is one byte that is parsed, searched or kept. No clock is read, so all masters stop at the same object.
//!
//! **Invariant:** a step that the budget refuses may return anything, because [`Budget::entry`] discards the result.

use std::cell::RefCell;
use std::collections::BTreeMap;

use problem::Code;
use state::Key;

use super::{Cause, Entry};

/// A Deployment with a Service and an Ingress costs roughly 20 KiB.
const NAMESPACE_BUDGET: usize = 32 << 20;

/// The work so far, by namespace.
#[derive(Default)]
pub(super) struct Budget(RefCell<BTreeMap<String, usize>>);

impl Budget {
    /// Charges the namespace of `key`, and returns whether the work may be done. A refusal is final.
    pub fn spend(&self, key: &Key, cost: usize) -> bool {
        let mut namespaces = self.0.borrow_mut();
        let spent = namespaces.entry(key.namespace.clone()).or_default();
        *spent = spent.saturating_add(cost);
        *spent <= NAMESPACE_BUDGET
    }

    /// Returns the result of `diagnose`, or a warning if the budget does not cover `cost` and all of its steps.
    pub fn entry(&self, key: &Key, cost: usize, diagnose: impl FnOnce() -> Entry) -> Entry {
        if !self.spend(key, cost) {
            return not_diagnosed(key);
        }
        let entry = diagnose();
        if self.spend(key, 0) { entry } else { not_diagnosed(key) }
    }
}

/// Returns the entry of an object for which no budget is left.
pub(super) fn not_diagnosed(key: &Key) -> Entry {
    let message = "It may be failing: the objects of its namespace are too many or too large to check them all";
    let remedy = format!("Check them with `kubectl get all -n {}`, and split the namespace", key.namespace);
    Entry::new(key, "", Some(Cause::new(Code::NotDiagnosed, message, remedy)))
}
