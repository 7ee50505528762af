//! Measures an informer's initial sync: the time until it has decoded and cached every object and its watch is open.
//!
//! Both methods are measured: a paginated list followed by a watch, and a streaming list (a watch with
//! `sendInitialEvents`).

use std::collections::HashMap;
use std::time::Instant;

use anyhow::{Context, Result, bail};
use http::Method;
use http_body_util::BodyExt;
use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, WatchEvent};
use k8s_openapi::{List, ListableResource};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::http::{ApiServerConnection, ApiServerEndpoints};

/// Number of runs per sync method; the median is reported.
const RUNS: usize = 3;
/// Number of objects per list page, as in client-go.
const PAGE_SIZE: usize = 500;
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// Duration of an informer's initial sync with each method, in seconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct SyncDurations {
    pub list_s: f64,
    /// Sync time with a streaming list. `None` if the server does not support it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watch_s: Option<f64>,
}

type InformerCache<T> = HashMap<String, T>;

/// Measures the initial sync of an informer for the objects at `path`.
///
/// # Errors
/// Fails if the informer does not receive all `count` objects.
pub async fn measure<T>(masters: &ApiServerEndpoints, path: &str, count: usize) -> Result<SyncDurations>
where
    T: ListableResource + Metadata<Ty = ObjectMeta> + DeserializeOwned,
{
    let mut lists = Vec::new();
    let mut watches = Vec::new();
    for number in 0..RUNS {
        let connection = masters.connect(number).await?;
        let since = Instant::now();
        let store: InformerCache<T> = by_list(&connection, path).await?;
        lists.push(since.elapsed().as_secs_f64());
        // A server may add its own objects to the namespace.
        anyhow::ensure!(store.len() >= count, "a list has {} objects, expected {count}", store.len());
        drop(store);
        let since = Instant::now();
        let Some(store) = by_watch::<T>(&connection, path).await? else { continue };
        watches.push(since.elapsed().as_secs_f64());
        anyhow::ensure!(store.len() >= count, "a watch began with {} objects, expected {count}", store.len());
    }
    Ok(SyncDurations { list_s: median(lists).context("nothing was measured")?, watch_s: median(watches) })
}

/// Returns the median, or `None` if there are no values.
pub fn median(mut seconds: Vec<f64>) -> Option<f64> {
    seconds.sort_by(f64::total_cmp);
    seconds.get(seconds.len() / 2).copied()
}

fn insert<T: Metadata<Ty = ObjectMeta>>(store: &mut InformerCache<T>, object: T) {
    store.insert(object.metadata().name.clone().unwrap_or_default(), object);
}

async fn by_list<T>(connection: &ApiServerConnection, path: &str) -> Result<InformerCache<T>>
where
    T: ListableResource + Metadata<Ty = ObjectMeta> + DeserializeOwned,
{
    let mut store = InformerCache::new();
    let mut next = String::new();
    loop {
        let from = if next.is_empty() { "&resourceVersion=0".to_owned() } else { format!("&continue={next}") };
        let page = connection.request(Method::GET, &format!("{path}?limit={PAGE_SIZE}{from}"), None).await?;
        let page: List<T> = serde_json::from_slice(&page.into_body().collect().await?.to_bytes())?;
        page.items.into_iter().for_each(|object| insert(&mut store, object));
        match page.metadata.continue_.filter(|next| !next.is_empty()) {
            Some(more) => next = more,
            None => {
                let revision = page.metadata.resource_version.unwrap_or_default();
                let watch = format!("{path}?watch=1&allowWatchBookmarks=true&resourceVersion={revision}");
                // The informer is synced once the watch is open.
                drop(connection.request(Method::GET, &watch, None).await?);
                return Ok(store);
            }
        }
    }
}

/// Syncs with a streaming list. Returns `None` if the server rejects `sendInitialEvents`.
async fn by_watch<T>(connection: &ApiServerConnection, path: &str) -> Result<Option<InformerCache<T>>>
where
    T: ListableResource + Metadata<Ty = ObjectMeta> + DeserializeOwned,
{
    let watch = format!(
        "{path}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&\
         allowWatchBookmarks=true&resourceVersion="
    );
    let mut lines = match connection.lines(&watch).await {
        Ok(lines) => lines,
        Err(error) if error.to_string().starts_with("422") => return Ok(None),
        Err(error) => return Err(error),
    };
    let mut store = InformerCache::new();
    while let Some(line) = lines.next_line().await? {
        match serde_json::from_str::<WatchEvent<T>>(&line)? {
            WatchEvent::Added(object) => insert(&mut store, object),
            WatchEvent::Bookmark { annotations, .. } if annotations.contains_key(INITIAL_EVENTS_END) => {
                return Ok(Some(store));
            }
            WatchEvent::Bookmark { .. } => {}
            _ => bail!("unexpected event during the initial sync: {}", &line[..line.floor_char_boundary(200)]),
        }
    }
    bail!("the watch ended before the initial sync was complete")
}
