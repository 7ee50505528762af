//! Commands, the only way to change the state, with their preconditions, operations and outcomes. They are stored in
//! the Raft log and sent between masters, so the format is append-only: add new tags, never change the meaning of one.

use bytes::Bytes;

use crate::{Key, QuotaExceeded, RecordHeader, Revision};

/// A random 128-bit ID of a proposal. It ensures that a retried proposal gets its original outcome and is not applied
/// twice.
pub type ProposalId = u128;

/// One atomic change to the state. If any precondition fails or any op is rejected, nothing changes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// The command's `ProposalId`, as 16 big-endian bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub proposal: Bytes,
    /// Raft term of the leader that issued the command, or 0 for user requests. `apply` rejects the command in an entry
    /// of another term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The proposer's wall-clock time, in milliseconds since the Unix epoch.
    #[prost(int64, tag = "3")]
    pub time_ms: i64,
    /// Preconditions that must all hold before the first op is applied.
    #[prost(message, repeated, tag = "4")]
    pub preconditions: Vec<Precondition>,
    /// Operations to apply, in order.
    #[prost(message, repeated, tag = "5")]
    pub ops: Vec<StoreTransactionOp>,
    /// Marks a system write that does not come from the leader, such as node status or a join. It may use the store
    /// quota's reserved headroom.
    #[prost(bool, tag = "6")]
    pub system: bool,
}

/// A precondition on one key. `apply` checks it atomically with the command's writes.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Precondition {
    /// Key of the object that the precondition tests.
    #[prost(message, required, tag = "1")]
    pub key: Key,
    /// The test to perform. `None` is a test from a newer version, and the command is rejected.
    #[prost(oneof = "PreconditionKind", tags = "2, 3, 4, 5")]
    pub condition: Option<PreconditionKind>,
}

/// The test that a precondition performs on an object: absence, existence, revision or UID.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum PreconditionKind {
    /// The object must not exist. The value is always true.
    #[prost(bool, tag = "2")]
    Absent(bool),
    /// The object must exist. The value is always true.
    #[prost(bool, tag = "3")]
    Exists(bool),
    /// The object must be at exactly this revision.
    #[prost(uint64, tag = "4")]
    Revision(Revision),
    /// The object must have this UID.
    #[prost(string, tag = "5")]
    Uid(String),
}

/// One operation of a command. Each operation that changes an object consumes one new revision.
#[derive(Clone, PartialEq, prost::Message)]
pub struct StoreTransactionOp {
    /// The operation to perform. `None` is an operation from a newer version, and the command is rejected.
    #[prost(oneof = "op::OpKind", tags = "1, 2, 3, 4, 5, 6")]
    pub kind: Option<op::OpKind>,
}

pub mod op {
    //! The variants of a command operation.

    /// The variants of a command operation: put, delete, compact, raise version, set quota and evict.
    #[derive(Clone, PartialEq, prost::Oneof)]
    #[expect(clippy::large_enum_variant, reason = "nearly every operation is the large one")]
    pub enum OpKind {
        /// Creates or replaces an object.
        #[prost(message, tag = "1")]
        Put(super::PutObjectOp),
        /// Deletes the object with this key. Does nothing if it does not exist.
        #[prost(message, tag = "2")]
        Delete(crate::Key),
        /// Discards the change history up to a revision.
        #[prost(message, tag = "3")]
        Compact(super::CompactHistoryOp),
        /// Raises the state version, which enables newer apply rules.
        #[prost(message, tag = "4")]
        RaiseVersion(super::RaiseVersionOp),
        /// Sets the store's byte quota.
        #[prost(message, tag = "5")]
        SetQuota(super::SetQuotaOp),
        /// Discards single events of the change history.
        #[prost(message, tag = "6")]
        Evict(super::EvictHistoryOp),
    }
}

/// An operation that creates or replaces one object.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutObjectOp {
    /// Key of the object to write.
    #[prost(message, required, tag = "1")]
    pub key: Key,
    /// Record header that the proposer computed from the object.
    #[prost(message, required, tag = "2")]
    pub header: RecordHeader,
    /// The object's JSON without `resourceVersion` and `managedFields`; see [`crate::Record::body`].
    #[prost(bytes = "bytes", tag = "3")]
    pub body: Bytes,
    /// Byte offset in `body` at which the `resourceVersion` value is inserted.
    #[prost(uint32, tag = "4")]
    pub split: u32,
    /// JSON array of the object's `metadata.managedFields`; empty if there are none.
    #[prost(bytes = "bytes", tag = "5")]
    pub managed_fields: Bytes,
}

/// An operation that discards old change history, like etcd's compaction.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CompactHistoryOp {
    /// History up to and including this revision is discarded.
    #[prost(uint64, tag = "1")]
    pub revision: Revision,
}

/// An operation that discards the oldest events of some collections, and expires only the readers that needed them.
/// It is rejected before [`crate::EVICTION_VERSION`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct EvictHistoryOp {
    /// Revisions of the events to discard, in order. One that is not the oldest of its collection by then is skipped.
    #[prost(uint64, repeated, tag = "1")]
    pub revisions: Vec<Revision>,
    /// Number of [`crate::EvictionMark`]s from which further names and nodes share one mark.
    #[prost(uint64, tag = "2")]
    pub max_marks: u64,
}

/// An operation that raises the state version once all members support it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RaiseVersionOp {
    /// New state version. A value below the current version has no effect.
    #[prost(uint32, tag = "1")]
    pub version: u32,
}

/// An operation that limits the total size of all current objects, as [`crate::State::memory_bytes`] counts it. The
/// limit is in the Raft log, so that every member rejects the same commands regardless of its local settings.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetQuotaOp {
    /// The store's quota in bytes; 0 means unlimited.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
}

impl StoreTransactionOp {
    /// Creates an operation that creates or replaces an object.
    pub fn put(put: PutObjectOp) -> Self {
        Self { kind: Some(op::OpKind::Put(put)) }
    }

    /// Creates an operation that deletes the object with this key.
    pub fn delete(key: Key) -> Self {
        Self { kind: Some(op::OpKind::Delete(key)) }
    }

    /// Creates an operation that evicts events from the history; see [`EvictHistoryOp`].
    pub fn evict(revisions: Vec<Revision>, max_marks: u64) -> Self {
        Self { kind: Some(op::OpKind::Evict(EvictHistoryOp { revisions, max_marks })) }
    }
}

impl Precondition {
    /// Creates a precondition that the object does not exist.
    pub fn absent(key: Key) -> Self {
        Self { key, condition: Some(PreconditionKind::Absent(true)) }
    }

    /// Creates a precondition that the object exists.
    pub fn exists(key: Key) -> Self {
        Self { key, condition: Some(PreconditionKind::Exists(true)) }
    }

    /// Creates a precondition that the object was last changed at exactly this revision.
    pub fn revision(key: Key, revision: Revision) -> Self {
        Self { key, condition: Some(PreconditionKind::Revision(revision)) }
    }

    /// Creates a precondition that the object exists with this UID.
    pub fn uid(key: Key, uid: impl Into<String>) -> Self {
        Self { key, condition: Some(PreconditionKind::Uid(uid.into())) }
    }
}

/// The result of applying a command, which is identical on every replica. A rejection is a normal outcome.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommandOutcome {
    /// The store's revision after the command, even if nothing changed.
    #[prost(uint64, tag = "1")]
    pub revision: Revision,
    /// For each op, the revision it created or, if it changed nothing, the object's current revision (0 if absent).
    #[prost(uint64, repeated, tag = "2")]
    pub revisions: Vec<Revision>,
    /// Reason the command was rejected; `None` if it was accepted.
    #[prost(oneof = "CommandRejection", tags = "3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13")]
    pub rejection: Option<CommandRejection>,
}

/// The reason the state machine rejected a command. A rejected command changes nothing.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum CommandRejection {
    /// A precondition required the object to be absent, but it exists.
    #[prost(message, tag = "3")]
    AlreadyExists(Key),
    /// A precondition required the object to exist, but it does not.
    #[prost(message, tag = "4")]
    NotFound(Key),
    /// The object's revision or UID differs from the precondition.
    #[prost(message, tag = "5")]
    Conflict(Key),
    /// The new object's namespace, whose key is given, does not exist.
    #[prost(message, tag = "6")]
    NamespaceMissing(Key),
    /// The new object's namespace is being deleted.
    #[prost(message, tag = "7")]
    NamespaceTerminating(Key),
    /// Another object holds one of the allocations or the UID. The message is `<allocation> held by <key>`.
    #[prost(string, tag = "8")]
    AlreadyAllocated(String),
    /// The pod is already bound to another node, which the message names.
    #[prost(string, tag = "9")]
    InvalidBinding(String),
    /// The command was issued by the leader of this term, which has ended.
    #[prost(uint64, tag = "10")]
    Deposed(u64),
    /// The command is malformed or needs a newer state version. The message gives details.
    #[prost(string, tag = "11")]
    Invalid(String),
    /// The store would exceed its byte quota. The message gives the sizes and the remedy.
    #[prost(string, tag = "12")]
    StoreFull(String),
    /// The change would exceed a ResourceQuota of its namespace.
    #[prost(message, tag = "13")]
    QuotaExceeded(QuotaExceeded),
}
