//! Builds the intents that record Events, like client-go's `EventRecorder`.
//!
//! **Invariant:** an Event never blocks the change that it accompanies.

use objects::kinds::builtin;
use objects::meta;
use serde_json::{Value, json};
use state::{Key, Record, Resource, State};

use crate::object::write::{self, ObjectWriteCategory};
use crate::object::{budget, json, quarantine, record};
use crate::{ReconcileContext, WriteBatch};

/// An Event larger than this many bytes was not written by a controller, and its count is not incremented.
const MAX_EVENT_BYTES: u64 = 64 << 10;
/// Maximum number of characters of its object's name in the name of an Event.
const MAX_BASE_CHARS: usize = 200;
/// Maximum number of an object's Events that are searched.
const MAX_SEARCHED: usize = 64;

/// The type of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventType {
    /// The Event only informs.
    Normal,
    /// The Event reports something that may need attention.
    Warning,
}

impl EventType {
    /// Returns the type as it is stored.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// The source, type, reason and message of an Event to record.
pub struct EventSpec<'a> {
    /// The component that reports the Event, such as `node-controller`.
    pub component: &'a str,
    /// The type of the Event.
    pub event_type: EventType,
    /// The Event's machine-readable reason, such as `FailedCreate`.
    pub reason: &'a str,
    /// The Event's human-readable message.
    pub message: &'a str,
}

/// Returns a stored object as the subject of an Event. An unreadable one is described by its header.
pub fn subject(key: &Key, stored: &Record, cx: &ReconcileContext) -> Option<Value> {
    let kind = cx.kinds.by_resource(&key.group, &key.resource)?;
    Some(quarantine::parse_or_placeholder(kind, stored))
}

/// Returns the intent to record a Normal Event about `object`.
pub fn record_normal_event(
    state: &State,
    object: &Value,
    (component, reason): (&str, &str),
    message: &str,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    record_event(state, object, &EventSpec { component, event_type: EventType::Normal, reason, message }, cx)
}

/// Returns the intent to record a Warning Event about `object`, or `None` if an identical Event exists.
pub fn warn_once(
    state: &State,
    object: &Value,
    (component, reason): (&str, &str),
    message: &str,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    record_event_once(state, object, &EventSpec { component, event_type: EventType::Warning, reason, message }, cx)
}

/// Returns the intent to record an Event about `object`, or `None` if an identical Event exists.
pub fn record_event_once(
    state: &State,
    object: &Value,
    spec: &EventSpec<'_>,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    record_event(state, object, spec, cx).filter(|event| event.keys().all(|key| state.get(key).is_none()))
}

/// Returns the intent to record an Event about `object`. The Event's name is derived from its content, so recording
/// it again increments its count.
///
/// Returns `None` if the namespace or the store accepts no new objects, so that an Event never blocks the change that
/// it accompanies.
pub fn record_event(
    state: &State,
    object: &Value,
    spec: &EventSpec<'_>,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    build(state, object, spec, None, cx)
}

/// Like [`record_event`], with the fields of the `events.k8s.io` API, which kube-scheduler uses: an `action`, an
/// `eventTime` and a `series` in place of `source`, the timestamps and `count`.
pub fn record_action(
    state: &State,
    object: &Value,
    spec: &EventSpec<'_>,
    action: &str,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    build(state, object, spec, Some(action), cx)
}

/// Returns whether a controller has recorded an Event with this message about a namespaced object of this name.
pub(crate) fn exists(state: &State, object: &Key, message: &str) -> bool {
    let base: String = object.name.chars().take(MAX_BASE_CHARS).collect();
    let start = record::key(&builtin::EVENT, &object.namespace, &format!("{base}.0"));
    let suffix = format!("{:08x}", json::fnv32(message.as_bytes()));

    let events = state.list_after(Resource::of(&start), Some(&start.namespace), Some(&start));
    let mut own = events.take(MAX_SEARCHED).take_while(|(key, _)| key.name.starts_with(&start.name));
    own.any(|(key, _)| key.name.ends_with(&suffix))
}

fn build(
    state: &State,
    object: &Value,
    spec: &EventSpec<'_>,
    action: Option<&str>,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let spec = EventSpec { message: json::truncated(spec.message), ..*spec };
    let namespace = match meta::namespace(object) {
        "" => "default",
        namespace => namespace,
    };
    let owner_namespace = state.get(&Key::namespace(namespace))?;
    let full = state.quota() != 0 && state.memory_bytes() > state.quota();
    if owner_namespace.header.deletion_ms != 0 || full {
        return None;
    }
    let uid = match (meta::uid(object), json::text(object, "kind")) {
        // Kubernetes uses a Node's name as its UID here, and kubectl searches for both.
        (uid, _) if !uid.is_empty() => uid,
        _ => meta::name(object),
    };
    let identity = format!("{uid}/{}/{}/{}/{}", spec.component, spec.event_type.as_str(), spec.reason, spec.message);
    let base: String = meta::name(object).chars().take(MAX_BASE_CHARS).collect();
    // kubectl sorts the Events of one second by name. The leading 0 puts `Scheduled` before the kubelet's Events, which
    // are named by time.
    let all = json::fnv32(identity.as_bytes()) >> 4;
    let message = json::fnv32(spec.message.as_bytes());
    let name = format!("{base}.0{all:07x}{message:08x}");
    let key = record::key(&builtin::EVENT, namespace, &name);
    if let Some(current) = state.get(&key) {
        if current.stored_bytes() > MAX_EVENT_BYTES {
            return None;
        }
        let mut event = record::parse_or_skip(current)?;
        let (count, time, now) = match action {
            Some(_) => ("series.count", "series.lastObservedTime", cx.micro_time()),
            None => ("count", "lastTimestamp", cx.time()),
        };
        let occurrences = json::count(&event, count).max(1).saturating_add(1);
        json::set(&mut event, count, json::int32(occurrences));
        json::set(&mut event, time, now.into());
        return put(state, &key, &event);
    }
    let mut event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "uid": cx.uid(),
            "creationTimestamp": cx.time(),
        },
        "involvedObject": {
            "apiVersion": json::text(object, "apiVersion"),
            "kind": json::text(object, "kind"),
            "name": meta::name(object),
            "namespace": meta::namespace(object),
            "uid": uid,
            "resourceVersion": meta::resource_version(object),
        },
        "type": spec.event_type.as_str(),
        "reason": spec.reason,
        "message": spec.message,
        "reportingComponent": spec.component,
    });
    if let Some(action) = action {
        // In whole seconds, so that it does not sort after the kubelet's Events of the same second.
        event["eventTime"] = meta::format_micro_time(objects::typed::time(cx.now).0).into();
        (event["action"], event["reportingInstance"]) = (action.into(), spec.component.into());
    } else {
        (event["firstTimestamp"], event["lastTimestamp"]) = (cx.time().into(), cx.time().into());
        (event["source"], event["count"]) = (json!({ "component": spec.component }), 1.into());
    }
    put(state, &key, &event)
}

/// Returns the intent to store an Event, or `None` if it would exceed a quota of its namespace.
fn put(state: &State, key: &Key, event: &Value) -> Option<WriteBatch> {
    let encoded = write::encode(&builtin::EVENT, event).and_then(|put| {
        budget::check_size(&put)?;
        budget::check_quota(state, &put).map(|()| put)
    });
    // An Event that cannot be stored is left out on purpose; see `record_event`.
    let current = state.get(key).map(|current| &**current);
    write::put_if_changed(key, current, Ok(encoded.ok()?), ObjectWriteCategory::Event)
}
