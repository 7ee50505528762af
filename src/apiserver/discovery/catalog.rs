//! Everything that the API server derives from one kind registry.
//!
//! **Invariant:** making a catalog takes constant time, because its documents are built when they are first requested.

use std::sync::Arc;

use objects::ServedKindSet;
use parking_lot::RwLock;

use crate::discovery::groups::LocalDiscovery;

/// The kinds and discovery documents that are served for one kind registry.
pub struct Catalog {
    /// The kind registry from which the catalog was derived.
    pub kinds: Arc<ServedKindSet>,
    /// The discovery documents of the kinds.
    pub discovery: LocalDiscovery,
}

/// Keeps the catalog of the most recently used kind registry.
#[derive(Default)]
pub struct CatalogCache {
    latest: RwLock<Option<Arc<Catalog>>>,
}

impl CatalogCache {
    /// Returns the catalog of a kind registry. It is made only if the registry differs from that of the last call.
    pub fn get(&self, kinds: Arc<ServedKindSet>) -> Arc<Catalog> {
        let latest = self.latest.read().clone();
        if let Some(catalog) = latest.filter(|catalog| Arc::ptr_eq(&catalog.kinds, &kinds)) {
            return catalog;
        }
        let catalog = Arc::new(Catalog { discovery: LocalDiscovery::new(kinds.clone()), kinds });
        *self.latest.write() = Some(catalog.clone());
        catalog
    }
}
