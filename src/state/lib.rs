//! The replicated cluster state: every object as a record, one revision counter, and the commands that change them.
//!
//! `apply(state, command)` is deterministic. It reads no clock, uses no randomness, iterates no hash map and never
//! parses or writes JSON; the proposer puts times, UIDs and names into the command. This crate knows no Kubernetes
//! types: `objects` defines their semantics, and `control` converts between objects and records.
//!
//! ```text
//! Command { proposal, term, preconditions, ops } ──apply──▶ outcome + events, state at revision + n
//!                                                    └──codec──▶ rows to store; restore(rows) = the same state
//! ```
//!
//! **Invariant:** the same log produces the same bytes on every member, and a revision never refers to two different
//! states.

mod apply;
pub mod codec;
mod command;
mod event;
mod eviction;
mod hash;
mod history;
mod index;
mod key;
mod marks;
mod memory;
pub mod mutants;
pub mod namespace_quota;
mod outcomes;
mod record;
mod replace;
pub mod resource;
mod store;
mod string_map;
pub mod visits;

#[cfg(test)]
mod tests;

pub use codec::export::EPOCH_REVISION_BUMP;
pub use codec::restore::{CorruptStateError, StateLoader};
pub use command::{
    Command, CommandOutcome, CommandRejection, CompactHistoryOp, EvictHistoryOp, Precondition, PreconditionKind,
    ProposalId, PutObjectOp, RaiseVersionOp, SetQuotaOp, StoreTransactionOp, op,
};
pub use event::{ChangeEvent, ChangeKind, WatchTopic};
pub use key::Key;
pub use marks::{EvictionMark, MARK_BYTES};
pub use memory::MEMORY_QUOTA_VERSION;
pub use namespace_quota::{ExceededQuotaLimit, QuotaExceeded, QuotaLimit, QuotaLimits};
pub use outcomes::{MAX_OUTCOMES, RecordedProposalOutcome};
pub use record::{Record, RecordHeader, StoredOwnerReference};
pub use resource::Resource;
pub use store::{AppliedCommandEffects, CompactedError, RaftEntryId, State};
pub use string_map::StringMap;

/// The store-wide change counter. An object's `resourceVersion` is a revision in decimal form.
pub type Revision = u64;

/// The newest state version whose apply rules this build implements. A member whose state has a higher version must
/// stop, because it would apply commands differently from the others.
pub const VERSION: u32 = 12;

/// The first state version that accepts an [`EvictHistoryOp`].
pub const EVICTION_VERSION: u32 = 12;

/// The oldest state version whose apply rules this build implements.
pub const OLDEST_VERSION: u32 = 11;

/// The format of data directories and snapshot files. Those of any other format are rejected before they are used, so
/// raising it withdraws all upgrades from earlier builds. See "Compatibility" in `docs/internals/conventions.md`.
pub const DATA_FORMAT: u32 = 2;

/// The version of an empty state. Every log begins with it, and its first leader raises it at once. Until then the
/// rules of [`OLDEST_VERSION`] apply.
const INITIAL_VERSION: u32 = 1;
