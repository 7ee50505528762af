//! Everything that the API server derives from one kind registry: the routing table, discovery and OpenAPI.
//!
//! **Invariant:** a request uses one catalog from start to end, so what is routed is what discovery lists.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use objects::ServedKindSet;

use crate::discovery::groups::DiscoveryDocuments;
use crate::discovery::openapi::OpenApiDocuments;
use crate::discovery::served;
use crate::metrics_api::local_api::VirtualMetricsApiGroup;

/// The part of the API server that serves one API group and version. Upstream: the target of an `APIService`.
#[derive(Clone, Copy)]
pub enum ApiGroupVersionBackend {
    /// The generic verbs serve the kinds of the registry from the store.
    Stored,
    /// A dedicated handler computes the objects for each request.
    Local(VirtualMetricsApiGroup),
}

/// The API groups, versions and documents that are served for one kind registry.
pub struct ApiDiscoveryCatalog {
    /// The kind registry from which the catalog was derived.
    pub kinds: Arc<ServedKindSet>,
    /// The discovery documents.
    pub discovery: DiscoveryDocuments,
    /// The OpenAPI documents, generated on first use.
    pub openapi: OpenApiDocuments,
    /// The backends by API group and then by version.
    backends: BTreeMap<String, BTreeMap<String, ApiGroupVersionBackend>>,
}

impl ApiDiscoveryCatalog {
    fn new(kinds: Arc<ServedKindSet>, build: &str) -> Self {
        let stored =
            served::all(&kinds).into_iter().map(|one| ((one.group, one.version), ApiGroupVersionBackend::Stored));
        let local = VirtualMetricsApiGroup::ALL.map(|api| (api.group_version(), ApiGroupVersionBackend::Local(api)));
        let mut backends: BTreeMap<String, BTreeMap<String, ApiGroupVersionBackend>> = BTreeMap::new();
        for ((group, version), backend) in stored.chain(local) {
            backends.entry(group.to_owned()).or_default().insert(version.to_owned(), backend);
        }
        let (discovery, openapi) = (DiscoveryDocuments::new(&kinds), OpenApiDocuments::new(&kinds, build));
        Self { kinds, discovery, openapi, backends }
    }

    /// Returns the backend of an API group and version, or `None` if it is not served.
    pub fn backend(&self, group: &str, version: &str) -> Option<ApiGroupVersionBackend> {
        self.backends.get(group)?.get(version).copied()
    }
}

/// Keeps the catalog of the most recently used kind registry.
pub struct ApiDiscoveryCatalogCache {
    build: String,
    latest: RwLock<Option<Arc<ApiDiscoveryCatalog>>>,
}

impl ApiDiscoveryCatalogCache {
    /// Creates an empty cache. `build` identifies the binary in the URLs of OpenAPI documents.
    pub fn new(build: String) -> Self {
        Self { build, latest: RwLock::default() }
    }

    /// Returns the catalog of a kind registry. It is built only if the registry differs from that of the last call.
    pub fn get(&self, kinds: Arc<ServedKindSet>) -> Arc<ApiDiscoveryCatalog> {
        let cached =
            |latest: &Option<Arc<ApiDiscoveryCatalog>>| latest.clone().filter(|one| Arc::ptr_eq(&one.kinds, &kinds));
        if let Some(catalog) = cached(&self.latest.read().unwrap_or_else(PoisonError::into_inner)) {
            return catalog;
        }
        let mut latest = self.latest.write().unwrap_or_else(PoisonError::into_inner);
        // Another request may have built the catalog while this one waited for the lock.
        let catalog = cached(&latest).unwrap_or_else(|| Arc::new(ApiDiscoveryCatalog::new(kinds.clone(), &self.build)));
        *latest = Some(catalog.clone());
        catalog
    }
}
