//! Plans an undo: the ordinary API requests that take a part of the configuration back to a snapshot.
//!
//! | Question | Module |
//! |---|---|
//! | Which objects does the operator mean? | `selection` |
//! | Which objects and fields do users write? | `configuration` |
//! | What does an object become? | `planner`, with `services`, `claims` and `versions` |
//! | How is a difference shown? | `diff` |
//!
//! **Invariant:** a plan follows from the two states alone. After an interruption, a new one has the rest.

mod claims;
mod configuration;
mod diff;
mod planner;
mod selection;
mod services;
#[cfg(test)]
mod tests;
mod versions;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use state::State;

pub use self::configuration::Fingerprinter;
pub use self::diff::hide_secret;
pub use self::selection::{Request, SelectionError};
pub use self::services::ADDRESS_HINT;
use crate::context::SecretEncryptor;

/// The field manager of an undo's writes, except those that create an object under its only former manager. An object
/// has it only until its former managers are put back.
pub const FIELD_MANAGER: &str = "hactl-undo";

/// A state, with the keys for its Secrets.
#[derive(Clone, Copy)]
pub struct Side<'a> {
    /// The objects.
    pub state: &'a State,
    /// Decrypts the Secrets among them.
    pub keys: &'a dyn SecretEncryptor,
}

/// Everything from which an undo is planned.
pub struct Facts<'a> {
    /// The snapshot.
    pub saved: Side<'a>,
    /// The running cluster.
    pub now: Side<'a>,
    /// Whether nodes keep the folder of a deleted local volume.
    pub keeps_deleted_volumes: bool,
    /// Returns whether the node with the first name may have the folder with the second.
    pub has_folder: &'a dyn Fn(&str, &str) -> bool,
}

/// What an undo does with an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Action {
    /// It was deleted, and is created.
    #[default]
    Create,
    /// It was changed, and is replaced.
    Revert,
    /// Its deletion has begun. A merge patch keeps that from destroying data, or from hanging.
    Patch,
    /// It is newer, and is deleted.
    Delete,
    /// It should go back, but cannot.
    Blocked,
    /// It differs, and is left as it is.
    Leave,
}

/// The order of an undo's requests. Those of one stage do not depend on each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// What would destroy data, or reject the later requests.
    #[default]
    Obstacles,
    /// Namespaces, definitions and classes.
    Definitions,
    /// What pods need or are restricted by, and volumes.
    Settings,
    /// Claims, Services, and the token Secrets, which are deleted without their ServiceAccount.
    Endpoints,
    /// Returning LimitRanges, which may be stricter than a claim that they came after, and give pods their defaults.
    Limits,
    /// All other built-in kinds.
    Workloads,
    /// Custom objects, whose webhooks may be among the workloads.
    CustomObjects,
    /// Returning quotas, webhooks and policies.
    Policies,
    /// Newer objects.
    Deletions,
}

/// An object that must be gone before a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Awaited {
    /// Its URL path.
    pub path: String,
    /// Its UID.
    pub uid: String,
}

/// What an undo does with one object.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Step {
    /// What is done.
    pub action: Action,
    /// When it is done.
    pub stage: Stage,
    /// The object as kubectl names it, such as `deployment.apps/web`.
    pub name: String,
    /// Its namespace, or empty.
    pub namespace: String,
    /// Its URL path.
    pub path: String,
    /// The fields that change, or other remarks for the operator. They have no value of a Secret.
    pub details: Vec<String>,
    /// The body of the request. For a deletion, the object's `metadata.uid`.
    pub object: Value,
    /// The objects that must be gone first.
    pub awaits: Vec<Awaited>,
    /// The object's UID in the snapshot.
    pub saved_uid: String,
    /// The references to owners that return in the same plan, with their saved UIDs. They are added last, because an
    /// object is collected while its owner is missing.
    pub pending_owners: Vec<Value>,
    /// The saved `managedFields`, which are put back last.
    pub managers: Vec<Value>,
    /// Whether the object has [`ADDRESS_HINT`], which is removed once it has its address.
    pub has_address_hint: bool,
}

/// Returns the steps that take the requested objects back, in the order of their stages.
///
/// # Errors
/// Fails if neither state has the kind, the namespace or one of the names.
pub fn plan(facts: &Facts<'_>, request: &Request) -> Result<Vec<Step>, SelectionError> {
    Ok(planner::Planner::new(facts, request)?.steps())
}

/// Returns the requested objects of the snapshot as manifests, each in a step that creates it.
///
/// # Errors
/// Fails like [`plan`].
pub fn saved_objects(facts: &Facts<'_>, request: &Request) -> Result<Vec<Step>, SelectionError> {
    Ok(planner::Planner::new(facts, request)?.manifests())
}
