//! The source of the kind registry for a cluster state.
//!
//! Every API request and every reconciliation gets its [`ServedKindSet`] from [`KindRegistry::kinds`], so a kind that
//! this function returns is served, garbage-collected, deleted with its namespace and scaled without any other change.

use std::sync::{Arc, PoisonError, RwLock};

use objects::{Kind, KindNameConflict, ServedKindSet};
use state::State;

/// Provides the kinds that a master serves: the built-in kinds and those registered at run time.
#[derive(Debug)]
pub struct KindRegistry {
    current: RwLock<Arc<ServedKindSet>>,
}

impl Default for KindRegistry {
    fn default() -> Self {
        Self { current: RwLock::new(ServedKindSet::builtin().clone()) }
    }
}

impl KindRegistry {
    /// Returns the kinds that are served in a state, in constant time. The result is the same `Arc` for as long as the
    /// kinds are the same. No stored object defines a kind, so all states have the same kinds.
    pub fn kinds(&self, _state: &State) -> Arc<ServedKindSet> {
        // The lock only guards the replacement of a pointer, so a panic cannot leave the value inconsistent.
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Adds a kind for all later requests and reconciliations that use this registry. It is not replicated.
    ///
    /// # Errors
    /// Returns a conflict if the kind's API group already has a resource or a kind of the same name.
    pub fn register(&self, kind: Kind) -> Result<(), KindNameConflict> {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        *current = Arc::new(current.with(kind)?);
        Ok(())
    }
}
