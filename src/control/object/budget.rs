//! The budgets that keep one namespace from exhausting the leader or the store.
//!
//! | Budget | Enforced by |
//! |---|---|
//! | commands and bytes that one reconcile writes | `LimitedWrites`, while the plan is built |
//! | bytes of related objects that one reconcile keeps parsed | `readable_count` |
//! | size of a command, and of an object that a controller grows | `check`, when the plan is admitted |
//! | a namespace's share of the store | [`check_share`], for controllers and API clients |
//!
//! A reconcile that runs out of budget is not an error: its commands are applied, and the next reconcile continues.

use std::collections::BTreeSet;

use objects::kinds::Role;
use serde::Deserialize;
use state::resource::{LEASES, PODS};
use state::{Command, PutObjectOp, QuotaExceeded, Record, Resource, State, op};

use crate::WriteBatch;
use crate::context::{BudgetExceeded, WriteAdmissionError};
use crate::object::header::PodHeader;
use crate::object::record::{self, MAX_OBJECT_BYTES};
use crate::object::{master_memory, query};

/// The number of commands after which a plan is full.
pub const MAX_PLAN_COMMANDS: usize = 500;
/// The size of commands, in bytes, after which a plan is full. The last command may exceed it.
pub const MAX_PLAN_BYTES: u64 = 4 << 20;
/// The largest command of a controller, in bytes. A command is one Raft entry, and cannot be split.
pub const MAX_COMMAND_BYTES: u64 = 16 << 20;
/// Maximum stored size, in bytes, of the related objects that one reconciliation keeps parsed at the same time.
pub const MAX_READ_BYTES: u64 = 16 << 20;
/// Number of bytes by which a controller may grow an object beyond `MAX_OBJECT_BYTES`, so that the largest object that
/// a client can write still gets a status.
const STATUS_HEADROOM_BYTES: usize = 64 << 10;
/// The bytes charged for an operation or precondition in addition to any object in it.
pub(crate) const KEY_BYTES: u64 = 128;
/// A namespace below this size, or below a sixteenth of `store-quota`, is always within its share.
const MIN_SHARE_BYTES: u64 = 8 << 20;
/// A Lease up to this size holds no more than an election needs.
const SMALL_LEASE_BYTES: u64 = 2 << 10;

/// The batches of one plan, limited in number and size. A full list accepts no more and does not consume the iterators
/// passed to it.
#[derive(Debug, Default)]
pub struct LimitedWrites {
    list: Vec<WriteBatch>,
    bytes: u64,
}

impl LimitedWrites {
    /// Returns whether the plan's budget is used up. The controller should then stop building batches; its key is
    /// requeued immediately.
    pub fn is_full(&self) -> bool {
        self.list.len() >= MAX_PLAN_COMMANDS || self.bytes >= MAX_PLAN_BYTES
    }

    /// Returns the approximate total size of the batches, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a batch unless the list is full.
    pub fn push(&mut self, batch: WriteBatch) {
        self.extend([batch]);
    }

    /// Adds batches until the list is full.
    pub fn extend(&mut self, batches: impl IntoIterator<Item = WriteBatch>) {
        let mut batches = batches.into_iter();
        while !self.is_full()
            && let Some(batch) = batches.next()
        {
            self.push_status(Some(batch));
        }
    }

    /// Adds the write of the reconciled object's own status, even to a full list, so that users see the progress.
    pub fn push_status(&mut self, batch: Option<WriteBatch>) {
        self.bytes += batch.as_ref().map_or(0, WriteBatch::bytes);
        self.list.extend(batch);
    }
}

impl std::ops::Deref for LimitedWrites {
    type Target = [WriteBatch];

    fn deref(&self) -> &[WriteBatch] {
        &self.list
    }
}

impl FromIterator<WriteBatch> for LimitedWrites {
    fn from_iter<I: IntoIterator<Item = WriteBatch>>(batches: I) -> Self {
        let mut all = Self::default();
        all.extend(batches);
        all
    }
}

impl IntoIterator for LimitedWrites {
    type Item = WriteBatch;
    type IntoIter = std::vec::IntoIter<WriteBatch>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.into_iter()
    }
}

impl<'a> IntoIterator for &'a LimitedWrites {
    type Item = &'a WriteBatch;
    type IntoIter = std::slice::Iter<'a, WriteBatch>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

/// Returns the put operations of a command.
pub fn puts(command: &Command) -> impl Iterator<Item = &PutObjectOp> {
    command.ops.iter().filter_map(|op| match &op.kind {
        Some(op::OpKind::Put(put)) => Some(put),
        _ => None,
    })
}

/// Returns the approximate bytes that a command takes in memory and in the log.
pub fn command_bytes(command: &Command) -> u64 {
    puts(command).map(PutObjectOp::stored_bytes).sum::<u64>()
        + KEY_BYTES * (command.ops.len() + command.preconditions.len()) as u64
}

/// Returns how many leading records fit into `MAX_READ_BYTES`.
pub(crate) fn readable_count<'a>(records: impl IntoIterator<Item = &'a Record>) -> usize {
    let mut bytes = 0;
    let fitting = records.into_iter().take_while(|record| {
        bytes += record.stored_bytes();
        bytes <= MAX_READ_BYTES
    });
    fitting.count()
}

/// Returns whether a namespace is limited to a share of the store.
pub fn has_share(namespace: &str) -> bool {
    !matches!(namespace, "" | "kube-system" | "kube-node-lease")
}

/// Returns the size up to which a namespace gets new objects, while `free` bytes of the `quota` are free.
pub fn share_bytes(quota: u64, free: u64) -> u64 {
    free.max(quota / 16).max(MIN_SHARE_BYTES)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    Client,
    Controller,
}

/// Checks a write against its namespace's share of the store: a namespace gets new objects only while it takes no more
/// bytes than the store has free. One namespace can thus fill half of `store-quota`, and others always find room.
/// Existing objects and Events may take it to twice the free bytes.
///
/// What keeps an application running or completes a deletion must not fail because others have filled the store:
/// replacements of lost pods, and updates by controllers, of Leases and of terminating objects. These may take a
/// namespace to three quarters of the quota, and may use the headroom of a full store.
///
/// The check reads a recent state and is not a rule of `apply`, so concurrent writes can exceed the share by their own
/// size.
///
/// # Errors
/// [`BudgetExceeded::ShareUsedUp`] if the write would exceed the share.
pub fn check_share(state: &State, put: &PutObjectOp) -> Result<(), BudgetExceeded> {
    check_writer_share(state, put, Writer::Client)
}

fn check_writer_share(state: &State, put: &PutObjectOp, writer: Writer) -> Result<(), BudgetExceeded> {
    let namespace = put.key.namespace.as_str();
    let quota = state.quota();
    if quota == 0 || !has_share(namespace) {
        return Ok(());
    }

    let old = state.get(&put.key);
    let growth = put.memory_bytes().saturating_sub(old.map_or(0, |old| old.memory_bytes(&put.key)));
    let is_terminating = put.header.deletion_ms != 0;
    let starts_deletion = is_terminating && old.is_some_and(|old| old.header.deletion_ms == 0);
    if growth == 0 || starts_deletion {
        return Ok(());
    }

    let bytes = state.namespace_bytes(namespace) + growth;
    let free = quota.saturating_sub(state.memory_bytes() + growth);
    let has_headroom = old.is_some() || put.key.resource == "events";
    if bytes <= share_bytes(quota, if has_headroom { free.saturating_mul(2) } else { free }) {
        return Ok(());
    }

    let is_small_lease = Resource::of(&put.key) == LEASES && put.stored_bytes() <= SMALL_LEASE_BYTES;
    let is_essential = match old {
        Some(_) => writer == Writer::Controller || is_terminating || is_small_lease,
        None => replaces_lost_pod(state, put),
    };
    let is_store_full = state.memory_bytes() >= quota - quota / 16;
    if is_essential && (bytes <= quota / 4 * 3 || is_store_full) {
        return Ok(());
    }

    let advice = master_memory::advice(state).into();
    Err(BudgetExceeded::ShareUsedUp { namespace: namespace.to_owned(), quota, advice })
}

/// Returns whether the object is a pod whose controller has lost a pod to a node failure.
fn replaces_lost_pod(state: &State, put: &PutObjectOp) -> bool {
    let Some(owner) = put.header.owners.iter().find(|owner| owner.controller) else { return false };
    Resource::of(&put.key) == PODS
        && query::controlled_by(state, owner.uid.as_str(), PODS)
            .any(|(_, pod)| PodHeader::new(pod).role() == Role::Lost)
}

/// Keeps the quota that lost pods have freed for their replacements, until all of those exist. Like [`check_share`],
/// this is not a rule of `apply`.
///
/// # Errors
/// Returns the quota that another new pod would exceed if lost pods counted.
pub fn check_reserved_quota(state: &State, put: &PutObjectOp) -> Result<(), QuotaExceeded> {
    if Resource::of(&put.key) != PODS || state.get(&put.key).is_some() {
        return Ok(());
    }
    let Some(exceeded) = state.exceeded_quota_with_exempt(&put.key, &put.header) else { return Ok(()) };
    // The state machine rejects a pod that does not fit either way.
    if state.exceeded_quota(&put.key, &put.header).is_some() || replaces_lost_pod(state, put) {
        return Ok(());
    }

    let pods = state.list(PODS, Some(put.key.namespace.as_str()));
    let lost = pods.filter(|(_, pod)| PodHeader::new(pod).role() == Role::Lost && PodHeader::new(pod).is_active());
    let owners = BTreeSet::from_iter(lost.filter_map(|(_, pod)| query::controller_of(pod)));
    if owners.into_iter().any(|owner| lacks_replicas(state, owner)) { Err(exceeded) } else { Ok(()) }
}

/// A controller of any kind that has `spec.replicas`.
#[derive(Deserialize)]
struct Replicated {
    spec: ReplicatedSpec,
}

#[derive(Deserialize)]
struct ReplicatedSpec {
    replicas: u64,
}

/// Returns whether the controller with this UID has yet to create a pod. An unreadable one creates none.
fn lacks_replicas(state: &State, uid: &str) -> bool {
    let owner = state.by_uid(uid).and_then(|key| record::typed::<Replicated>(state.get(key)?));
    let desired = owner.map_or(0, |owner| owner.spec.replicas);
    let pods = query::controlled_by(state, uid, PODS).map(|(_, pod)| PodHeader::new(pod));
    desired > pods.filter(|pod| pod.is_active() && pod.role() != Role::Lost).count() as u64
}

/// Rejects a client's or kubelet's object that exceeds the size limit. Controllers have a higher limit.
///
/// # Errors
/// [`WriteAdmissionError::TooLarge`] if the object exceeds the limit.
pub fn check_size(put: &PutObjectOp) -> Result<(), WriteAdmissionError> {
    if put.body.len() + put.managed_fields.len() > MAX_OBJECT_BYTES {
        Err(WriteAdmissionError::TooLarge(MAX_OBJECT_BYTES))
    } else {
        Ok(())
    }
}

/// Checks an object against its namespace's share of the store and ResourceQuotas. The state machine has the last word
/// on ResourceQuotas.
///
/// # Errors
/// [`WriteAdmissionError::OverBudget`] or [`WriteAdmissionError::QuotaExceeded`].
pub fn check_quota(state: &State, put: &PutObjectOp) -> Result<(), WriteAdmissionError> {
    check_share(state, put)?;
    check_reserved_quota(state, put).map_err(WriteAdmissionError::QuotaExceeded)?;
    if let Some(exceeded) = state.exceeded_quota(&put.key, &put.header) {
        return Err(WriteAdmissionError::QuotaExceeded(exceeded));
    }
    Ok(())
}

/// Checks the size of a controller's command, the size of its objects, and their namespace's share of the store.
///
/// # Errors
/// Returns the first limit that is exceeded.
pub(crate) fn check(state: &State, command: &Command) -> Result<(), BudgetExceeded> {
    if command_bytes(command) > MAX_COMMAND_BYTES {
        return Err(BudgetExceeded::CommandTooLarge(MAX_COMMAND_BYTES));
    }

    puts(command).try_for_each(|put| {
        let max_bytes = state.get(&put.key).map_or(MAX_OBJECT_BYTES, |old| {
            let starts_deletion = old.header.deletion_ms == 0 && put.header.deletion_ms != 0;
            let old_bytes = old.body.len() + old.managed_fields.len();
            let limit = (MAX_OBJECT_BYTES + STATUS_HEADROOM_BYTES).max(old_bytes);
            if starts_deletion { usize::MAX } else { limit }
        });

        if put.body.len() + put.managed_fields.len() > max_bytes {
            return Err(BudgetExceeded::ObjectTooLarge { resource: put.key.resource.clone(), limit: MAX_OBJECT_BYTES });
        }
        check_writer_share(state, put, Writer::Controller)
    })
}
