//! The `configs` workload: clients create, read, list, replace and delete ConfigMaps through any master's API server,
//! and one client watches them while moving between masters. Some reads are `probes`.
//!
//! As with registers, every value is written once. The HTTP status says whether a request certainly succeeded,
//! certainly failed, or has an unknown outcome.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use futures::StreamExt as _;
use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use state::Revision;

use crate::SeededRng;
use crate::probes::{self, Observation, Probe};
use crate::sim::checkers::{RegisterOperation, RegisterResult, SimWatchEvent};
use crate::sim::cluster::{SimCluster, SimMasterProcess};

/// The resource that this workload writes.
pub const RESOURCE: &str = "configmaps";
/// Prefix of the ConfigMaps' names in the history, and the scope name of a list of all of them.
pub const SCOPE: &str = "configmaps/";
const COLLECTION_PATH: &str = "/api/v1/namespaces/default/configmaps";
const WATCHER_NAME: &str = "configmaps/api";
const CLIENTS: usize = 2;
const CONFIGS: u64 = 3;
/// Maximum pause between two requests, in milliseconds.
const THINK_MS: u64 = 500;
/// Range of a watch's timeout, in seconds. A bookmark is sent two seconds before the end.
const WATCH_SECONDS: (u64, u64) = (1, 8);
/// Maximum pause between two watches, in milliseconds.
const WATCH_PAUSE_MS: u64 = 500;

/// Returns whether the ConfigMap with this name belongs to the workload.
pub fn is_workload_config_map(name: &str) -> bool {
    name.strip_prefix('k').is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Returns the value stored in a ConfigMap.
pub fn value(object: &Value) -> String {
    text(object, "/data/v").to_owned()
}

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

/// Returns the `resourceVersion` of an object or list, or 0 if it has none.
fn revision(object: &Value) -> Revision {
    text(object, "/metadata/resourceVersion").parse().unwrap_or_default()
}

/// Returns the name and value of each of the workload's ConfigMaps in a list.
fn items(list: &Value) -> Vec<(String, String)> {
    let all = list.get("items").and_then(Value::as_array).into_iter().flatten();
    let named = all.map(|item| (text(item, "/metadata/name"), item)).filter(|(name, _)| is_workload_config_map(name));
    named.map(|(name, item)| (format!("{SCOPE}{name}"), value(item))).collect()
}

/// Runs the ConfigMap clients and the watcher until the workloads are stopped.
pub async fn run(cluster: Arc<SimCluster>, mut random: SeededRng) {
    let follower = follow(cluster.clone(), random.fork());
    let clients = (1..=CLIENTS).map(|number| {
        let client = ConfigMapClient {
            world: cluster.clone(),
            name: format!("k{number}"),
            random: random.fork(),
            known: BTreeMap::new(),
            write_count: 0,
        };
        client.run()
    });
    tokio::join!(follower, join_all(clients.collect::<Vec<_>>()));
}

struct ConfigMapClient {
    world: Arc<SimCluster>,
    name: String,
    random: SeededRng,
    /// The value and revision of each ConfigMap, as this client last saw it.
    known: BTreeMap<String, (String, Revision)>,
    write_count: u64,
}

impl ConfigMapClient {
    async fn run(mut self) {
        while !self.world.stop_workloads.is_cancelled() {
            let config = format!("k{}", self.random.between(1, CONFIGS + 1));
            let processes = self.world.processes();
            if let Some((_, process)) = self.random.pick(&processes) {
                self.call(process, &config).await;
            }
            self.world.think(self.random.between(0, THINK_MS)).await;
        }
    }

    async fn call(&mut self, process: &SimMasterProcess, config: &str) {
        self.write_count += 1;
        let fresh = format!("{}-{}", self.name, self.write_count);
        let one = format!("{COLLECTION_PATH}/{config}");
        let known = self.known.get(config).cloned();
        let (call, method, path, body) = match (self.random.between(0, 100), known) {
            (0..15, _) => (RegisterOperation::List, Method::GET, COLLECTION_PATH, None),
            (15..25, Some((before, _))) => {
                let patch = probes::swap_patch("v", &before, &fresh);
                (RegisterOperation::Swap(before, fresh), Method::PATCH, one.as_str(), Some(patch))
            }
            (25..45, Some((before, revision))) => {
                let body = object(config, &fresh, Some(revision));
                (RegisterOperation::Swap(before, fresh), Method::PUT, one.as_str(), Some(body))
            }
            (45..65, _) => (
                RegisterOperation::Create(fresh.clone()),
                Method::POST,
                COLLECTION_PATH,
                Some(object(config, &fresh, None)),
            ),
            (65..80, _) => (RegisterOperation::Delete, Method::DELETE, one.as_str(), None),
            _ => (RegisterOperation::Read, Method::GET, one.as_str(), None),
        };
        let name = if call == RegisterOperation::List { SCOPE.to_owned() } else { format!("{SCOPE}{config}") };
        let number = self.world.checker.begin(&self.name, &name, call.clone());
        let (status, response_body) = tokio::select! {
            biased;
            // The connection is lost.
            () = process.shutdown.cancelled() => (0, Value::Null),
            response = process.control_plane.request(method.clone(), path, body.as_ref()) => response,
        };
        if status == 507 {
            self.world.record_over_quota();
        }
        let response = match (method, status) {
            (Method::PATCH, 422) => RegisterResult::RejectedWithoutRevision,
            (Method::PATCH, 409) => RegisterResult::Failed,
            _ => classify_response(&call, status, &response_body),
        };
        match &response {
            RegisterResult::Done(_) | RegisterResult::ValueWithoutRevision(Some(_)) => {
                self.known.insert(config.to_owned(), (value(&response_body), revision(&response_body)));
            }
            RegisterResult::ValueWithoutRevision(None) | RegisterResult::DoneWithoutRevision => {
                drop(self.known.remove(config))
            }
            _ => {}
        }
        let has_written = matches!(response, RegisterResult::Done(_) | RegisterResult::DoneWithoutRevision);
        self.world.checker.end(number, response);

        if has_written {
            let probe = Probe::random(&mut self.random);
            let processes = self.world.processes();
            let mut probes = Vec::new();
            for (_, process) in &processes {
                probes.push(self.probe(probe, process, config));
            }
            join_all(probes).await;
        }
    }

    async fn probe(&self, probe: Probe, process: &SimMasterProcess, config: &str) {
        let call = if probe.reveals_value() { RegisterOperation::Read } else { RegisterOperation::Exists };
        let number = self.world.checker.begin(&self.name, &format!("{SCOPE}{config}"), call);

        let (method, path, body) = probe.request(COLLECTION_PATH, config);
        let (status, body) = tokio::select! {
            biased;
            () = process.shutdown.cancelled() => (0, Value::Null),
            response = process.control_plane.request(method, &path, body.as_ref()) => response,
            () = tokio::time::sleep(probes::TIMEOUT) => (0, Value::Null),
        };

        let response = if matches!(status, 200 | 201) { Ok(&body) } else { Err(status) };
        let result = match probe.observe(response) {
            Observation::Absent => RegisterResult::ValueWithoutRevision(None),
            Observation::Present(object) => RegisterResult::ValueWithoutRevision(Some(value(object))),
            Observation::Nothing => RegisterResult::Failed,
        };
        self.world.checker.end(number, result);
    }
}

fn object(name: &str, value: &str, revision: Option<Revision>) -> Value {
    let mut object = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "default"}, "data": {"v": value},
    });
    if let Some(revision) = revision {
        object["metadata"]["resourceVersion"] = revision.to_string().into();
    }
    object
}

/// Classifies an API response for the history. A 4xx rejection means that nothing was done, and some also show that a
/// precondition failed. A server without a leader, capacity or space reports that it did nothing: 503 or 429 with a
/// retry delay, or 507. Anything else, or no response, is an unknown outcome.
fn classify_response(call: &RegisterOperation, status: u16, body: &Value) -> RegisterResult {
    let retry_after = body.pointer("/details/retryAfterSeconds").is_some();
    match (call, status) {
        (RegisterOperation::Read, 200) => RegisterResult::ValueWithoutRevision(Some(value(body))),
        (RegisterOperation::Read, 404) => RegisterResult::ValueWithoutRevision(None),
        (RegisterOperation::List, 200) => RegisterResult::Listed(items(body), revision(body)),
        (RegisterOperation::Create(_), 201) | (RegisterOperation::Swap(..), 200) => {
            RegisterResult::Done(revision(body))
        }
        (RegisterOperation::Delete, 200) => RegisterResult::DoneWithoutRevision,
        (RegisterOperation::Create(_), 409)
        | (RegisterOperation::Swap(..), 404 | 409)
        | (RegisterOperation::Delete, 404) => RegisterResult::RejectedWithoutRevision,
        // The namespace is missing or terminating, or concurrent writes kept changing the object.
        (_, 403 | 404 | 409 | 507) => RegisterResult::Failed,
        (_, 429 | 503) if retry_after => RegisterResult::Failed,
        _ => RegisterResult::Unknown,
    }
}

/// Watches the ConfigMaps, each time through a random master and resuming where the last watch ended.
async fn follow(cluster: Arc<SimCluster>, mut random: SeededRng) {
    while !cluster.stop_workloads.is_cancelled() {
        let processes = cluster.processes();
        if let Some((_, process)) = random.pick(&processes) {
            let seconds = random.between(WATCH_SECONDS.0, WATCH_SECONDS.1);
            tokio::select! {
                biased;
                () = cluster.stop_workloads.cancelled() => {}
                () = process.shutdown.cancelled() => {}
                () = watch(&cluster, process, seconds) => {}
            }
        }
        cluster.think(random.between(1, WATCH_PAUSE_MS)).await;
    }
}

async fn watch(cluster: &SimCluster, process: &SimMasterProcess, seconds: u64) {
    let position = cluster.checker.watch_position(WATCHER_NAME);
    // A `resourceVersion` of 0 would start at an arbitrary state, so list first.
    if position == 0 {
        return list(cluster, process).await;
    }
    let path = format!(
        "{COLLECTION_PATH}?watch=true&allowWatchBookmarks=true&timeoutSeconds={seconds}&resourceVersion={position}"
    );
    let (status, body) = process.control_plane.request_stream(Method::GET, &path, None).await;
    match status {
        200 => frames(cluster, process, body).await,
        410 => list(cluster, process).await,
        _ => {}
    }
}

/// Lists the ConfigMaps, and records that the watcher skipped the changes before the list's revision.
async fn list(cluster: &SimCluster, process: &SimMasterProcess) {
    let (status, list) = process.control_plane.request(Method::GET, COLLECTION_PATH, None).await;
    if status == 200 {
        cluster.checker.record_watch_gap(WATCHER_NAME, revision(&list));
    }
}

async fn frames(cluster: &SimCluster, process: &SimMasterProcess, body: Body) {
    let mut chunks = body.into_data_stream();
    let mut bytes = Vec::new();
    while let Some(Ok(chunk)) = chunks.next().await {
        bytes.extend_from_slice(&chunk);
        while let Some(end) = bytes.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = bytes.drain(..=end).collect();
            let frame: Value = serde_json::from_slice(&line).unwrap_or_default();
            let object = frame.get("object").unwrap_or(&Value::Null);
            match parse_watch_event(text(&frame, "/type"), object) {
                Some(rows) => cluster.checker.record_watch_events(WATCHER_NAME, rows, revision(object)),
                None if object.get("code") == Some(&json!(410)) => return list(cluster, process).await,
                None => return,
            }
        }
    }
}

/// Converts a watch event into the workload's changes that it reports. Returns `None` for an event that ends the watch.
fn parse_watch_event(kind: &str, object: &Value) -> Option<Vec<SimWatchEvent>> {
    let value = match kind {
        "ADDED" | "MODIFIED" => Some(value(object)),
        "DELETED" => None,
        "BOOKMARK" => return Some(Vec::new()),
        _ => return None,
    };
    let name = text(object, "/metadata/name");
    let revision = revision(object);
    let row = || SimWatchEvent { revision, name: format!("{SCOPE}{name}"), value, violations: Vec::new() };
    Some(is_workload_config_map(name).then(row).into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_classified_as_succeeded_failed_or_unknown() {
        let create = RegisterOperation::Create("b".into());
        let swap = RegisterOperation::Swap("a".into(), "b".into());
        let object = json!({"metadata": {"name": "k1", "resourceVersion": "7"}, "data": {"v": "b"}});
        let list = json!({"metadata": {"resourceVersion": "9"}, "items": [object, {"metadata": {"name": "kube"}}]});
        let retry_after = json!({"details": {"retryAfterSeconds": 1}});
        let all = vec![("configmaps/k1".to_owned(), "b".to_owned())];
        for (call, status, body, expected) in [
            (&create, 201, &object, RegisterResult::Done(7)),
            (&swap, 200, &object, RegisterResult::Done(7)),
            (&RegisterOperation::Delete, 200, &Value::Null, RegisterResult::DoneWithoutRevision),
            (&RegisterOperation::Read, 200, &object, RegisterResult::ValueWithoutRevision(Some("b".into()))),
            (&RegisterOperation::Read, 404, &Value::Null, RegisterResult::ValueWithoutRevision(None)),
            (&RegisterOperation::List, 200, &list, RegisterResult::Listed(all, 9)),
            (&create, 409, &Value::Null, RegisterResult::RejectedWithoutRevision),
            (&swap, 409, &Value::Null, RegisterResult::RejectedWithoutRevision),
            (&swap, 404, &Value::Null, RegisterResult::RejectedWithoutRevision),
            (&RegisterOperation::Delete, 404, &Value::Null, RegisterResult::RejectedWithoutRevision),
            (&RegisterOperation::Delete, 409, &Value::Null, RegisterResult::Failed),
            (&create, 404, &Value::Null, RegisterResult::Failed),
            (&create, 403, &Value::Null, RegisterResult::Failed),
            (&create, 507, &Value::Null, RegisterResult::Failed),
            (&create, 429, &retry_after, RegisterResult::Failed),
            (&swap, 503, &retry_after, RegisterResult::Failed),
            (&swap, 503, &Value::Null, RegisterResult::Unknown),
            (&swap, 504, &retry_after, RegisterResult::Unknown),
            (&swap, 500, &Value::Null, RegisterResult::Unknown),
            (&create, 0, &Value::Null, RegisterResult::Unknown),
        ] {
            assert_eq!(classify_response(call, status, body), expected, "{call:?} {status}");
        }
    }

    #[test]
    fn a_frame_is_a_change_a_bookmark_or_the_end() {
        let object = json!({"metadata": {"name": "k1", "resourceVersion": "7"}, "data": {"v": "b"}});
        let row = |value: Option<&str>| {
            let value = value.map(str::to_owned);
            Some(vec![SimWatchEvent { revision: 7, name: "configmaps/k1".into(), value, violations: Vec::new() }])
        };
        assert_eq!(parse_watch_event("ADDED", &object), row(Some("b")));
        assert_eq!(parse_watch_event("MODIFIED", &object), row(Some("b")));
        assert_eq!(parse_watch_event("DELETED", &object), row(None));
        assert_eq!(parse_watch_event("ADDED", &json!({"metadata": {"name": "kube-root-ca.crt"}})), Some(Vec::new()));
        assert_eq!(parse_watch_event("BOOKMARK", &object), Some(Vec::new()));
        assert_eq!(parse_watch_event("ERROR", &json!({"code": 410})), None);
    }
}
