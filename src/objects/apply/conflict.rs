//! Why a configuration is not applied.

use super::managers::{Entry, Managers};
use super::path::{self, Element};
use super::set::FieldSet;

/// The total size of the managers and paths of the reported conflicts; further conflicts are left out.
const REPORTED_BYTES_MAX: usize = 256 << 10;

/// Why a configuration is not applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// It is none (400).
    #[error("{0}")]
    Malformed(String),
    /// Others own what it would change (409).
    #[error("{}", describe(.0))]
    Conflicts(Vec<Conflict>),
}

/// A field that another manager owns with another value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// As messages name it: `"kubectl-client-side-apply" using apps/v1`.
    pub manager: String,
    pub path: Vec<Element>,
}

impl Conflict {
    /// The message of the cause, whose reason is `FieldManagerConflict`.
    pub fn message(&self) -> String {
        format!("conflict with {}", self.manager)
    }

    /// `.spec.replicas`
    pub fn field(&self) -> String {
        path::display(&self.path)
    }
}

fn describe(conflicts: &[Conflict]) -> String {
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

/// What `others` own of the fields that are written.
pub(super) fn conflicts(others: &Managers, written: &FieldSet) -> Vec<Conflict> {
    let mut others: Vec<&Entry> = others.entries().collect();
    others.sort_by_cached_key(|entry| entry.who());
    let (mut conflicts, mut bytes) = (Vec::new(), 0);
    for entry in others {
        let manager = entry.who();
        let goes_on = entry.fields.intersection(written).visit(&mut Vec::new(), &mut |path| {
            bytes += manager.len() + path::display(path).len();
            conflicts.push(Conflict { manager: manager.clone(), path: path.to_vec() });
            bytes <= REPORTED_BYTES_MAX
        });
        if !goes_on {
            break;
        }
    }
    conflicts
}
