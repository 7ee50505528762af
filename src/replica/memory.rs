//! An in-memory, single-member replica for the tests of other crates.
//!
//! A proposal is applied immediately as the next log entry and published in the same order as in `consensus`: state,
//! applied revision, watch hub. [`TestControls`] can remove leadership and pause proposals. Proposal IDs
//! come from a counter, so tests are reproducible.
//!
//! **Invariant:** the member leads from the start (term 1 for an empty state) until a test changes that.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use state::{Command, CommandOutcome, ProposalId, RaftEntryId, Revision, State};
use tokio::sync::watch;

use crate::hub::WatchNotificationHub;
use crate::{Backend, Error, Leadership, MemberId, Replica, Term};

/// Member ID of the in-memory replica's only member.
pub const MEMBER: MemberId = 1;

/// Starts an in-memory replica with an empty state.
pub fn start() -> Replica {
    start_with(State::default())
}

/// Starts an in-memory replica with the given initial state.
pub fn start_with(state: State) -> Replica {
    start_controlled(state).0
}

/// Starts an in-memory replica and returns it with the controls that let a test pause or depose it.
pub fn start_controlled(state: State) -> (Replica, TestControls) {
    let term = state.applied().term.max(1);
    let memory = Arc::new(MemoryBackend {
        hub: WatchNotificationHub::new(),
        applied: watch::Sender::new(state.revision()),
        published: ArcSwap::from_pointee(state.clone()),
        writer: Mutex::new(MemoryWriter { state, last_proposal_id: 0 }),
        leadership: watch::Sender::new(leadership_status(Some(term), term)),
        paused: watch::Sender::new(false),
        reads: AtomicUsize::new(0),
    });
    (Replica::new(memory.clone()), TestControls(memory))
}

/// Lets a test change the leadership of an in-memory replica and pause its proposals and reads.
#[derive(Clone)]
pub struct TestControls(Arc<MemoryBackend>);

impl TestControls {
    /// Makes the in-memory member the leader of `term`.
    pub fn lead(&self, term: Term) {
        self.0.leadership.send_replace(leadership_status(Some(term), term));
    }

    /// Leaves the replica without a leader, so that proposals and reads fail as unavailable.
    pub fn depose(&self) {
        self.0.leadership.send_modify(|leadership| *leadership = leadership_status(None, leadership.term));
    }

    /// Makes an earlier state the local one, as on a follower that lags, until the next proposal or linearizable read.
    pub fn lag(&self, earlier: Arc<State>) {
        self.0.published.store(earlier);
    }

    /// Returns the number of linearizable reads so far.
    pub fn reads(&self) -> usize {
        self.0.reads.load(Ordering::Relaxed)
    }

    /// Blocks proposals and reads until [`Self::resume`] is called.
    pub fn pause(&self) {
        self.0.paused.send_replace(true);
    }

    /// Unblocks the proposals and reads that [`Self::pause`] blocked.
    pub fn resume(&self) {
        self.0.paused.send_replace(false);
    }
}

fn leadership_status(leading: Option<Term>, term: Term) -> Leadership {
    Leadership { leader: leading.map(|_| MEMBER), term, leading, serving: leading.is_some() }
}

struct MemoryBackend {
    hub: WatchNotificationHub,
    published: ArcSwap<State>,
    applied: watch::Sender<Revision>,
    /// Serializes writes. Locked while a command is applied and published.
    writer: Mutex<MemoryWriter>,
    leadership: watch::Sender<Leadership>,
    paused: watch::Sender<bool>,
    reads: AtomicUsize,
}

struct MemoryWriter {
    /// The mutable state, of which the published state is a clone.
    state: State,
    /// Counter from which proposal IDs are generated.
    last_proposal_id: ProposalId,
}

impl MemoryBackend {
    async fn wait_until_resumed(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let _ = self.paused.subscribe().wait_for(|paused| !paused).await;
    }

    fn term(&self) -> Result<Term, Error> {
        self.leadership.borrow().leading.ok_or_else(|| Error::Unavailable("no leader".into()))
    }

    fn apply(&self, term: Term, mut command: Command) -> CommandOutcome {
        let mut writer = self.writer.lock();
        let MemoryWriter { state, last_proposal_id: fresh } = &mut *writer;
        if command.proposal.is_empty() {
            *fresh += 1;
            while state.outcome_of(*fresh).is_some() {
                *fresh += 1;
            }
            command.proposal = Bytes::copy_from_slice(&fresh.to_be_bytes());
        }
        let entry = RaftEntryId { term, index: state.applied().index + 1 };
        let applied = state.apply(entry, &command);
        let revision = state.revision();
        self.published.store(Arc::new(state.clone()));
        self.applied.send_replace(revision);
        self.hub.publish(&applied.events);
        applied.outcome
    }
}

#[async_trait::async_trait]
impl Backend for MemoryBackend {
    async fn propose(&self, command: Command) -> Result<CommandOutcome, Error> {
        self.wait_until_resumed().await;
        Ok(self.apply(self.term()?, command))
    }

    async fn propose_as_leader(&self, term: Term, mut command: Command) -> Result<CommandOutcome, Error> {
        self.wait_until_resumed().await;
        if self.leadership.borrow().leading != Some(term) {
            return Err(Error::Deposed(term));
        }
        command.term = term;
        Ok(self.apply(term, command))
    }

    async fn read(&self) -> Result<Arc<State>, Error> {
        self.wait_until_resumed().await;
        self.term()?;
        self.reads.fetch_add(1, Ordering::Relaxed);

        let writer = self.writer.lock();
        if self.local_state().applied() != writer.state.applied() {
            self.published.store(Arc::new(writer.state.clone()));
        }
        Ok(self.local_state())
    }

    fn local_state(&self) -> Arc<State> {
        self.published.load_full()
    }

    fn hub(&self) -> &WatchNotificationHub {
        &self.hub
    }

    fn applied(&self) -> watch::Receiver<Revision> {
        self.applied.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }
}
