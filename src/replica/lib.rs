//! The handle through which all other components use the replicated state: propose, read, watch and leadership.
//!
//! In a master it is backed by `consensus` (Raft over RocksDB); in other crates' tests by [`memory`] (one member,
//! nothing persisted). This crate does not depend on Raft, storage or HTTP.
//!
//! **Invariant:** readers never wait for writers. A reader gets an immutable state with one atomic load.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod hub;
pub mod memory;
pub mod revisions;
pub mod watch;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use state::{Command, CommandOutcome, Revision, State};
use tokio::sync::watch::Receiver;

use crate::hub::WatchNotificationHub;
use crate::revisions::RevisionReceiver;
use crate::watch::{StoreWatchCursor, WatchFilter};

/// The ID of a Raft member. IDs are never reused.
pub type MemberId = u64;
/// A Raft term number.
pub type Term = u64;

/// The reason a proposal or read failed. Variants are named for what the caller can do next.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The request certainly did not enter the Raft log, so it can be retried on any master (HTTP 503 with
    /// `Retry-After`).
    #[error("no leader can be reached: {0}")]
    Unavailable(String),
    /// The proposal may or may not take effect (HTTP 504 without `Retry-After`).
    #[error("the outcome is unknown: {0}")]
    Unknown(String),
    /// `propose_as_leader` was called on a member that is not the leader of that term.
    #[error("this master does not lead term {0}")]
    Deposed(Term),
    /// The command exceeds the batch size limit, or the store exceeds its quota.
    #[error("too large: {0}")]
    TooLarge(String),
}

/// One member's view of the current Raft leader and term.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// ID of the current leader, if this member knows one.
    pub leader: Option<MemberId>,
    /// Current Raft term as seen by this member.
    pub term: Term,
    /// `Some(term)` while this member is the leader: its vote is committed, a quorum has acknowledged it within the
    /// lease, and it has applied the term's first entry.
    pub leading: Option<Term>,
    /// Whether this member may serve requests: it confirmed a leader within the last 10 s and has applied everything
    /// that was committed when it started.
    pub serving: bool,
}

/// The implementation behind a [`Replica`]: Raft in a master, or an in-memory store in tests.
#[async_trait::async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Proposes a command through the current leader; see [`Replica::propose`].
    async fn propose(&self, command: Command) -> Result<CommandOutcome, Error>;
    /// Proposes a command only if this member leads `term`; see [`Replica::propose_as_leader`].
    async fn propose_as_leader(&self, term: Term, command: Command) -> Result<CommandOutcome, Error>;
    /// Performs a linearizable read; see [`Replica::read`].
    async fn read(&self) -> Result<Arc<State>, Error>;
    /// Returns the latest locally applied state, which may lag behind the leader.
    fn local_state(&self) -> Arc<State>;
    /// Returns the hub on which watchers wait. The backend publishes each event there after publishing the state that
    /// contains it.
    fn hub(&self) -> &WatchNotificationHub;
    /// Subscribes to the revision of the latest published state. The value changes after the state is published.
    fn applied(&self) -> Receiver<Revision>;
    /// Subscribes to changes of this member's leadership status.
    fn leadership(&self) -> Receiver<Leadership>;
}

/// A handle to one member of the replicated store. Cloning it is cheap.
#[derive(Clone)]
pub struct Replica(Arc<dyn Backend>);

impl Replica {
    /// Creates a replica handle for the given backend.
    pub fn new(backend: Arc<dyn Backend>) -> Self {
        Self(backend)
    }

    /// Proposes a command through the current leader and returns once it is applied locally (read-your-writes). If the
    /// leader is lost meanwhile, the command is proposed again under the same proposal ID. A command without an ID is
    /// given a new one.
    ///
    /// # Errors
    /// Fails if no leader is reachable, the command is too large, or its outcome is unknown. A rejected command is an
    /// `Ok` outcome.
    pub async fn propose(&self, command: Command) -> Result<CommandOutcome, Error> {
        self.0.propose(command).await
    }

    /// Proposes a command stamped with `term` on this member, without forwarding. Leader-only tasks use it, so that a
    /// deposed leader writes nothing.
    ///
    /// # Errors
    /// Returns [`Error::Deposed`] if this member does not lead `term`; otherwise fails like [`Self::propose`].
    pub async fn propose_as_leader(&self, term: Term, command: Command) -> Result<CommandOutcome, Error> {
        self.0.propose_as_leader(term, command).await
    }

    /// Performs a linearizable read: returns a state that contains every write acknowledged before the call.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`] if no leader can confirm the read.
    pub async fn read(&self) -> Result<Arc<State>, Error> {
        self.0.read().await
    }

    /// Returns the latest locally applied state without waiting. It may lag behind the leader.
    pub fn local_state(&self) -> Arc<State> {
        self.0.local_state()
    }

    /// Starts a watch for changes that match `filter` after a revision, usually the revision of a list.
    pub fn watch(&self, filter: WatchFilter, after: Revision) -> StoreWatchCursor {
        StoreWatchCursor::new(self.clone(), filter, after)
    }

    /// Waits until an object that matches `filter` may have changed after the revision `after`. Other writes do not
    /// wake the caller. Cancel-safe.
    pub async fn changed(&self, filter: WatchFilter, after: Revision) {
        // The only error is a compacted history, which may have held such a change.
        let _ = self.watch(filter, after).next().await;
    }

    pub(crate) fn hub(&self) -> &WatchNotificationHub {
        self.0.hub()
    }

    /// Subscribes to the revision of the latest published state. The value changes after the state is published.
    pub fn applied(&self) -> Receiver<Revision> {
        self.0.applied()
    }

    /// Subscribes like [`Self::applied`], for a background loop that reads many kinds but need not be woken for every
    /// write. A loop that reads few objects uses [`Self::changed`].
    pub fn applied_rate_limited(&self) -> RevisionReceiver {
        RevisionReceiver::new(self.applied())
    }

    /// Subscribes to this member's view of the Raft leader and term.
    pub fn leadership(&self) -> Receiver<Leadership> {
        self.0.leadership()
    }

    /// Waits until this member holds the leader lease of `term`. The lease lapses whenever a quorum responds late, and
    /// usually returns within the same term. Without a quorum the wait does not end. Cancel-safe.
    ///
    /// # Errors
    /// Returns [`Error::Deposed`] if `term` has ended or the replica has stopped.
    pub async fn wait_for_lease(&self, term: Term) -> Result<(), Error> {
        let mut leadership = self.leadership();
        let decided = leadership.wait_for(|now| now.leading.is_some() || now.term != term).await;
        if decided.is_ok_and(|now| now.term == term) { Ok(()) } else { Err(Error::Deposed(term)) }
    }
}
