//! Caches one kind of document of each aggregated API server, such as its list of resources.
//!
//! A document is fetched when a client first needs it. Afterwards clients get the cached one, and an old one is
//! refreshed in the background.
//!
//! **Invariant:** a server that hangs delays clients once per change of its APIService, by [`FIRST_FETCH_WAIT`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::task;
use control::aggregation::RemoteApiService;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::transport::{AggregatedApiTransport, get_aggregated};

/// Maximum time for which a client waits for documents that were never fetched.
const FIRST_FETCH_WAIT: Duration = Duration::from_secs(2);
/// Timeout for fetching one document.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Age at which a document is fetched again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The latest document of each aggregated API server, converted to a `T`.
pub struct RemoteDocumentCache<T> {
    path: fn(&RemoteApiService) -> String,
    convert: fn(&RemoteApiService, &[u8]) -> Option<T>,
    /// The entries by the revision of their APIService, which identifies it.
    entries: Mutex<BTreeMap<(u64, String), RemoteDocumentEntry<T>>>,
}

struct RemoteDocumentEntry<T> {
    /// The latest document. The outer option is `None` until the first fetch has ended.
    document: watch::Sender<Option<Option<Arc<T>>>>,
    created: Instant,
    fetched: Option<Instant>,
}

impl<T: Send + Sync + 'static> RemoteDocumentCache<T> {
    /// Creates a cache of the documents at `path`. `convert` runs on a blocking thread and rejects a malformed one.
    pub fn new(path: fn(&RemoteApiService) -> String, convert: fn(&RemoteApiService, &[u8]) -> Option<T>) -> Self {
        Self { path, convert, entries: Mutex::default() }
    }

    /// Returns the document of each server, or `None` if the server is unavailable or has not provided it. `apis` must
    /// be all aggregated API servers, because the documents of others are dropped.
    pub async fn get_all(
        &self,
        transport: &Arc<dyn AggregatedApiTransport>,
        apis: &[RemoteApiService],
    ) -> Vec<Option<Arc<T>>> {
        let mut pending = Vec::new();
        {
            let mut entries = self.entries.lock();
            let mut previous = std::mem::take(&mut *entries);
            for api in apis {
                let key = (api.revision, api.path());
                let mut entry = previous.remove(&key).unwrap_or_else(|| RemoteDocumentEntry {
                    document: watch::Sender::new((!api.is_available).then_some(None)),
                    created: Instant::now(),
                    fetched: None,
                });
                let is_missing = entry.document.borrow().as_ref().is_none_or(Option::is_none);
                let interval = if is_missing { FETCH_TIMEOUT } else { REFRESH_INTERVAL };
                if api.is_available && entry.fetched.is_none_or(|fetched| fetched.elapsed() > interval) {
                    entry.fetched = Some(Instant::now());
                    self.fetch(transport.clone(), api.clone(), entry.document.clone());
                }
                pending.push((entry.document.subscribe(), entry.created + FIRST_FETCH_WAIT));
                entries.insert(key, entry);
            }
        }
        let mut documents = Vec::new();
        for (mut document, deadline) in pending {
            // After the deadline, the document counts as missing.
            let _ = tokio::time::timeout_at(deadline, async { document.wait_for(Option::is_some).await.is_ok() }).await;
            documents.push(document.borrow().clone().flatten());
        }
        documents
    }

    /// Fetches a document in the background. If that fails, the previous one is kept.
    fn fetch(
        &self,
        transport: Arc<dyn AggregatedApiTransport>,
        api: RemoteApiService,
        document: watch::Sender<Option<Option<Arc<T>>>>,
    ) {
        let path = (self.path)(&api);
        let name = api.key().name;
        let convert = self.convert;
        task::spawn("fetch-document", async move {
            let response = get_aggregated(&*transport, &api, &path, FETCH_TIMEOUT).await;
            let converted = match response {
                Ok(body) => {
                    let converting = task::blocking(move || convert(&api, &body));
                    let converted = task::catch_panic("request", &path, converting).await.ok().flatten();
                    if converted.is_none() {
                        tracing::warn!(apiservice = name, path, "an aggregated API server sent a malformed document");
                    }
                    converted.map(Arc::new)
                }
                Err(error) => {
                    tracing::debug!(apiservice = name, path, %error, "failed to fetch from an aggregated API server");
                    None
                }
            };
            document.send_modify(|latest| *latest = Some(converted.or(latest.take().flatten())));
        });
    }
}
