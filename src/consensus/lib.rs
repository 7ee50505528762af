//! The replicated log: openraft on top of RocksDB. Implements [`replica::Backend`], so the rest of a
//! master sees only a [`replica::Replica`]. No other crate depends on openraft or RocksDB.
//!
//! ```text
//!   propose ──▶ batcher ──one entry──▶ openraft ──▶ log/ (synced by the storage thread) ──▶ majority
//!      │           │ a follower's batcher sends its batch to the leader's                      │ committed
//!      ◀─outcomes──┴───────── state machine: apply in memory, publish the state ◀──────────────┘
//!                                   └──rows──▶ state/ (no WAL; the log replays what a crash loses)
//! ```
//!
//! Out of scope: the meaning of commands (`state`), TLS and gRPC (`rpc`), and which members may join (`master`). A
//! master provides a [`PeerTransport`] and delegates the Raft calls of its peer service to `RaftPeerService`.
//!
//! **Invariant:** a write is acknowledged only after a majority has synced it; a deposed leader writes nothing.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

mod error;
mod integrity;
mod log;
mod node;
pub mod recovery;
mod rollback;
mod runtime;
mod state_machine;
pub mod storage;
mod supervisor;

pub mod raft;
#[cfg(test)]
mod tests;

pub use error::Error;
pub use integrity::scrub_delay;
pub use node::{Config, RaftMemberHandle, start, start_on_current_runtime, start_with_storage};
pub use raft::async_runtime::seed_thread;
pub use raft::fitness::{DISK_STALL_LIMIT, DiskProgress, MemberHealth};
pub use raft::members::{MemberProgress, RaftRole, RaftStatus};
pub use raft::peers::RaftPeerService;
pub use raft::timers::MeasuredRaftTiming;
pub use raft::transport::{PeerTransport, RaftSnapshotChunk};
pub use raft::types::RaftMember;
pub use runtime::NAME as THREAD_NAME;
