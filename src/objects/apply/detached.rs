//! The `managedFields` of a write, kept beside the object instead of inside it.
//!
//! The entries are about as large as the rest of an object, and a write changes little of them. Kept apart, they are
//! not copied with the object, and only the paths that the write touches are parsed and printed.
//!
//! **Invariant:** the encoded result has the same bytes as if the entries had been part of the object.

use std::sync::Arc;

use serde_json::Value;

use super::compare::FieldDiff;
use super::managers::ManagedFields;
use super::{ApplyError, FieldManagerContext, ManagedFieldsOperation, STATUS_FIELDS};
use crate::meta;

/// The `managedFields` of an object during one write. The default is that of a new object.
#[derive(Debug, Default)]
pub struct DetachedManagedFields {
    text: Arc<str>,
    stored: ManagedFields,
    /// The entries after the write, or `None` if they stay as they are stored.
    updated: Option<ManagedFields>,
}

impl DetachedManagedFields {
    /// Reads a stored JSON list of entries, or no bytes for an object without any. Returns `None` if it is malformed.
    pub fn decode(stored: &[u8]) -> Option<Self> {
        if stored.is_empty() {
            return Some(Self::default());
        }
        let text = Arc::from(std::str::from_utf8(stored).ok()?);
        Some(Self { stored: ManagedFields::decode(&text)?, text, updated: None })
    }

    /// Returns the bytes to store, or `None` if the object would be nested too deeply with them.
    pub fn encode(&self) -> Option<Vec<u8>> {
        match &self.updated {
            Some(updated) => updated.encode().map(String::into_bytes),
            None => Some(self.text.as_bytes().to_vec()),
        }
    }

    /// Like [`super::apply`], for a live object and a result without `managedFields`.
    ///
    /// # Errors
    /// Fails if the configuration is malformed, or if it conflicts with another manager and `force` is false.
    pub fn apply(
        &mut self,
        live: Option<&Value>,
        applied: &Value,
        write: &FieldManagerContext<'_>,
        force: bool,
    ) -> Result<Value, ApplyError> {
        let mut managers = self.stored.clone();
        let new = super::apply_with(live, applied, write, &mut managers, force)?;
        self.updated = Some(managers);
        self.preserve_timestamps_if_unchanged(live, &new);
        Ok(new)
    }

    /// Like [`super::track_update`], but leaves `new` without `managedFields`.
    pub fn track_update(&mut self, live: Option<&Value>, new: &mut Value, write: &FieldManagerContext<'_>) {
        self.updated = Some(super::updated_managers(live, new, write, || self.stored.clone()));
    }

    /// Records that the control plane has changed `old` to `new`. Members that are equal in both may be left out.
    ///
    /// Unlike a client, a controller can change the spec and the status at once. It then gets the two entries that
    /// Kubernetes' two requests would give it.
    pub fn track_server_write(
        &mut self,
        old: Option<&Value>,
        new: &Value,
        write: &FieldManagerContext<'_>,
        operation: ManagedFieldsOperation,
    ) {
        let changes = write.compare(old, new);
        let mut status_changes = FieldDiff::default();
        if old.is_some() && write.has_status && write.subresource.is_empty() {
            status_changes = FieldDiff::between(write.schema, old, Some(new)).filter(|all| all.inside(&STATUS_FIELDS));
        }
        if changes == FieldDiff::default() && status_changes == FieldDiff::default() {
            return;
        }

        let managers = self.updated.insert(self.stored.clone());
        write.take_ownership(managers, changes, operation);
        if status_changes != FieldDiff::default() {
            let status_write = FieldManagerContext { subresource: "status", ..write.clone() };
            status_write.take_ownership(managers, status_changes, operation);
        }
    }

    /// Like [`super::preserve_timestamps_if_unchanged`], for two objects without `managedFields`.
    pub fn preserve_timestamps_if_unchanged(&mut self, live: Option<&Value>, new: &Value) {
        if live.is_some_and(|live| meta::json_eq(live, new)) {
            self.updated.take_if(|updated| updated.eq_ignoring_timestamps(&self.stored));
        }
    }
}
