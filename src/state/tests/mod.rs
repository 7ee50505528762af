//! Tests of the state machine, and helpers for building commands.

mod apply;
mod codec;
mod eviction;
mod golden;
mod history;
mod invariants;
mod namespace_quota;
mod outcomes;
mod recorded;
mod store_quota;

use bytes::Bytes;

use crate::{
    AppliedCommandEffects, Command, CommandOutcome, CommandRejection, Key, Precondition, PutObjectOp, RaftEntryId,
    RecordHeader, State, StoreTransactionOp, StoredOwnerReference, op,
};

pub(crate) const TERM: u64 = 3;

/// Parses a short key notation: `x` is a Node, `@x` a Namespace, and `a/x` a Pod in namespace `a`.
pub(crate) fn key(short: &str) -> Key {
    match (short.split_once('/'), short.strip_prefix('@')) {
        (Some((namespace, name)), _) => Key::new("", "pods", namespace, name),
        (None, Some(name)) => Key::namespace(name),
        (None, None) => Key::node(short),
    }
}

pub(crate) struct TestObjectBuilder(pub(crate) PutObjectOp);

/// Starts building a test object with a UID derived from its key and a minimal body.
pub(crate) fn test_object(short: &str) -> TestObjectBuilder {
    let header = RecordHeader { uid: format!("uid-{short}"), ..RecordHeader::default() };
    let body = Bytes::from_static(b"{\"metadata\":{\"resourceVersion\":}}");
    TestObjectBuilder(PutObjectOp { key: key(short), header, body, split: 31, managed_fields: Bytes::new() })
}

impl TestObjectBuilder {
    pub(crate) fn with(mut self, change: impl FnOnce(&mut RecordHeader)) -> Self {
        change(&mut self.0.header);
        self
    }

    pub(crate) fn body(mut self, body: &str) -> Self {
        self.0.body = Bytes::copy_from_slice(body.as_bytes());
        self.0.split = 0;
        self
    }

    pub(crate) fn node(self, node: &str) -> Self {
        self.with(|header| header.node = node.into())
    }

    pub(crate) fn allocations(self, claims: &[&str]) -> Self {
        self.with(|header| header.allocations = claims.iter().map(ToString::to_string).collect())
    }

    pub(crate) fn owned_by(self, uids: &[&str]) -> Self {
        let owner = |uid: &&str| StoredOwnerReference { uid: uid.to_string(), ..StoredOwnerReference::default() };
        self.with(|header| header.owners = uids.iter().map(owner).collect())
    }

    pub(crate) fn field(self, name: &str, value: &str) -> Self {
        self.with(|header| header.fields.insert(name, value))
    }

    pub(crate) fn terminating(self) -> Self {
        self.with(|header| header.deletion_ms = 1)
    }

    pub(crate) fn put(self) -> StoreTransactionOp {
        StoreTransactionOp::put(self.0)
    }
}

pub(crate) fn delete(short: &str) -> StoreTransactionOp {
    StoreTransactionOp::delete(key(short))
}

pub(crate) fn compact(revision: u64) -> StoreTransactionOp {
    StoreTransactionOp { kind: Some(op::OpKind::Compact(crate::CompactHistoryOp { revision })) }
}

pub(crate) fn raise(version: u32) -> StoreTransactionOp {
    StoreTransactionOp { kind: Some(op::OpKind::RaiseVersion(crate::RaiseVersionOp { version })) }
}

pub(crate) fn quota(bytes: u64) -> StoreTransactionOp {
    StoreTransactionOp { kind: Some(op::OpKind::SetQuota(crate::SetQuotaOp { bytes })) }
}

pub(crate) fn command(ops: Vec<StoreTransactionOp>) -> Command {
    Command { ops, ..Command::default() }
}

pub(crate) fn with_preconditions(expects: Vec<Precondition>, ops: Vec<StoreTransactionOp>) -> Command {
    Command { preconditions: expects, ops, ..Command::default() }
}

/// Applies a command as the next log entry of [`TERM`].
pub(crate) fn apply(state: &mut State, command: &Command) -> AppliedCommandEffects {
    let entry = RaftEntryId { term: TERM, index: state.applied().index + 1 };
    state.apply(entry, command)
}

/// Builds a state by applying these commands, all of which must be accepted.
pub(crate) fn state(commands: impl IntoIterator<Item = Vec<StoreTransactionOp>>) -> State {
    let mut state = State::default();
    for ops in commands {
        let outcome = apply(&mut state, &command(ops)).outcome;
        assert_eq!(outcome.rejection, None);
    }
    state
}

pub(crate) fn accepted(revision: u64, revisions: &[u64]) -> CommandOutcome {
    CommandOutcome { revision, revisions: revisions.to_vec(), rejection: None }
}

pub(crate) fn rejected(revision: u64, refusal: CommandRejection) -> CommandOutcome {
    CommandOutcome { revision, revisions: Vec::new(), rejection: Some(refusal) }
}
