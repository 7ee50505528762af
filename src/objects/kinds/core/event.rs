//! Event: a report of something that happened to an object. Events are kept for an hour.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use serde_json::Value;

use crate::kinds::{BuiltinKind, HeaderFields, KindStrategy, TableColumn, TypeErasedKindCodec, table};
use crate::{FieldErrors, JsonFieldPathAndValue, meta};

static COLUMNS: &[TableColumn] = &[
    table::column("Last Seen", "string", 0, "The time at which the most recent occurrence of this event was recorded."),
    table::column("Type", "string", 0, "Type of this event (Normal, Warning), new types could be added in the future"),
    table::column(
        "Reason",
        "string",
        0,
        "This should be a short, machine understandable string that gives the reason for the transition into the object's current status.",
    ),
    table::column("Object", "string", 0, "The object that this event is about."),
    table::column("Subobject", "string", 1, "The part of the object that this event is about."),
    table::column(
        "Source",
        "string",
        1,
        "The component reporting this event. Should be a short machine understandable string.",
    ),
    table::column("Message", "string", 0, "A human-readable description of the status of this operation."),
    table::column("First Seen", "string", 1, "The time at which the event was first recorded."),
    table::column("Count", "string", 1, "The number of times this event has occurred."),
    TableColumn { priority: 1, ..table::NAME },
];

pub(crate) const KIND: BuiltinKind = BuiltinKind {
    kind: "Event",
    plural: "events",
    singular: "event",
    short_names: &["ev"],
    create_on_update: true,
    selectable_fields: &[
        "involvedObject.kind",
        "involvedObject.namespace",
        "involvedObject.name",
        event_fields::INVOLVED_UID,
        "involvedObject.apiVersion",
        "involvedObject.resourceVersion",
        "involvedObject.fieldPath",
        event_fields::REASON,
        "reportingComponent",
        "source",
        "type",
    ],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: TypeErasedKindCodec::of::<Event>(),
        validate,
        fields,
        row,
        ..KindStrategy::DEFAULT
    },
    ..BuiltinKind::BASE
};

/// Keys of the header fields of an Event that controllers read. They are stored, so they never change.
pub mod event_fields {
    /// The Event's reason.
    pub const REASON: &str = "reason";
    /// The UID of the object that the Event is about.
    pub const INVOLVED_UID: &str = "involvedObject.uid";
    /// The time at which the Event last occurred, in milliseconds since the Unix epoch; 0 if unknown.
    pub const LAST_SEEN: &str = "last-seen";
}

fn fields(object: &Value, fields: &mut HeaderFields) {
    for field in ["kind", "namespace", "name", "apiVersion", "resourceVersion", "fieldPath"] {
        fields.insert(format!("involvedObject.{field}"), meta::text(object, &["involvedObject", field]).into());
    }
    fields.insert(event_fields::INVOLVED_UID.into(), meta::text(object, &["involvedObject", "uid"]).into());
    fields.insert(event_fields::REASON.into(), meta::text(object, &["reason"]).into());
    let source = match meta::text(object, &["source", "component"]) {
        "" => meta::text(object, &["reportingComponent"]),
        source => source,
    };
    fields.insert("source".into(), source.into());
    for field in ["reportingComponent", "type"] {
        fields.insert(field.into(), meta::text(object, &[field]).into());
    }
    let seen = last_seen(object).map_or(0, |time| time.as_millisecond());
    fields.insert(event_fields::LAST_SEEN.into(), seen.to_string());
}

fn validate(new: &JsonFieldPathAndValue<'_>, _old: Option<&JsonFieldPathAndValue<'_>>, errors: &mut FieldErrors) {
    let involved = new.fields(&["involvedObject", "namespace"]);
    let namespace = new.fields(&["metadata", "namespace"]).text();
    // An Event about a cluster-scoped object belongs in the `default` namespace.
    let expected_namespace = if involved.is_empty() { "default" } else { involved.text() };
    if expected_namespace != namespace && !(involved.is_empty() && namespace == "kube-system") {
        errors.push(involved.invalid("does not match event.namespace"));
    }
}

fn first_timestamp(object: &Value, paths: &[&[&str]]) -> Option<Timestamp> {
    paths.iter().find_map(|path| meta::time(object, path))
}

fn last_seen(object: &Value) -> Option<Timestamp> {
    first_timestamp(object, &[&["series", "lastObservedTime"], &["lastTimestamp"], &["eventTime"], &["firstTimestamp"]])
}

fn row(object: &Value, now: Timestamp) -> Vec<Value> {
    let ago = |time: Option<Timestamp>| match time {
        Some(time) => table::human_duration(now.duration_since(time).as_secs()),
        None => "<unknown>".to_owned(),
    };
    let first = first_timestamp(object, &[&["firstTimestamp"], &["eventTime"]]);
    let text = |path: &[&str]| meta::text(object, path).to_owned();
    let kind = text(&["involvedObject", "kind"]).to_lowercase();
    let name = text(&["involvedObject", "name"]);
    let about = if kind.is_empty() { name } else { format!("{kind}/{name}") };
    let either = |path: &[&str], other: &[&str]| match text(path) {
        one if one.is_empty() => text(other),
        one => one,
    };
    let component = either(&["source", "component"], &["reportingComponent"]);
    let source = match either(&["source", "host"], &["reportingInstance"]) {
        host if host.is_empty() => component,
        host => format!("{component}, {host}"),
    };
    let count = match meta::int(object, &["series", "count"]) {
        Some(count) => count,
        None => meta::int(object, &["count"]).filter(|n| *n > 0).unwrap_or(1),
    };
    vec![
        ago(last_seen(object).or(first)).into(),
        text(&["type"]).into(),
        text(&["reason"]).into(),
        about.into(),
        text(&["involvedObject", "fieldPath"]).into(),
        source.into(),
        text(&["message"]).trim().into(),
        ago(first).into(),
        count.into(),
        table::name(object),
    ]
}
