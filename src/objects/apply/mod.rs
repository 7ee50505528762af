//! Server-side apply: tracks which field manager owns each field, and merges applied configurations into objects.
//!
//! ```text
//! apply:    live ─▶ merge the configuration in ─▶ prune what the applier dropped ─▶ conflicts? ─▶ new owners
//! update:   live, new ─▶ compare ─▶ the writer becomes the only owner of the changed fields
//! ```
//!
//! The types come from the [schema](crate::schema) or from a CustomResourceDefinition, and the behaviour follows
//! Kubernetes' field manager.
//!
//! Validation and defaulting of the result are not done here. Objects are not converted; the `managedFields`
//! entries of another served version of a built-in kind are translated when they are read and written.
//!
//! **Invariant:** applying the same configuration again changes nothing, not even a timestamp.

mod compare;
mod conflict;
mod detached;
mod error;
mod managers;
mod merge;
mod mutation;
mod path;
mod prune;
mod schema;
mod set;
#[cfg(test)]
mod tests;
mod text;
mod timestamps;
mod versions;

use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::Value;

use crate::{Kind, meta};
use compare::{FieldDiff, fields};
pub use conflict::{ApplyError, FieldConflict};
pub use detached::DetachedManagedFields;
pub use error::{ItemKeyError, MalformedApplyConfiguration, ManagedFieldsError};
pub use managers::ManagedFieldsOperation;
use managers::{ManagedFields, ManagedFieldsEntry};
pub use mutation::{ApplyMutationError, merge_mutation};
pub use path::{FieldPathElement, JsonScalar};
pub use schema::ApplySchemaType;
use schema::ValueKind;
pub use set::FieldSet;
pub use timestamps::preserve_timestamps_if_unchanged;

/// Annotation in which client-side `kubectl apply` stores the last applied configuration.
pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Field manager whose server-side applies may take over the fields of client-side apply without a conflict.
const KUBECTL_MANAGER: &str = "kubectl";
/// Field manager that is assigned all existing fields on the first apply to an object without `managedFields`.
const BEFORE_FIRST_APPLY_MANAGER: &str = "before-first-apply";
/// Field manager name recorded for a request that gives none.
const UNKNOWN_MANAGER: &str = "unknown";

/// Fields that the server controls and that no field manager owns.
static SERVER_OWNED_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::from_paths(&[
        &["apiVersion"],
        &["kind"],
        &["metadata"],
        &["metadata", "name"],
        &["metadata", "namespace"],
        &["metadata", "uid"],
        &["metadata", "resourceVersion"],
        &["metadata", "generation"],
        &["metadata", "creationTimestamp"],
        &["metadata", "deletionTimestamp"],
        &["metadata", "deletionGracePeriodSeconds"],
        &["metadata", "selfLink"],
        &["metadata", "managedFields"],
    ])
});
/// The API version of CertificateSigningRequests, whose spec no field manager owns, because it cannot change.
const CERTIFICATES_API: &str = "certificates.k8s.io/v1";
static METADATA_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| FieldSet::from_paths(&[&["metadata"]]));
static STATUS_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| FieldSet::from_paths(&[&["status"]]));
/// Fields that a write to the `/status` subresource may change.
static STATUS_WRITABLE_FIELDS: LazyLock<FieldSet> = LazyLock::new(|| {
    FieldSet::from_paths(&[
        &["status"],
        &["metadata", "labels"],
        &["metadata", "annotations"],
        &["metadata", "finalizers"],
    ])
});
const MANAGED_FIELDS: &[&str] = &["metadata", "managedFields"];

/// The context of one write for field management: the object's schema, the field manager, the subresource and the time.
#[derive(Clone, Debug)]
pub struct FieldManagerContext<'a> {
    /// Server-side apply schema of the written object.
    pub schema: ApplySchemaType<'a>,
    /// API group and version of the written object, such as `apps/v1`.
    pub api_version: String,
    /// API group and version of the request, if a built-in kind is not written in its storage version.
    pub served_version: Option<String>,
    /// Whether the kind has a `/status` subresource, so that a write to the main resource cannot change `status`.
    pub has_status: bool,
    /// Path of the only field that the `/scale` subresource can change; empty if the kind cannot be scaled.
    pub replicas_path: &'a [String],
    /// Name of the field manager that makes the write.
    pub manager: &'a str,
    /// Subresource being written, such as `status` or `scale`; empty for the main resource.
    pub subresource: &'a str,
    /// Time to record in the manager's `managedFields` entry.
    pub now: Timestamp,
}

impl<'a> FieldManagerContext<'a> {
    /// Creates the field management context for a write by `manager` to an object of `kind`.
    pub fn new(kind: &'a Kind, manager: &'a str, subresource: &'a str, now: Timestamp) -> FieldManagerContext<'a> {
        let api_version = kind.api_version();
        FieldManagerContext {
            schema: ApplySchemaType::for_kind(kind),
            api_version,
            served_version: None,
            has_status: kind.status,
            replicas_path: kind.scale.as_ref().map(|paths| paths.spec_replicas.as_slice()).unwrap_or_default(),
            manager,
            subresource,
            now,
        }
    }

    /// Restricts `fields` to those that this write's subresource can change.
    fn writable(&self, fields: FieldSet) -> FieldSet {
        match self.subresource {
            "" if self.api_version == CERTIFICATES_API => fields.inside(&METADATA_FIELDS),
            "" if self.has_status => fields.outside(&STATUS_FIELDS),
            "status" if self.schema.is_custom() => fields.inside(&STATUS_FIELDS),
            "status" => fields.inside(&STATUS_WRITABLE_FIELDS),
            "scale" => {
                let replicas: Vec<&str> = self.replicas_path.iter().map(String::as_str).collect();
                fields.inside(&FieldSet::from_paths(&[&replicas]))
            }
            _ => fields,
        }
    }

    fn entry(&self, operation: ManagedFieldsOperation, mut fields: FieldSet) -> ManagedFieldsEntry {
        fields.subtract(&SERVER_OWNED_FIELDS);
        ManagedFieldsEntry {
            manager: if self.manager.is_empty() { UNKNOWN_MANAGER } else { self.manager }.to_owned(),
            operation,
            api_version: self.served_version.as_ref().unwrap_or(&self.api_version).clone(),
            subresource: self.subresource.to_owned(),
            time: Some(self.now),
            fields,
        }
    }

    /// Makes the writer the only owner of the fields that it has added or changed, and drops the removed ones.
    fn take_ownership(&self, managers: &mut ManagedFields, changes: FieldDiff, operation: ManagedFieldsOperation) {
        let FieldDiff { added: mut written, changed, removed } = changes;
        written.extend(&changed);
        managers.remove_fields(&written);
        managers.remove_fields(&removed);

        let own_entry = self.entry(operation, written);
        if !own_entry.fields.is_empty() {
            managers.add(own_entry);
        }
        managers.cap_update_managers();
    }

    fn compare(&self, old: Option<&Value>, new: &Value) -> FieldDiff {
        let zero = old.is_none().then(|| self.schema.zero_object());
        FieldDiff::between(self.schema, old.or(zero.as_ref()), Some(new)).filter(|fields| self.writable(fields))
    }
}

/// Applies a configuration to the live object and returns the result with updated `managedFields`. With `force`, the
/// applier takes over fields that other managers own.
///
/// A field that is null in the configuration becomes owned and empty.
///
/// # Errors
/// Returns an error if the configuration is malformed, or if it conflicts with another manager and `force` is false.
pub fn apply(
    live: Option<&Value>,
    applied: &Value,
    write: &FieldManagerContext<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    let mut managers = live.map(parse_managers).unwrap_or_default();
    let mut new = apply_with(live, applied, write, &mut managers, force)?;
    set_managed_fields(&mut new, &managers);
    preserve_timestamps_if_unchanged(live, &mut new);
    Ok(new)
}

/// Applies a configuration, updates the live object's `managers`, and returns the result without `managedFields`.
fn apply_with(
    live: Option<&Value>,
    applied: &Value,
    write: &FieldManagerContext<'_>,
    managers: &mut ManagedFields,
    force: bool,
) -> Result<Value, ApplyError> {
    validate_configuration(applied, write)?;
    if let Some(live) = live.filter(|_| managers.is_empty()) {
        let before = FieldManagerContext { manager: BEFORE_FIRST_APPLY_MANAGER, ..write.clone() };
        managers.put(before.entry(ManagedFieldsOperation::Update, write.compare(None, live).written()));
    }

    let mut new = merge_and_update_managers(live, applied, write, managers, force)?;
    if write.manager == KUBECTL_MANAGER && !meta::annotation(&new, LAST_APPLIED).is_empty() {
        let mut kept = applied.clone();
        meta::remove(&mut kept, &["metadata", "annotations", LAST_APPLIED]);
        meta::set(&mut new, &["metadata", "annotations", LAST_APPLIED], format!("{kept}\n").into());
    }
    Ok(new)
}

fn validate_configuration(applied: &Value, write: &FieldManagerContext<'_>) -> Result<(), MalformedApplyConfiguration> {
    if !applied.is_object() {
        return Err(MalformedApplyConfiguration::NotAnObject);
    }
    let version = meta::text(applied, &["apiVersion"]);
    if version != write.api_version {
        return Err(MalformedApplyConfiguration::WrongVersion {
            given: version.to_owned(),
            expected: write.api_version.clone(),
        });
    }
    if meta::at(applied, MANAGED_FIELDS).is_some() {
        return Err(MalformedApplyConfiguration::HasManagedFields);
    }
    merge::validate_list_keys(write.schema, applied)
}

/// Parses an object's `managedFields`. Malformed entries yield an empty result.
fn parse_managers(object: &Value) -> ManagedFields {
    ManagedFields::from_json(meta::at(object, MANAGED_FIELDS)).unwrap_or_default()
}

fn merge_and_update_managers(
    live: Option<&Value>,
    applied: &Value,
    write: &FieldManagerContext<'_>,
    managers: &mut ManagedFields,
    force: bool,
) -> Result<Value, ApplyError> {
    let mut new = live.map_or_else(|| applied.clone(), |live| merge::merge(write.schema, live, applied));
    meta::remove(&mut new, MANAGED_FIELDS);
    let applied_fields = || write.writable(fields(write.schema, applied));
    let mut own_entry = write.entry(ManagedFieldsOperation::Apply, applied_fields());
    let (last, last_time) = managers.take(&own_entry).map(|entry| (entry.fields, entry.time)).unwrap_or_default();

    // Most applies set the same fields as the previous one, so there is nothing to prune.
    let has_same_fields = last.has_encoding_of(&own_entry.fields);
    let may_prune = !has_same_fields && !last.is_empty();
    if may_prune {
        let mut owned = managers.owned();
        owned.extend(&applied_fields());
        new = prune::prune(write.schema, new, &last, &owned);
    } else if has_same_fields {
        own_entry.fields = last;
    }

    let comparison = write.compare(live, &new);
    let written = comparison.written();
    if !force {
        let mut conflicts = conflict::conflicts(managers, &written);
        if !conflicts.is_empty() && write.manager == KUBECTL_MANAGER {
            conflicts = conflict::conflicts(managers, &written.difference(&last_applied(live, write)));
        }
        if !conflicts.is_empty() {
            return Err(ApplyError::Conflicts(conflicts));
        }
    }
    managers.remove_fields(&written);
    managers.remove_fields(&comparison.removed);
    if live.is_some() && written.union(&comparison.removed).difference(&SERVER_OWNED_FIELDS).is_empty() {
        own_entry.time = last_time;
    }
    managers.put(own_entry);
    // Pruning can remove an applied empty list or map that used to have content, so merge the configuration in again.
    if may_prune {
        new = merge::merge(write.schema, &new, applied);
    }
    drop_nulls(write.schema, &mut new);
    Ok(new)
}

/// Returns the fields of the last client-side apply that are unchanged in the live object.
fn last_applied(live: Option<&Value>, write: &FieldManagerContext<'_>) -> FieldSet {
    let text = live.map_or("", |live| meta::annotation(live, LAST_APPLIED));
    let Ok(applied) = serde_json::from_str::<Value>(text) else { return FieldSet::default() };
    if meta::text(&applied, &["apiVersion"]) != write.api_version {
        return FieldSet::default();
    }
    let comparison = FieldDiff::between(write.schema, Some(&applied), live);
    fields(write.schema, &applied).difference(&comparison.written()).difference(&comparison.removed)
}

/// Updates the `managedFields` of `new` for a write other than apply: the writer becomes the owner of all fields that
/// differ from `live`.
///
/// On entry, `new` has the entries that the client sent. They replace the live ones, except in a subresource write or
/// if they are missing or malformed. An empty list or a single empty entry clears all entries. An existing object
/// without entries is not tracked until its first apply.
pub fn track_update(live: Option<&Value>, new: &mut Value, write: &FieldManagerContext<'_>) {
    let managers = updated_managers(live, new, write, || live.map(parse_managers).unwrap_or_default());
    set_managed_fields(new, &managers);
}

/// Takes the entries that the client sent out of `new`, and returns those after the write. `kept` gives the live ones.
fn updated_managers(
    live: Option<&Value>,
    new: &mut Value,
    write: &FieldManagerContext<'_>,
    kept: impl FnOnce() -> ManagedFields,
) -> ManagedFields {
    let sent = meta::remove(new, MANAGED_FIELDS);
    let mut managers = match &sent {
        Some(sent) if write.subresource.is_empty() && is_reset(sent) => ManagedFields::default(),
        Some(sent) if write.subresource.is_empty() => {
            ManagedFields::from_json(Some(sent)).ok().filter(|sent| !sent.is_empty()).unwrap_or_else(kept)
        }
        _ => kept(),
    };
    if live.is_none() || !managers.is_empty() {
        write.take_ownership(&mut managers, write.compare(live, new), ManagedFieldsOperation::Update);
    }
    managers
}

fn is_reset(sent: &Value) -> bool {
    match sent.as_array().map(Vec::as_slice) {
        Some([]) => true,
        Some([entry]) => entry.as_object().is_some_and(serde_json::Map::is_empty),
        _ => false,
    }
}

fn set_managed_fields(object: &mut Value, managers: &ManagedFields) {
    match managers.to_json() {
        Some(json) => meta::set(object, MANAGED_FIELDS, json),
        None => drop(meta::remove(object, MANAGED_FIELDS)),
    }
}

/// Removes the nulls that stand for empty fields. Those inside an atomic value are data, and a custom object's schema
/// decides about those outside its `metadata`.
fn drop_nulls(schema_type: ApplySchemaType<'_>, value: &mut Value) {
    match (schema_type.shape([Some(&*value)]), value) {
        (ValueKind::Map, Value::Object(map)) => map.retain(|name, member| {
            if schema_type.is_custom() && name != "metadata" {
                return true;
            }
            drop_nulls(schema_type.field_type(name), member);
            !member.is_null()
        }),
        (ValueKind::List(items), Value::Array(list)) => list.retain_mut(|item| {
            drop_nulls(items.item_type, item);
            !item.is_null()
        }),
        _ => {}
    }
}
