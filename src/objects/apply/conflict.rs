//! Errors of server-side apply, and detection of field ownership conflicts.

use super::error::MalformedApplyConfiguration;
use super::managers::{ManagedFields, ManagedFieldsEntry};
use super::path::{self, FieldPathElement};
use super::set::FieldSet;

/// Maximum total size of the managers and paths in reported conflicts, in bytes. Further conflicts are omitted.
const MAX_REPORTED_BYTES: usize = 256 << 10;

/// The reason a server-side apply was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// The applied configuration is malformed (HTTP 400).
    #[error(transparent)]
    Malformed(#[from] MalformedApplyConfiguration),
    /// Other field managers own fields that the apply would change (HTTP 409).
    #[error("{}", describe(.0))]
    Conflicts(Vec<FieldConflict>),
}

/// A server-side apply conflict: a field that another manager owns with a different value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldConflict {
    /// The conflicting manager as printed in error messages, such as `"kubectl-client-side-apply" using apps/v1`.
    pub manager: String,
    /// Path of the conflicting field.
    pub path: Vec<FieldPathElement>,
}

impl FieldConflict {
    /// Returns the message of the `StatusCause` whose reason is `FieldManagerConflict`.
    pub fn message(&self) -> String {
        format!("conflict with {}", self.manager)
    }

    /// Returns the path of the conflicting field as text, such as `.spec.replicas`.
    pub fn field(&self) -> String {
        path::display(&self.path)
    }
}

fn describe(conflicts: &[FieldConflict]) -> String {
    if let [conflict] = conflicts {
        return format!("Apply failed with 1 conflict: {}: {}", conflict.message(), conflict.field());
    }
    let mut lines = Vec::new();
    for (at, conflict) in conflicts.iter().enumerate() {
        if at == 0 || conflicts[at - 1].manager != conflict.manager {
            lines.push(format!("conflicts with {}:", conflict.manager));
        }
        lines.push(format!("- {}", conflict.field()));
    }
    format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
}

/// Returns a conflict for each field in `written` that one of the other managers owns.
pub(super) fn conflicts(others: &ManagedFields, written: &FieldSet) -> Vec<FieldConflict> {
    let mut others: Vec<&ManagedFieldsEntry> = others.entries().collect();
    others.sort_by_cached_key(|entry| entry.describe_manager());
    let mut conflicts = Vec::new();
    let mut bytes = 0;
    for entry in others {
        let manager = entry.describe_manager();
        let within_limit = entry.fields.intersection(written).visit(&mut Vec::new(), &mut |path| {
            bytes += manager.len() + path::display(path).len();
            conflicts.push(FieldConflict { manager: manager.clone(), path: path.to_vec() });
            bytes <= MAX_REPORTED_BYTES
        });
        if !within_limit {
            break;
        }
    }
    conflicts
}
