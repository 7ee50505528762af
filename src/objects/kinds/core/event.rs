//! Event: a report of something that happened to an object. Events are kept for an hour.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use serde_json::Value;

use crate::kinds::validation::{metadata, status};
use crate::kinds::{BuiltinKind, HeaderFields, KindCodec, KindStrategy, TableColumn, table};
use crate::{FieldError, FieldErrors, FieldRef, meta, names};

/// Maximum size of `reportingInstance`, `action` and `reason` of an Event that has an `eventTime`, in bytes each.
const MAX_WORD_BYTES: usize = 128;
/// Maximum size of the message of an Event that has an `eventTime`, in bytes.
const MAX_MESSAGE_BYTES: usize = 1024;
/// Fields that an update through `events.k8s.io` cannot change, by their stored names.
const IMMUTABLE_FIELDS: &[&str] = &[
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
];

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
        event_fields::TYPE,
    ],
    columns: COLUMNS,
    strategy: KindStrategy {
        typed: KindCodec::of::<Event>(),
        validate_name: names::path_segment,
        validate: |new, old, errors| status::ratchet(new, old, errors, validate),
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
    /// The Event's type, `Normal` or `Warning`.
    pub const TYPE: &str = "type";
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
    for field in ["reportingComponent", event_fields::TYPE] {
        fields.insert(field.into(), meta::text(object, &[field]).into());
    }
    let seen = last_seen(object).map_or(0, |time| time.as_millisecond());
    fields.insert(event_fields::LAST_SEEN.into(), seen.to_string());
}

/// Validates the rules of both API groups. Upstream: `legacyValidateEvent`.
fn validate(event: &FieldRef<'_>, errors: &mut FieldErrors) {
    let involved = event.fields(&["involvedObject", "namespace"]);
    let namespace = meta::namespace(event.value);
    let has_event_time = !event.field("eventTime").is_empty();
    // An Event about a cluster-scoped object belongs in the `default` namespace.
    let is_in_namespace = match involved.text() {
        "" => namespace == "default" || (has_event_time && namespace == "kube-system"),
        other => has_event_time || other == namespace,
    };
    if !is_in_namespace {
        errors.push(involved.invalid_value(involved.text(), "does not match event.namespace"));
    }
    if !has_event_time {
        return;
    }
    let controller = event.field("reportingComponent");
    if controller.is_empty() {
        errors.push(controller.required(""));
    }
    controller.check(names::qualified_name, errors);
    for name in ["reportingInstance", "action", "reason", "message"] {
        let at = event.field(name);
        let max = if name == "message" { MAX_MESSAGE_BYTES } else { MAX_WORD_BYTES };
        if at.is_empty() && name != "message" {
            errors.push(at.required(""));
        } else if at.text().len() > max {
            errors.push(at.invalid_value("", format!("can have at most {max} characters")));
        }
    }
}

/// Adds the stricter rules of `events.k8s.io/v1` to the errors of an Event in its stored form. Upstream:
/// `ValidateEventCreate` and `ValidateEventUpdate`.
pub(crate) fn validate_strictly(new: &Value, old: Option<&Value>, found: &mut Vec<FieldError>) {
    let new = FieldRef::root(new);
    let old = old.map(FieldRef::root);
    let mut errors = FieldErrors::default();
    errors.extend(found.drain(..));
    status::ratchet(&new, old.as_ref(), &mut errors, |event, errors| {
        for finalizer in event.fields(&["metadata", "finalizers"]).items() {
            metadata::validate_finalizer_domain(finalizer.text(), &finalizer, errors);
        }
    });
    let series = new.field("series");
    if series.is_set() && old.as_ref().is_none_or(|old| old.field("series").value != series.value) {
        if series.field("count").int().unwrap_or(0) < 2 {
            errors.push(series.field("count").invalid_value("", "should be at least 2"));
        }
        if series.field("lastObservedTime").is_empty() {
            errors.push(series.field("lastObservedTime").required(""));
        }
    }
    match old {
        None => validate_strict_create(&new, &mut errors),
        Some(old) => {
            for field in IMMUTABLE_FIELDS {
                let now = new.field(field);
                let before = old.field(field);
                if !meta::semantic_eq(now.value, before.value)
                    || (*field == "related" && now.is_set() != before.is_set())
                {
                    errors.push(now.invalid("field is immutable"));
                }
            }
        }
    }
    *found = errors.into_vec();
    for error in found.iter_mut().filter(|error| error.field == "reportingComponent") {
        error.field = "reportingController".to_owned();
    }
}

fn validate_strict_create(event: &FieldRef<'_>, errors: &mut FieldErrors) {
    metadata::validate_generate_name(&event.fields(&["metadata", "generateName"]), names::subdomain, errors);
    let name = event.fields(&["metadata", "name"]);
    if !name.is_empty() {
        name.check(names::subdomain, errors);
    }
    if event.field("eventTime").is_empty() {
        errors.push(event.field("eventTime").required(""));
    }
    let kind = event.field("type");
    if !matches!(kind.text(), "Normal" | "Warning") {
        errors.push(kind.invalid_value("", format!("has invalid value: {}", kind.text())));
    }
    for at in ["firstTimestamp", "lastTimestamp", "count", "source"].map(|field| event.field(field)) {
        if !at.is_empty() {
            errors.push(at.invalid_value("", "needs to be unset"));
        }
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
