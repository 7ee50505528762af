//! Records Kubernetes Events about this node and its pods. Identical Events are aggregated into one object with a
//! count.
//!
//! **Invariant:** memory use is limited by `MAX_CACHE_ENTRIES`, and each pod's rate by `BURST` and then one Event per
//! `REFILL_SECONDS`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use parking_lot::Mutex;
use serde_json::json;

use crate::client::outbox::Outbox;
use crate::runtime::ContainerRole;
use crate::spec::{podspec, roles};

const MAX_CACHE_ENTRIES: usize = 1024;
/// Maximum bytes of the involved object's name that are used in an Event's name, which is limited to 253.
const MAX_NAME_PREFIX_BYTES: usize = 236;
/// Longer messages are truncated, so that a few pods do not use up the node's rate of Events at the masters.
const MAX_MESSAGE_BYTES: usize = 2048;
const BURST: u32 = 25;
const REFILL_SECONDS: i64 = 60;

struct AggregatedEvent {
    name: String,
    first: Timestamp,
    last: Timestamp,
    count: u64,
}

#[derive(Default)]
struct EventRecorderState {
    events: BTreeMap<String, AggregatedEvent>,
    /// Rate limit of each pod: the remaining burst and the time of the last refill.
    budgets: BTreeMap<String, (u32, Timestamp)>,
    test_pod_warning: Option<String>,
}

/// Aggregates and rate limits the kubelet's Events, and queues them for the masters.
pub struct EventRecorder {
    node: String,
    outbox: Arc<Outbox>,
    state: Mutex<EventRecorderState>,
}

impl EventRecorder {
    /// Creates a recorder that names `node` as the source of its Events.
    pub fn new(node: &str, outbox: Arc<Outbox>) -> EventRecorder {
        EventRecorder { node: node.to_owned(), outbox, state: Mutex::new(EventRecorderState::default()) }
    }

    /// Records an Event about a pod, or about one of its containers. `kind` is `Normal` or `Warning`.
    pub fn record_pod_event(&self, pod: &core::Pod, container: Option<&str>, kind: &str, reason: &str, message: &str) {
        if podspec::is_test(pod) {
            if kind == "Warning" {
                self.state.lock().test_pod_warning = Some(format!("{reason}: {message}"));
            }
            return;
        }

        let mut object = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "namespace": podspec::namespace(pod),
            "name": podspec::name(pod),
            "uid": podspec::uid(pod),
        });
        if let Some(container) = container {
            let list = match roles::role(pod, container) {
                ContainerRole::Main => "containers",
                ContainerRole::Init | ContainerRole::Sidecar(_) => "initContainers",
                ContainerRole::Ephemeral => "ephemeralContainers",
            };
            object["fieldPath"] = json!(format!("spec.{list}{{{container}}}"));
        }
        self.record(object, podspec::namespace(pod), podspec::name(pod), kind, reason, message);
    }

    /// Returns the newest warning about the test pod since the last call. Its Events are not sent to the masters.
    pub fn take_test_pod_warning(&self) -> Option<String> {
        self.state.lock().test_pod_warning.take()
    }

    /// Records an Event about this Node. `kind` is `Normal` or `Warning`.
    pub fn record_node_event(&self, uid: &str, kind: &str, reason: &str, message: &str) {
        let object = json!({ "kind": "Node", "apiVersion": "v1", "name": self.node, "uid": uid });
        self.record(object, "default", &self.node, kind, reason, message);
    }

    fn record(&self, object: serde_json::Value, namespace: &str, name: &str, kind: &str, reason: &str, message: &str) {
        let now = Timestamp::now();
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)];
        // Pods of two namespaces may have the same name.
        let budget_key = format!("{namespace}/{name}");
        let key = format!("{object}\0{kind}\0{reason}\0{message}");
        let mut state = self.state.lock();
        let (left, since) = state.budgets.get(&budget_key).copied().unwrap_or((BURST, now));
        // A clock that was set back refills the budget too, or it would stay empty.
        let refill = u32::try_from(now.duration_since(since).as_secs().abs() / REFILL_SECONDS).unwrap_or(0);
        let left = left.saturating_add(refill).min(BURST);
        if left == 0 {
            return;
        }
        if state.budgets.len() > MAX_CACHE_ENTRIES {
            state.budgets.clear();
        }
        state.budgets.insert(budget_key, (left - 1, if refill > 0 { now } else { since }));
        if state.events.len() >= MAX_CACHE_ENTRIES && !state.events.contains_key(&key) {
            let oldest = state.events.iter().min_by_key(|(_, entry)| entry.last).map(|(key, _)| key.clone());
            oldest.map(|key| state.events.remove(&key));
        }
        let entry = state.events.entry(key).or_insert_with(|| AggregatedEvent {
            name: format!(
                "{}.{:016x}",
                name[..name.floor_char_boundary(MAX_NAME_PREFIX_BYTES)].trim_end_matches(['.', '-']),
                now.as_nanosecond() as u64
            ),
            first: now,
            last: now,
            count: 0,
        });
        entry.count += 1;
        entry.last = now;
        let second = |at: Timestamp| Timestamp::from_second(at.as_second()).unwrap_or(at).to_string();
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": entry.name, "namespace": namespace },
            "involvedObject": object,
            "type": kind,
            "reason": reason,
            "message": message,
            "count": entry.count,
            "firstTimestamp": second(entry.first),
            "lastTimestamp": second(entry.last),
            "source": { "component": "kubelet", "host": self.node },
            "reportingComponent": "kubelet",
            "reportingInstance": self.node,
        });
        let name = entry.name.clone();
        let bytes = Bytes::from(event.to_string());
        drop(state);
        self.outbox.push_event(name, bytes);
    }
}
