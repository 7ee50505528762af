//! The `followers` workload: watches on the objects that the other workloads write. A broken watch is resumed at its
//! revision on the next master, and clients also switch masters periodically.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::StreamExt as _;
use http::Request;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::core::WatchEvent;

use super::LABEL;
use crate::run::clients::{WorkloadClient, revision};
use crate::run::history::{Expiry, Micros, ObservedRevision, RecordedWatchEvent, Recorder, WatchSegment};

/// Range of the time for which a client watches one master, in milliseconds.
const STAY_MS: (u64, u64) = (4_000, 15_000);

/// The revision from which a watch resumes.
#[derive(Clone, Copy)]
struct Position {
    revision: ObservedRevision,
    /// Time at which the list or watch that reached the revision was requested.
    since: Micros,
}

/// Watches the workloads' ConfigMaps and records every change until stopped.
pub async fn run(client: &mut WorkloadClient) {
    let mut position = None;
    while !client.is_stopped() {
        if position.is_none() {
            position = begin(client).await;
        }
        if let Some(from) = position {
            match follow(client, from).await {
                Ok(reached) => position = Some(reached),
                Err(expired) => {
                    record_expiry(client, expired);
                    position = None;
                }
            }
        }
        moved(client);
        client.fail_over().await;
    }
}

fn moved(client: &WorkloadClient) {
    client.history.record().followers.entry(client.name.clone()).or_default().moves += 1;
}

fn record_expiry(client: &WorkloadClient, position: Position) {
    let Position { revision, since } = position;
    let on = client.master_client().master.clone();
    let expiry = Expiry { client: client.name.clone(), on, revision, since, at: client.history.now() };
    client.history.record().expiries.push(expiry);
}

/// Starts a new watch segment at the revision of a fresh list, and returns that revision.
async fn begin(client: &WorkloadClient) -> Option<Position> {
    let since = client.history.now();
    let path = format!("{}?labelSelector={LABEL}&limit=1", client.path("configmaps", ""));
    let list = client.master_client().get(&path).await.ok()?;
    let after = revision(&list);
    let mut record = client.history.record();
    let followed = record.followers.entry(client.name.clone()).or_default();
    followed.parts.push(WatchSegment { after, until: after, changes: Vec::new() });
    Some(Position { revision: after, since })
}

/// Watches one master for a while. Returns the position to resume from, as an error if it has expired (410 Gone).
async fn follow(client: &mut WorkloadClient, mut position: Position) -> Result<Position, Position> {
    let since = client.history.now();
    let stay = Duration::from_millis(client.random.between(STAY_MS.0, STAY_MS.1));
    let path = format!(
        "{}?watch=1&allowWatchBookmarks=true&labelSelector={LABEL}&resourceVersion={}",
        client.path("configmaps", ""),
        position.revision
    );
    let Ok(request) = Request::get(path).body(Vec::new()) else { return Ok(position) };
    let until = tokio::time::Instant::now() + stay;
    let api = client.master_client().client();
    let events = tokio::time::timeout_at(until, api.request_events::<ConfigMap>(request)).await;
    let events = match events {
        Ok(Ok(events)) => events,
        Ok(Err(kube::Error::Api(status))) if status.code == 410 => return Err(position),
        _ => return Ok(position),
    };
    let mut events = std::pin::pin!(events);
    loop {
        let next = tokio::select! {
            next = tokio::time::timeout_at(until, events.next()) => next,
            () = client.stop.cancelled() => return Ok(position),
        };
        let (change, seen) = match next {
            Ok(Some(Ok(event))) => match parse_event(event) {
                Ok(understood) => understood,
                Err(410) => return Err(position),
                Err(_) => return Ok(position),
            },
            _ => return Ok(position),
        };
        if seen > position.revision {
            position = Position { revision: seen, since };
        }
        let mut record = client.history.record();
        let followed = record.followers.entry(client.name.clone()).or_default();
        if let Some(part) = followed.parts.last_mut() {
            part.until = part.until.max(seen);
            part.changes.extend(change);
        }
    }
}

/// Returns the change in a watch event, if any, and the revision reached. An error event yields its status code.
fn parse_event(event: WatchEvent<ConfigMap>) -> Result<(Option<RecordedWatchEvent>, ObservedRevision), u16> {
    let (object, deleted) = match event {
        WatchEvent::Added(object) | WatchEvent::Modified(object) => (object, false),
        WatchEvent::Deleted(object) => (object, true),
        WatchEvent::Bookmark(bookmark) => {
            return Ok((None, bookmark.metadata.resource_version.parse().unwrap_or_default()));
        }
        WatchEvent::Error(status) => return Err(status.code),
    };
    let revision = object.metadata.resource_version.and_then(|text| text.parse().ok()).unwrap_or_default();
    let value = object.data.and_then(|data: BTreeMap<String, String>| data.into_values().next());
    let value = if deleted { None } else { Some(value.unwrap_or_default()) };
    let change = RecordedWatchEvent { revision, object: object.metadata.name.unwrap_or_default(), value };
    Ok((Some(change), revision))
}

/// Waits until every watch client has reached `revision`.
///
/// # Errors
/// Fails after `within` and names a client that is behind.
pub async fn wait_for_watchers(history: &Recorder, revision: ObservedRevision, within: Duration) -> Result<()> {
    let since = Instant::now();
    loop {
        let behind = {
            let record = history.record();
            let position =
                |followed: &crate::run::history::WatchHistory| followed.parts.last().map_or(0, |part| part.until);
            let behind = record.followers.iter().find(|(_, followed)| position(followed) < revision);
            behind.map(|(name, followed)| (name.clone(), position(followed)))
        };
        let Some((name, position)) = behind else { return Ok(()) };
        if since.elapsed() > within {
            bail!("{name} is at revision {position} and does not see {revision} within {} s", within.as_secs());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
