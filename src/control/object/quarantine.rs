//! Applies [`objects::quarantine`] to stored records.
//!
//! A quarantined record keeps its header, so it still counts for selectors, quotas, endpoints and replicas.
//!
//! **Invariant:** its body is never parsed ([`record`]) and never replaced ([`super::write`]).

use std::collections::BTreeSet;

use objects::quarantine::{self, Quarantined, Suspect};
use objects::{FieldError, Kind};
use serde_json::{Value, json};
use state::resource::PODS;
use state::{Key, Record, Resource, State};

use crate::object::header::ObjectHeader;
use crate::object::{query, record, resource_of};

/// The annotation by which a client can tell a placeholder from the real object. It is never stored.
const PLACEHOLDER_ANNOTATION: &str = "hactl.io/quarantined";

/// Returns the identity under which a crash is attributed to a record.
pub fn suspect(record: &Record) -> Suspect {
    let controller = query::controller_of(record).unwrap_or_default();
    Suspect::new(&record.header.uid, controller, ObjectHeader::new(record).namespace())
}

/// Like [`suspect`] for the object with this key, which need not exist.
pub fn suspect_at(state: &State, key: &Key) -> Suspect {
    state.get(key).map_or(Suspect::NONE, |record| suspect(record))
}

/// Returns whether a record is quarantined.
pub fn contains(record: &Record) -> bool {
    quarantine::is_active() && suspect(record).is_quarantined()
}

/// Checks that the object with this key can be processed, if it exists.
///
/// # Errors
/// Fails if it is quarantined.
pub fn check(state: &State, key: &Key) -> Result<(), Quarantined> {
    if quarantine::is_active() && suspect_at(state, key).is_quarantined() {
        return Err(Quarantined(key.to_string()));
    }
    Ok(())
}

/// Like [`check`] for all objects of a resource in one namespace, which is empty for a cluster-scoped resource.
///
/// # Errors
/// Returns the first one that is quarantined.
pub fn check_all(state: &State, resource: Resource<'_>, namespace: &str) -> Result<(), Quarantined> {
    if !quarantine::is_active() {
        return Ok(());
    }
    match state.list(resource, Some(namespace)).find(|(_, record)| contains(record)) {
        Some((key, _)) => Err(Quarantined(key.to_string())),
        None => Ok(()),
    }
}

/// Returns the keys of the quarantined objects that exist.
pub fn list(state: &State) -> BTreeSet<Key> {
    let quarantine = quarantine::snapshot();
    let objects = quarantine.objects.iter().filter_map(|uid| state.by_uid(uid));
    let dependents = quarantine.controllers.iter().flat_map(|(uid, _)| state.dependents(uid));
    let dependents = dependents.filter(|(_, record)| contains(record)).map(|(key, _)| key);
    objects.chain(dependents).cloned().collect()
}

/// Returns a record with only the identity and creation time of a quarantined one. It can be parsed.
///
/// # Errors
/// Fails if the header lacks the object's name.
pub fn placeholder(kind: &Kind, record: &Record) -> Result<Record, FieldError> {
    let object = placeholder_object(kind, record);
    let mut placeholder = record::from_put(record::put(kind, &object)?, record.revision);
    // Without a UID in its header, the placeholder is not quarantined itself.
    placeholder.header.uid.clear();
    Ok(placeholder)
}

/// Parses a record for clients. An unreadable one yields its [`placeholder`], so that no list fails or omits it.
pub fn parse_or_placeholder(kind: &Kind, record: &Record) -> Value {
    if let Some(object) = record::parse_public(record) {
        return object;
    }

    let mut object = placeholder_object(kind, record);
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind.as_str().into();
    object["metadata"]["resourceVersion"] = record.revision.to_string().into();
    object
}

fn placeholder_object(kind: &Kind, record: &Record) -> Value {
    let header = ObjectHeader::new(record);
    let created = jiff::Timestamp::from_millisecond(record.header.creation_ms).ok();
    let mut object = json!({"metadata": {
        "name": header.name(),
        "namespace": kind.namespaced.then(|| header.namespace()),
        "uid": record.header.uid,
        "creationTimestamp": created,
        "annotations": {PLACEHOLDER_ANNOTATION: "true"},
    }});
    if resource_of(kind) == PODS {
        object["spec"] = json!({"nodeName": record.header.node});
        object["status"] = json!({"phase": "Unknown", "reason": "Quarantined"});
    }

    object
}
