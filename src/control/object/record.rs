//! Converts between API objects (the `objects` crate) and stored records (the `state` crate).
//!
//! ```text
//! {"apiVersion":…,"kind":…,"metadata":{"resourceVersion":        body[..split]
//!                                                        "42"    spliced in by Record::write_json
//!                              ,"managedFields":[…]              spliced in too, if there are any
//!                                                ,"name":…}…}    body[split..]
//! ```
//!
//! No other code builds headers or bodies. The `encryption` module encrypts Secrets between [`put`] and the store, and
//! decrypts them between the store and [`parse`]. The `private` module likewise hides hactl's own annotations.
//!
//! # Unreadable objects
//!
//! A record that is damaged or quarantined cannot be read. What that means for a plan depends on the object's role:
//!
//! - **The plan is about the object, or would be wrong without it.** Use [`parse`], [`decode`] or [`read`] and
//!   propagate the [`DecodeError`]. [`Controller::reconcile_within_budget`](crate::Controller::reconcile_within_budget)
//!   then makes none of the plan's writes, records a `FailedReconcile` Event and retries.
//! - **Any other object is skipped.** It is not changed, it is no evidence for an irreversible step, and it does not
//!   hold up its neighbours. Use [`parse_or_skip`], [`decode_or_skip`] or [`read_or_skip`], which are the only places
//!   that drop the error.
//!
//! **Invariant:** `parse_complete(put(object))` equals the object, except for `resourceVersion`, which is the record's
//! revision, and for zero values, which are stored as Go encodes them.

use bytes::Bytes;
use objects::apply::DetachedManagedFields;
use objects::quarantine::{Quarantined, planted};
use objects::schema::QuantityNormalization;
use objects::size::MAX_STORED_DEPTH;
use objects::typed::{DecodeError, TypedApiObject, TypedJson, parse_json};
use objects::{FieldError, FieldErrorType, Kind, meta, quota};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value};
use state::resource::{PODS, RESOURCE_QUOTAS, SECRETS};
use state::{Key, PutObjectOp, Record, RecordHeader, StoredOwnerReference, namespace_quota};

use crate::object::header::ObjectHeader;
use crate::object::{encryption, private, quarantine, resource_of};

/// Builds the put operation for a complete JSON object, whose `metadata` gives its key. The body excludes
/// `resourceVersion`, which the store adds, and `managedFields`, which are stored separately.
///
/// # Errors
/// Fails if the object has no name, is namespaced but has no namespace, or is nested too deeply.
pub fn put(kind: &Kind, object: &Value) -> Result<PutObjectOp, FieldError> {
    let name = meta::name(object);
    let namespace = meta::namespace(object);
    if name.is_empty() {
        return Err(FieldError::new("metadata.name", FieldErrorType::Required, "name or generateName is required"));
    }
    if kind.namespaced && namespace.is_empty() {
        return Err(FieldError::new("metadata.namespace", FieldErrorType::Required, ""));
    }
    check_depth(object)?;
    let normalized = normalized(kind, object);
    let stored = normalized.as_ref().unwrap_or(object);
    let unwritable = |error: serde_json::Error| {
        FieldError::new("", FieldErrorType::Invalid, format!("cannot be written as JSON: {error}"))
    };
    // A custom object keeps its own version.
    let own_version = stored["apiVersion"].as_str().filter(|_| kind.is_custom());
    let (body, split) = body(own_version.unwrap_or(&kind.api_version()), &kind.kind, stored).map_err(unwritable)?;
    let managed_fields = match meta::at(object, &["metadata", "managedFields"]) {
        Some(fields) if !meta::is_empty(fields) => serde_json::to_vec(fields).map_err(unwritable)?,
        _ => Vec::new(),
    };
    Ok(PutObjectOp {
        key: key(kind, namespace, name),
        header: header(kind, stored),
        body: body.into(),
        split,
        managed_fields: managed_fields.into(),
    })
}

/// Returns a copy of an object with the zero values that Go encodes and without `managedFields`, or `None` if it has
/// that form or its kind has free-form content. Quantities keep their text, so that writing a status changes no
/// template.
fn normalized(kind: &Kind, object: &Value) -> Option<Value> {
    let schema = kind.fixed_schema().filter(|schema| !schema.is_normalized(object))?;
    let without = |value: &Value, left_out: &str| -> Value {
        let members = value.as_object().into_iter().flatten().filter(|(name, _)| *name != left_out);
        members.map(|(name, value)| (name.clone(), value.clone())).collect()
    };
    let mut copy = without(object, "metadata");
    meta::set(&mut copy, &["metadata"], without(&object["metadata"], "managedFields"));
    schema.normalize(&mut copy, QuantityNormalization::Unchanged);
    Some(copy)
}

/// Rejects an object that is too deep to be parsed inside a list or another document. The error names the first two
/// levels of the path, such as `metadata.managedFields`.
fn check_depth(object: &Value) -> Result<(), FieldError> {
    fn deep_member(value: &Value, levels: usize) -> Option<(&String, &Value)> {
        value.as_object()?.iter().find(|(_, member)| is_deeper(member, levels - 1))
    }

    let Some((outer, value)) = deep_member(object, MAX_STORED_DEPTH) else { return Ok(()) };
    let field = match deep_member(value, MAX_STORED_DEPTH - 1) {
        Some((inner, _)) => format!("{outer}.{inner}"),
        None => outer.clone(),
    };
    Err(too_deep(&field))
}

fn too_deep(field: &str) -> FieldError {
    FieldError::new(field, FieldErrorType::Invalid, format!("is nested more than {MAX_STORED_DEPTH} levels deep"))
}

fn is_deeper(value: &Value, levels: usize) -> bool {
    match value {
        Value::Object(map) => levels == 0 || map.values().any(|value| is_deeper(value, levels - 1)),
        Value::Array(list) => levels == 0 || list.iter().any(|value| is_deeper(value, levels - 1)),
        _ => false,
    }
}

/// Maximum size of an object's JSON, including managed fields, in bytes.
pub const MAX_OBJECT_BYTES: usize = 1536 * 1024;

/// Header field of a custom object with the [`objects::CustomResource::schema_hash`] under which it was
/// pruned and defaulted.
pub const SCHEMA_HASH_FIELD: &str = "schemaHash";

/// Builds the record that a put operation stores at `revision`.
pub fn from_put(put: PutObjectOp, revision: u64) -> Record {
    let PutObjectOp { header, body, split, managed_fields, .. } = put;
    Record { header, body, split, managed_fields, created: revision, revision }
}

/// Calls `parse` with a record's JSON without `managedFields`, and attributes a crash meanwhile to the record.
///
/// # Errors
/// Fails if the record is quarantined.
pub(crate) fn parse_with<T>(record: &Record, parse: impl FnOnce(&[u8]) -> T) -> Result<T, Quarantined> {
    guarded(record, || parse(&private::json(record)))
}

fn guarded<T>(record: &Record, parse: impl FnOnce() -> T) -> Result<T, Quarantined> {
    let suspect = quarantine::suspect(record);
    if suspect.is_quarantined() {
        return Err(Quarantined(ObjectHeader::new(record).name().to_owned()));
    }

    let _scope = suspect.enter();
    planted::abort_if_marked(&record.body, planted::MASTER_MARKER);
    Ok(parse())
}

/// Parses a record as API clients see it: with `managedFields`, and without private annotations. Returns `None` if it
/// is damaged or quarantined.
pub(super) fn parse_public(record: &Record) -> Option<Value> {
    guarded(record, || parse_json(&record.json()).ok()).ok()?
}

/// Deserializes a record as API clients see it, but without `managedFields`. Returns `None` if it is damaged, is
/// quarantined or does not match the type.
pub fn parse_public_body<T: DeserializeOwned>(record: &Record) -> Option<T> {
    guarded(record, || serde_json::from_slice(&record.json_without_managers()).ok()).ok()?
}

/// Appends the JSON of a record's `metadata` as API clients see it, with `revision` as its resourceVersion. It reads
/// nothing after the metadata. Returns `None`, and appends nothing, if the metadata is damaged.
pub fn write_metadata(record: &Record, revision: u64, out: &mut Vec<u8>) -> Option<()> {
    let members = record.body.get(record.split as usize..)?;
    let mut rest = members;
    while !rest.starts_with(b"}") {
        let after_name = skip_value(rest.strip_prefix(b",")?)?;
        rest = skip_value(after_name.strip_prefix(b":")?)?;
    }

    out.extend_from_slice(b"{\"resourceVersion\":\"");
    out.extend_from_slice(revision.to_string().as_bytes());
    out.push(b'"');
    if !record.managed_fields.is_empty() {
        out.extend_from_slice(b",\"managedFields\":");
        out.extend_from_slice(&record.managed_fields);
    }
    out.extend_from_slice(&members[..=members.len() - rest.len()]);
    Some(())
}

/// Returns what follows the JSON value at the start of `json`, or `None` if that is malformed.
fn skip_value(json: &[u8]) -> Option<&[u8]> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    json.get(values.byte_offset()..)
}

fn undecodable<T: TypedJson>(error: Quarantined) -> DecodeError {
    DecodeError { type_name: T::TYPE_NAME, reason: error.to_string() }
}

/// Parses a record into its JSON object. Like the typed readers, it leaves out `managedFields`, which are a third of a
/// pod and which the write path maintains.
///
/// # Errors
/// Fails if the record is damaged or quarantined.
pub fn parse(record: &Record) -> Result<Value, DecodeError> {
    match parse_with(record, parse_json) {
        Ok(parsed) => parsed.map_err(|error| damaged(record, &error)),
        Err(quarantined) => Err(DecodeError { type_name: "JSON", reason: quarantined.to_string() }),
    }
}

/// Like [`parse`], with `managedFields`, as admission sees the object. It is not for responses.
///
/// # Errors
/// Fails if the record is damaged or quarantined.
pub fn parse_complete(record: &Record) -> Result<Value, DecodeError> {
    let mut object = parse(record)?;
    if !record.managed_fields.is_empty() {
        let _scope = quarantine::suspect(record).enter();
        let entries = parse_json(&record.managed_fields).map_err(|error| damaged(record, &error))?;
        meta::set(&mut object, &["metadata", "managedFields"], entries);
    }
    Ok(object)
}

fn damaged(record: &Record, error: &serde_json::Error) -> DecodeError {
    DecodeError { type_name: "JSON", reason: format!("{} is damaged: {error}", ObjectHeader::new(record).name()) }
}

/// Returns whether a field manager owns a field or map key of this name, at any depth.
pub(crate) fn has_owner(record: &Record, name: &str) -> bool {
    std::str::from_utf8(&record.managed_fields).is_ok_and(|entries| entries.contains(&format!("\"f:{name}\":")))
}

/// Encodes the `managedFields` for the record of an object that does not contain them.
///
/// # Errors
/// Fails if they are nested too deeply.
pub fn encode_managed_fields(entries: &DetachedManagedFields) -> Result<Bytes, FieldError> {
    entries.encode().map(Bytes::from).ok_or_else(|| too_deep("metadata.managedFields"))
}

/// Reads a record as its `k8s-openapi` struct, for editing or for access to its raw JSON.
///
/// # Errors
/// Fails if the record is damaged, is quarantined or holds another kind.
pub fn read<T: TypedJson>(record: &Record) -> Result<TypedApiObject<T>, DecodeError> {
    parse_with(record, TypedApiObject::from_slice).map_err(undecodable::<T>)?
}

/// Reads a record as its `k8s-openapi` struct, which lacks unknown fields and must not be written back.
///
/// # Errors
/// Fails if the record is damaged, is quarantined or holds another kind.
pub fn decode<T: TypedJson>(record: &Record) -> Result<T, DecodeError> {
    parse_with(record, T::from_slice).map_err(undecodable::<T>)?
}

/// Like [`parse`], for an object that is [skipped](self#unreadable-objects) if it is unreadable.
pub fn parse_or_skip(record: &Record) -> Option<Value> {
    parse(record).ok()
}

/// Like [`read`], for an object that is [skipped](self#unreadable-objects) if it is unreadable.
pub fn read_or_skip<T: TypedJson>(record: &Record) -> Option<TypedApiObject<T>> {
    read(record).ok()
}

/// Like [`decode`], for an object that is [skipped](self#unreadable-objects) if it is unreadable.
pub fn decode_or_skip<T: TypedJson>(record: &Record) -> Option<T> {
    decode(record).ok()
}

/// Deserializes a record into a typed struct, or returns `None` if it is quarantined or does not match the type.
/// For a `k8s-openapi` struct use [`decode`], which does not compile its decoder again.
pub fn typed<T: DeserializeOwned>(record: &Record) -> Option<T> {
    parse_with(record, |json| serde_json::from_slice(json).ok()).ok()?
}

/// Returns whether a record's JSON contains `word`. It is a cheap filter before a parse, and must decide nothing.
pub(crate) fn mentions(record: &Record, word: &str) -> bool {
    str::from_utf8(&record.body).is_ok_and(|body| body.contains(word))
}

/// Returns the storage key of an object. The namespace is ignored for cluster-scoped kinds.
pub fn key(kind: &Kind, namespace: &str, name: &str) -> Key {
    resource_of(kind).key(if kind.namespaced { namespace } else { "" }, name)
}

fn fields(kind: &Kind, object: &Value) -> std::collections::BTreeMap<String, String> {
    let mut fields = kind.fields(object);
    if resource_of(kind) == SECRETS {
        fields.extend(
            encryption::key_id_in_object(object).map(|key| (encryption::KEY_ID_FIELD.to_owned(), key.to_owned())),
        );
    }
    let mut uses = kind.quota_usage(object);
    if uses.is_exempt {
        uses.scope_tags.push(namespace_quota::EXEMPT_TAG.to_owned());
    }
    fields.extend(
        uses.amounts
            .into_iter()
            .map(|(resource_name, n)| (format!("{}{resource_name}", namespace_quota::USAGE_PREFIX), n.to_string())),
    );
    if !uses.scope_tags.is_empty() {
        fields.insert(namespace_quota::SCOPE_TAGS_FIELD.to_owned(), uses.scope_tags.join(","));
    }
    if resource_of(kind) == RESOURCE_QUOTAS {
        fields.extend(quota_fields(object));
    }
    fields
}

/// Returns the header fields that hold a ResourceQuota's limits and scopes for the state machine.
fn quota_fields(object: &Value) -> Vec<(String, String)> {
    let limit = |limit: quota::QuotaHardLimit| {
        (format!("{}{}", namespace_quota::LIMIT_PREFIX, limit.name), format!("{} {}", limit.resource, limit.amount))
    };
    let condition = |condition: quota::QuotaScopeRequirement| {
        let not = if condition.negated { "!" } else { "" };
        format!("{not}{}", condition.tags.join("|"))
    };
    let mut fields: Vec<_> = quota::limits(object).into_iter().map(limit).collect();
    let scope: Vec<String> = quota::scope_requirements(object).into_iter().map(condition).collect();
    if !scope.is_empty() {
        fields.push((namespace_quota::SCOPE_FIELD.to_owned(), scope.join(" ")));
    }
    fields
}

fn header(kind: &Kind, object: &Value) -> RecordHeader {
    let millis = |path: &[&str]| meta::time(object, path).map_or(0, |time| time.as_millisecond());
    let pod = resource_of(kind) == PODS;
    RecordHeader {
        uid: meta::uid(object).to_owned(),
        labels: meta::labels(object).into_iter().collect(),
        owners: meta::owners(object)
            .into_iter()
            .map(|owner| StoredOwnerReference {
                uid: owner.uid,
                controller: owner.controller,
                block_deletion: owner.block_owner_deletion,
            })
            .collect(),
        fields: fields(kind, object).into_iter().collect(),
        allocations: kind.allocations(object),
        node: if pod { meta::text(object, &["spec", "nodeName"]).to_owned() } else { String::new() },
        deletion_ms: millis(&["metadata", "deletionTimestamp"]),
        creation_ms: millis(&["metadata", "creationTimestamp"]),
        generation: meta::generation(object),
        finalizers: meta::finalizers(object),
    }
}

/// Serializes an object and returns the body with the offset at which the revision is inserted. Members are sorted by
/// name, so that equal objects have equal bytes and rewriting an object changes nothing.
///
/// Nulls are omitted only in `metadata`.
pub(super) fn body(api_version: &str, kind: &str, object: &Value) -> Result<(Vec<u8>, u32), serde_json::Error> {
    let mut out = Vec::with_capacity(512);
    out.extend_from_slice(b"{\"apiVersion\":");
    serde_json::to_writer(&mut out, api_version)?;
    out.extend_from_slice(b",\"kind\":");
    serde_json::to_writer(&mut out, kind)?;
    out.extend_from_slice(b",\"metadata\":{\"resourceVersion\":");
    let split = u32::try_from(out.len()).unwrap_or(u32::MAX);
    if let Some(metadata) = object.get("metadata").and_then(Value::as_object) {
        for (name, value) in members(metadata, &["resourceVersion", "managedFields"], NullMembers::Omit) {
            out.push(b',');
            member(&mut out, name, value, NullMembers::Omit)?;
        }
    }
    out.push(b'}');
    if let Some(object) = object.as_object() {
        for (name, value) in members(object, &["apiVersion", "kind", "metadata"], NullMembers::Keep) {
            out.push(b',');
            member(&mut out, name, value, NullMembers::Keep)?;
        }
    }
    out.push(b'}');
    Ok((out, split))
}

/// Serializes a value in the canonical form of record bodies, in which equal values have equal bytes.
pub(crate) fn canonical(value: &Value) -> Result<Vec<u8>, serde_json::Error> {
    let mut out = Vec::new();
    write(&mut out, value, NullMembers::Omit)?;
    Ok(out)
}

/// Whether the members of a JSON object whose value is null are serialized.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NullMembers {
    Keep,
    Omit,
}

/// Returns an object's members sorted by name, excluding the names in `without`.
fn members<'a>(map: &'a Map<String, Value>, without: &[&str], nulls: NullMembers) -> Vec<(&'a String, &'a Value)> {
    let is_kept = |value: &Value| nulls == NullMembers::Keep || !value.is_null();
    let mut all = Vec::with_capacity(map.len());
    all.extend(map.iter().filter(|(name, value)| is_kept(value) && !without.contains(&name.as_str())));
    all.sort_unstable_by_key(|(name, _)| *name);
    all
}

fn member(out: &mut Vec<u8>, name: &str, value: &Value, nulls: NullMembers) -> Result<(), serde_json::Error> {
    serde_json::to_writer(&mut *out, name)?;
    out.push(b':');
    write(out, value, nulls)
}

fn write_object<'a>(
    out: &mut Vec<u8>,
    members: impl IntoIterator<Item = (&'a String, &'a Value)>,
    nulls: NullMembers,
) -> Result<(), serde_json::Error> {
    out.push(b'{');
    for (i, (name, value)) in members.into_iter().enumerate() {
        if i > 0 {
            out.push(b',');
        }
        member(out, name, value, nulls)?;
    }
    out.push(b'}');
    Ok(())
}

fn write(out: &mut Vec<u8>, value: &Value, nulls: NullMembers) -> Result<(), serde_json::Error> {
    match value {
        // Most parts of an updated object still have the order in which they were stored.
        Value::Object(map) if nulls == NullMembers::Keep && map.keys().is_sorted() => write_object(out, map, nulls),
        Value::Object(map) => write_object(out, members(map, &[], nulls), nulls),
        Value::Array(list) => {
            out.push(b'[');
            for (i, value) in list.iter().enumerate() {
                if i > 0 {
                    out.push(b',');
                }
                write(out, value, nulls)?;
            }
            out.push(b']');
            Ok(())
        }
        scalar => serde_json::to_writer(out, scalar),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use objects::ServedKindSet;
    use serde_json::json;

    use super::*;

    fn record(object: &Value, kind: &Kind) -> Arc<Record> {
        let put = put(kind, object).expect("complete");
        Arc::new(Record {
            header: put.header,
            body: put.body,
            split: put.split,
            managed_fields: put.managed_fields,
            created: 7,
            revision: 42,
        })
    }

    #[test]
    fn an_object_round_trips_through_a_record() {
        let kind = ServedKindSet::builtin().by_resource("", "pods").expect("built in");
        let mut object = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": "a", "namespace": "b", "uid": "u", "resourceVersion": "3",
                "creationTimestamp": "2026-01-02T03:04:05Z", "labels": {"x": "y"},
                "managedFields": [{"manager": "m"}],
                "ownerReferences": [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "o", "controller": true}],
            },
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "é\"\\"}]},
        });
        let record = record(&object, kind);
        assert_eq!(record.header.node, "n1");
        assert_eq!(
            record.header.owners,
            [StoredOwnerReference { uid: "o".into(), controller: true, block_deletion: false }]
        );
        assert_eq!(record.header.creation_ms, 1_767_323_045_000);
        assert!(!String::from_utf8_lossy(&record.body).contains("managedFields"));
        object["metadata"]["resourceVersion"] = "42".into();
        object["spec"]["containers"][0]["resources"] = json!({});
        object["status"] = json!({});
        assert_eq!(parse_complete(&record), Ok(object));
    }

    #[test]
    fn equal_objects_have_equal_bytes() {
        let kind = ServedKindSet::builtin().by_resource("", "configmaps").expect("built in");
        let one = json!({"metadata": {"name": "a", "namespace": "b", "uid": "u"}, "data": {"x": "1", "y": "2"}});
        let other =
            json!({"data": {"y": "2", "x": "1", "z": null}, "metadata": {"uid": "u", "namespace": "b", "name": "a"}});
        assert_eq!(record(&one, kind).body, record(&other, kind).body);
    }

    #[test]
    fn the_deepest_accepted_object_can_be_parsed() {
        let kind = ServedKindSet::builtin().by_resource("apps", "controllerrevisions").expect("built in");
        let nested = |levels| (0..levels).fold(json!(1), |inner, _| json!([inner]));
        let of = |data| json!({"metadata": {"name": "a", "namespace": "b"}, "data": data});
        let deepest = record(&of(nested(MAX_STORED_DEPTH - 1)), kind);
        assert_eq!(parse(&deepest).expect("readable")["data"], nested(MAX_STORED_DEPTH - 1));
        let error = put(kind, &of(nested(MAX_STORED_DEPTH))).expect_err("too deep");
        assert!(error.message.contains("nested"), "{error}");
    }

    #[test]
    fn objects_without_a_name_are_rejected() {
        let kind = ServedKindSet::builtin().by_resource("", "pods").expect("built in");
        let error = put(kind, &json!({"metadata": {"namespace": "x"}})).expect_err("no name");
        assert_eq!(error.field, "metadata.name");
    }
}
