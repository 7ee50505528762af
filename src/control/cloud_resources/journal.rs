//! The journal of cloud operations. Each is recorded before it is attempted, with one record per cloud resource, in an
//! API group that is not served.
//!
//! ```text
//! Wanted ─ensured─▶ Done ─(changed, or found broken)─▶ Wanted
//! any ─▶ Unwanted ─removed─▶ Removed ─(removed once more, a while later)─▶ no record
//! ```
//!
//! The second removal catches a resource that a leader requested just before it died, and that the cloud did not show
//! yet at the first removal.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use state::{Key, Precondition, PutObjectOp, Record, RecordHeader, Resource, State};

use super::model::{CloudAssignedAttributes, CloudError, CloudErrorKind, DesiredCloudResource};
use crate::object::header::NodeHeader;
use crate::object::{record, write};
use crate::{ReconcileContext, WriteBatch};

const GROUP: &str = "hactl.io";
/// The header field with the kind of an entry's cloud resource.
const KIND_FIELD: &str = "kind";
/// Name of the internal resource under which the cloud journal's entries are stored.
pub const EFFECTS: Resource<'static> = Resource::new(GROUP, "effects");
/// Time between the first and the second removal of a cloud resource, in milliseconds.
pub const SETTLE_MS: i64 = 60_000;

/// The lifecycle phase of a cloud resource in the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CloudResourcePhase {
    /// The cloud resource must be created or updated.
    Wanted,
    /// The cloud resource matches its journal entry.
    Done,
    /// The cloud resource must be deleted.
    Unwanted,
    /// The cloud resource was deleted once, and is deleted again after `SETTLE_MS` before its entry is dropped.
    Removed,
}

/// The journal entry of one cloud resource: its desired state, its phase, and the result of the last attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    /// The desired state of the cloud resource.
    pub resource: DesiredCloudResource,
    /// The lifecycle phase of the cloud resource.
    pub phase: CloudResourcePhase,
    /// Time at which the entry entered its current phase, in Unix milliseconds.
    pub phase_ms: i64,
    /// The values that the cloud assigned to the resource, such as its ID.
    #[serde(rename = "made")]
    pub outputs: CloudAssignedAttributes,
    /// The error of the last attempt to ensure or remove the resource, if it failed.
    pub problem: Option<CloudError>,
    /// For a pool, its node group; for a disk, the UID of its claim; for a master's machine, `member` once it has
    /// joined.
    pub owner: String,
    /// For machines and pools, the hash of the spec fields that they were created from.
    pub revision: String,
    /// For a pool, the time since which it has had fewer machines than desired, in Unix milliseconds.
    #[serde(rename = "short_ms")]
    pub shortage_since_ms: Option<i64>,
    /// For a pool that failed to provide a machine, the end of its backoff in Unix milliseconds, and the error.
    #[serde(rename = "avoided")]
    pub backoff: Option<(i64, CloudError)>,
}

impl JournalEntry {
    /// Creates a journal entry for a resource that is yet to be created.
    pub fn new(resource: DesiredCloudResource, cx: &ReconcileContext) -> Self {
        Self {
            resource,
            phase: CloudResourcePhase::Wanted,
            phase_ms: cx.now_ms(),
            outputs: CloudAssignedAttributes::default(),
            problem: None,
            owner: String::new(),
            revision: String::new(),
            shortage_since_ms: None,
            backoff: None,
        }
    }

    /// Returns whether the resource should exist in the cloud.
    pub fn is_wanted(&self) -> bool {
        matches!(self.phase, CloudResourcePhase::Wanted | CloudResourcePhase::Done)
    }

    pub(crate) fn enter(&mut self, phase: CloudResourcePhase, cx: &ReconcileContext) {
        if self.phase != phase {
            self.phase = phase;
            self.phase_ms = cx.now_ms();
        }
    }

    pub(crate) fn set_desired(&mut self, resource: DesiredCloudResource, cx: &ReconcileContext) {
        if self.resource != resource || !self.is_wanted() {
            self.resource = resource;
            self.enter(CloudResourcePhase::Wanted, cx);
        }
    }

    /// Returns the error of the last attempt, unless it only means that the operation is still in progress.
    pub(crate) fn failure(&self) -> Option<&CloudError> {
        self.problem.as_ref().filter(|problem| problem.cause != CloudErrorKind::Pending)
    }
}

fn key(name: &str) -> Key {
    EFFECTS.key("", name)
}

/// Parses a journal entry. Returns `None` for an entry of a newer version, which is left for that version to handle.
fn read(record: &Record) -> Option<JournalEntry> {
    #[derive(Deserialize)]
    struct RecordBody {
        spec: JournalEntry,
    }
    record::typed(record).map(|RecordBody { spec }| spec)
}

/// Returns the journal entry of the cloud resource with this name.
pub fn get(state: &State, name: &str) -> Option<JournalEntry> {
    read(state.get(&key(name))?)
}

/// Returns the journal entry of a PersistentVolume's disk, and decodes no other.
fn disk(state: &State, volume: &str) -> Option<JournalEntry> {
    let (_, stored) = state.list(EFFECTS, None).find(|(key, _)| key.name.ends_with(volume))?;
    read(stored)
}

/// Returns whether the disk of a PersistentVolume is to be attached to a node's machine, or to any machine if that Node
/// is deleted.
pub(crate) fn is_disk_assigned(state: &State, volume: &str, node: &str) -> bool {
    let Some(DesiredCloudResource::Disk(disk)) = disk(state, volume).map(|entry| entry.resource) else {
        return false;
    };
    !disk.instance.is_empty()
        && state.get(&Key::node(node)).is_none_or(|node| NodeHeader::new(node).provider_id() == disk.instance)
}

/// Returns the journal entries of one resource kind by name, or all entries if `kind` is empty.
pub fn all(state: &State, kind: &str) -> BTreeMap<String, JournalEntry> {
    let found =
        state.list(EFFECTS, None).filter(|(_, one)| kind.is_empty() || one.header.fields.get(KIND_FIELD) == Some(kind));
    found.filter_map(|(key, one)| Some((key.name.clone(), read(one)?))).collect()
}

/// Returns the intent that stores a journal entry, or `None` if it is unchanged.
pub(crate) fn put(state: &State, name: &str, effect: &JournalEntry) -> Option<WriteBatch> {
    let key = key(name);
    let head = format!(r#"{{"metadata":{{"name":{},"resourceVersion":"#, serde_json::Value::from(name));
    let body = format!(r#"{head}}},"spec":{}}}"#, serde_json::to_string(effect).ok()?);
    let expect = match state.get(&key) {
        Some(current) if current.body == body => return None,
        Some(current) => Precondition::revision(key.clone(), current.revision),
        None => Precondition::absent(key.clone()),
    };
    let mut header = RecordHeader { uid: key.to_string(), ..RecordHeader::default() };
    header.fields.insert(KIND_FIELD, effect.resource.kind());
    let put =
        PutObjectOp { key, header, body: body.into(), split: head.len().try_into().ok()?, ..PutObjectOp::default() };
    Some(write::put_internal(put).require(expect))
}

/// Returns the intent that records `resource` as the desired state of the cloud resource `name`, or `None` if it
/// already is.
pub fn ensure(state: &State, name: &str, resource: DesiredCloudResource, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut effect = get(state, name).unwrap_or_else(|| JournalEntry::new(resource.clone(), cx));
    effect.set_desired(resource, cx);
    put(state, name, &effect)
}

/// Returns the intent that marks a cloud resource for deletion, or `None` if it is unknown or already marked.
pub fn mark_for_deletion(state: &State, name: &str, cx: &ReconcileContext) -> Option<WriteBatch> {
    let mut effect = get(state, name).filter(JournalEntry::is_wanted)?;
    effect.enter(CloudResourcePhase::Unwanted, cx);
    put(state, name, &effect)
}

/// Returns the intent that drops a journal entry without deleting its resource in the cloud.
pub(crate) fn forget(state: &State, name: &str) -> Option<WriteBatch> {
    Some(write::remove_key(key(name)).if_unchanged(&key(name), state.get(&key(name))?))
}

/// Returns the intent that records the outcome of carrying out the entry `tried`. If the entry has changed since, it
/// is not marked as done.
pub fn record(
    state: &State,
    name: &str,
    tried: &JournalEntry,
    outcome: &Result<CloudAssignedAttributes, CloudError>,
    cx: &ReconcileContext,
) -> Option<WriteBatch> {
    let mut effect = get(state, name).filter(|now| now.is_wanted() == tried.is_wanted())?;
    effect.problem = outcome.clone().err();
    effect.outputs = outcome.clone().unwrap_or(effect.outputs);
    match (outcome, tried.phase) {
        (Ok(_), _) if effect.resource != tried.resource => {}
        (Ok(_), CloudResourcePhase::Wanted | CloudResourcePhase::Done) => effect.enter(CloudResourcePhase::Done, cx),
        (Ok(_), CloudResourcePhase::Unwanted) => effect.enter(CloudResourcePhase::Removed, cx),
        (Ok(_), CloudResourcePhase::Removed) => return forget(state, name),
        (Err(_), CloudResourcePhase::Done) => effect.enter(CloudResourcePhase::Wanted, cx),
        (Err(_), _) => {}
    }
    put(state, name, &effect)
}
