//! The budgets that keep one namespace from exhausting the leader or the store.
//!
//! | Budget | Enforced by |
//! |---|---|
//! | commands and bytes that one reconcile writes | `CommandList`, while the plan is built |
//! | bytes of related objects that one reconcile keeps parsed | `readable_count` |
//! | size of a command, and of an object that a controller grows | `enforce`, after the plan is built |
//! | a namespace's share of the store | [`check_share`], for controllers and API clients |
//!
//! A reconcile that runs out of budget is not an error: its commands are applied, and the next reconcile continues.

use std::time::Duration;

use state::{Command, Key, PutOp, Record, State, op};

use crate::object::emit;
use crate::object::record::{self, MAX_OBJECT_BYTES};
use crate::{Plan, ReconcileContext};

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
const KEY_BYTES: u64 = 128;
/// A namespace below this size, or below a sixteenth of `store-quota`, is always within its share.
const MIN_SHARE_BYTES: u64 = 8 << 20;
/// The delay before a reconcile whose commands were rejected runs again.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The commands of one plan, limited in number and size. A full list accepts no more and does not consume the iterators
/// passed to it.
#[derive(Debug, Default)]
pub struct CommandList {
    list: Vec<Command>,
    bytes: u64,
}

impl CommandList {
    /// Returns whether the plan's budget is used up. The controller should then stop building commands; its key is
    /// requeued immediately.
    pub fn is_full(&self) -> bool {
        self.list.len() >= MAX_PLAN_COMMANDS || self.bytes >= MAX_PLAN_BYTES
    }

    /// Returns the approximate total size of the commands, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds a command unless the list is full.
    pub fn push(&mut self, command: Command) {
        self.extend([command]);
    }

    /// Adds commands until the list is full.
    pub fn extend(&mut self, commands: impl IntoIterator<Item = Command>) {
        let mut commands = commands.into_iter();
        while !self.is_full()
            && let Some(command) = commands.next()
        {
            self.push_status(Some(command));
        }
    }

    /// Adds the write of the reconciled object's own status, even to a full list, so that users see the progress.
    pub fn push_status(&mut self, command: Option<Command>) {
        self.bytes += command.as_ref().map_or(0, command_bytes);
        self.list.extend(command);
    }
}

impl std::ops::Deref for CommandList {
    type Target = [Command];

    fn deref(&self) -> &[Command] {
        &self.list
    }
}

impl FromIterator<Command> for CommandList {
    fn from_iter<I: IntoIterator<Item = Command>>(commands: I) -> Self {
        let mut all = Self::default();
        all.extend(commands);
        all
    }
}

impl IntoIterator for CommandList {
    type Item = Command;
    type IntoIter = std::vec::IntoIter<Command>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.into_iter()
    }
}

impl<'a> IntoIterator for &'a CommandList {
    type Item = &'a Command;
    type IntoIter = std::slice::Iter<'a, Command>;

    fn into_iter(self) -> Self::IntoIter {
        self.list.iter()
    }
}

/// Returns the put operations of a command.
pub fn puts(command: &Command) -> impl Iterator<Item = &PutOp> {
    command.ops.iter().filter_map(|op| match &op.kind {
        Some(op::OpKind::Put(put)) => Some(put),
        _ => None,
    })
}

/// The approximate bytes that a command takes in memory and in the log.
pub fn command_bytes(command: &Command) -> u64 {
    puts(command).map(PutOp::stored_bytes).sum::<u64>()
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

/// Checks a write against its namespace's share of the store: a namespace gets new objects only while it takes no more
/// bytes than the store has free. One namespace can thus fill half of `store-quota`, and others always find room.
/// Existing objects and Events may grow until the namespace takes twice the free bytes.
///
/// The check reads a recent state and is not a rule of `apply`, so concurrent writes can exceed the share by their own
/// size.
///
/// # Errors
/// A message that names the namespace and the setting. It holds no current figures, so that Events with it are
/// aggregated.
pub fn check_share(state: &State, put: &PutOp) -> Result<(), String> {
    let (namespace, quota) = (put.key.namespace.as_str(), state.quota());
    if quota == 0 || matches!(namespace, "" | "kube-system" | "kube-node-lease") {
        return Ok(());
    }
    let old = state.get(&put.key);
    let growth = put.stored_bytes().saturating_sub(old.map_or(0, |old| old.stored_bytes()));
    let starts_deletion = old.is_some_and(|old| old.header.deletion_ms == 0 && put.header.deletion_ms != 0);
    let factor = if old.is_some() || put.key.resource == "events" { 2 } else { 1 };
    let free = quota.saturating_sub(state.bytes() + growth);
    let share = free.saturating_mul(factor).max(quota / 16).max(MIN_SHARE_BYTES);
    if growth == 0 || starts_deletion || state.namespace_bytes(namespace) + growth <= share {
        return Ok(());
    }
    Err(format!(
        "namespace {namespace} has used up its share of the store: it may take as many bytes as remain free of {quota} \
         (setting store-quota); delete objects, which is always possible, or raise the setting"
    ))
}

/// Checks the size of a controller's command, the size of its objects, and their namespace's share of the store.
///
/// # Errors
/// A message that names the limit.
pub(crate) fn check(state: &State, command: &Command) -> Result<(), String> {
    if command_bytes(command) > MAX_COMMAND_BYTES {
        return Err(format!("one change would write more than {MAX_COMMAND_BYTES} bytes"));
    }
    puts(command).try_for_each(|put| {
        let allowed = state.get(&put.key).map_or(MAX_OBJECT_BYTES, |old| {
            let is_deletion = old.header.deletion_ms == 0 && put.header.deletion_ms != 0;
            let old_bytes = old.body.len() + old.managed_fields.len();
            let limit = (MAX_OBJECT_BYTES + STATUS_HEADROOM_BYTES).max(old_bytes);
            if is_deletion { usize::MAX } else { limit }
        });
        if put.body.len() + put.managed_fields.len() > allowed {
            let resource = &put.key.resource;
            return Err(format!("an object of {resource} would be larger than the limit of {MAX_OBJECT_BYTES} bytes"));
        }
        check_share(state, put)
    })
}

/// Removes the commands that fail [`check`] from the plan of a namespaced object, with a Warning Event, and decides
/// when a full plan continues. Cluster-scoped reconciles, such as that of a failed node, are never held up by a
/// tenant's limits.
pub(crate) fn enforce(state: &State, (controller, key): (&str, &Key), plan: &mut Plan, cx: &mut ReconcileContext) {
    let mut rejection = None;
    let is_full = plan.commands.is_full();
    if !key.namespace.is_empty() {
        let CommandList { list, bytes } = &mut plan.commands;
        list.retain(|command| {
            let Err(reason) = check(state, command) else { return true };
            *bytes -= command_bytes(command);
            rejection.get_or_insert(reason);
            false
        });
    }
    if let Some(reason) = rejection {
        let object = state.get(key).map(|current| record::parse(current));
        let event =
            object.and_then(|object| emit::warn_once(state, &object, (controller, "LimitExceeded"), &reason, cx));
        plan.commands.push_status(event);
        // The controller may have requested an immediate requeue for the very command that was rejected.
        plan.requeue_after = plan.requeue_after.filter(|again| !again.is_zero());
        plan.requeue_after(REJECTED_RETRY_DELAY);
    } else if is_full {
        plan.requeue_after(Duration::ZERO);
    } else if plan.commands.is_empty() && plan.requeue_after == Some(Duration::ZERO) {
        // Nothing has changed, so an immediate reconcile would decide the same.
        plan.requeue_after = Some(Duration::from_secs(1));
    }
}
