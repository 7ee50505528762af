//! The Raft state machine. Applies committed entries to the in-memory state, publishes it, responds to the proposers
//! and passes the changed rows to `state/`.
//!
//! **Invariant:** a caller that receives an outcome can see it in the published state, because the state is published
//! before the responses, the applied index and the watch notifications.

pub(crate) mod repair;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod store;

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use base::health::Progress;
use futures::{Stream, TryStreamExt as _};
use openraft::EntryPayload;
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::{Mutex, MutexGuard};
use problem::Problem;
use replica::hub::WatchNotificationHub;
use state::{ChangeEvent, CommandOutcome, RaftEntryId, Revision, State};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::integrity::Findings;
use crate::log::retention::RetentionTracker;
use crate::raft::commit_latency::CommitLatencyTracker;
use crate::raft::types::{BatchOutcomes, CommandBatch, LogId, RaftTypes, SnapshotMeta, StoredMembership};
use crate::raft::wire;
use crate::state_machine::snapshot::{RaftSnapshot, RaftSnapshotStore, SnapshotData};
use crate::state_machine::store::{LoadedStateDatabase, StateWriterHandle};
use crate::storage::DatabaseWriteOp;

/// Size of the applied entries, in bytes, after which their rows are passed to the state database.
const WRITE_BATCH_BYTES: usize = 1 << 20;

/// Time after which `apply` yields the thread between two commands. An entry may hold thousands of changes, and
/// heartbeats must not wait for them.
const APPLY_TIME_SLICE: Duration = Duration::from_millis(2);

/// The position up to which the Raft log has been applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedPosition {
    /// The index after the last applied entry.
    pub next: u64,
    /// The term of the last applied entry.
    pub term: u64,
}

impl AppliedPosition {
    fn from_log_id(id: Option<LogId>) -> Self {
        id.map_or(Self::default(), |id| Self { next: id.index + 1, term: id.leader_id.term })
    }
}

/// The applied state and its progress, shared between the Raft state machine and its readers.
pub struct PublishedState {
    /// The latest applied state.
    pub state: ArcSwap<State>,
    /// Revision of the latest applied state.
    pub revision: watch::Sender<Revision>,
    /// Log position of the latest applied state.
    pub applied: watch::Sender<AppliedPosition>,
    /// Notifies watchers of changed objects.
    pub hub: WatchNotificationHub,
    /// Bytes of log applied since the last snapshot began.
    pub unsnapshotted: AtomicU64,
    /// Notified when `unsnapshotted` reaches `snapshot_bytes`.
    pub snapshot_wanted: tokio::sync::Notify,
    /// Size of applied log entries, in bytes, after which a snapshot is due.
    pub snapshot_bytes: u64,
    /// The log entries that are retained after a snapshot.
    retention: Mutex<RetentionTracker>,
    /// Index of the last entry covered by the newest locally built snapshot.
    snapshot_upto: AtomicU64,
    snapshot_taken: tokio::sync::Notify,
    /// Set to an error message when the log requires a state version that this build does not support.
    pub unsupported_version: OnceLock<String>,
    /// Set to the reason and the remedy when this member is quarantined. The state is then no longer served.
    pub quarantined: OnceLock<Problem>,
    /// The time that recent log entries took until they were applied.
    pub commit_latency: CommitLatencyTracker,
    /// The wait of `apply` for the state database, during which no write completes on this member.
    pub apply_wait: Progress,
    /// The flushes of the state database for snapshots.
    pub flushes: Progress,
    /// The damage that was found in this member's files.
    pub findings: Findings,
    /// The hash of the state at the latest revisions.
    hashes: Mutex<VecDeque<(Revision, u128)>>,
}

/// Number of recent revisions whose state hash is kept. It exceeds the number of writes during one hash check with
/// another member.
const MAX_RECENT_HASHES: usize = 4096;

impl PublishedState {
    /// Publishes the state that was loaded from disk.
    pub fn new(loaded: &LoadedStateDatabase, snapshot_bytes: u64, retention: RetentionTracker) -> Self {
        let known = VecDeque::from([(loaded.state.revision(), loaded.state.hash())]);
        Self {
            state: ArcSwap::from_pointee(loaded.state.clone()),
            revision: watch::Sender::new(loaded.state.revision()),
            applied: watch::Sender::new(AppliedPosition::from_log_id(loaded.applied)),
            hub: WatchNotificationHub::default(),
            unsnapshotted: AtomicU64::new(0),
            snapshot_wanted: tokio::sync::Notify::new(),
            snapshot_bytes,
            retention: Mutex::new(retention),
            snapshot_upto: AtomicU64::new(0),
            snapshot_taken: tokio::sync::Notify::new(),
            unsupported_version: OnceLock::new(),
            quarantined: OnceLock::new(),
            commit_latency: CommitLatencyTracker::default(),
            apply_wait: Progress::default(),
            flushes: Progress::default(),
            findings: Findings::default(),
            hashes: Mutex::new(known),
        }
    }

    /// Records the state hash. Called after every entry on every member, so all members record the same revisions.
    fn record_hash(&self, revision: Revision, hash: u128) {
        let mut hashes = self.hashes.lock();
        if hashes.back().is_some_and(|(last, _)| *last >= revision) {
            return;
        }
        if hashes.len() >= MAX_RECENT_HASHES {
            hashes.pop_front();
        }
        hashes.push_back((revision, hash));
    }

    /// Returns the state hash after the log entry that ended at `revision`, if that revision is recent enough.
    pub fn hash_at(&self, revision: Revision) -> Option<u128> {
        let hashes = self.hashes.lock();
        let at = hashes.binary_search_by_key(&revision, |(revision, _)| *revision).ok()?;
        Some(hashes[at].1)
    }

    /// Initializes the size accounting from the index and size of the entries on disk. Those between `snapshot` and
    /// `applied` are not in a snapshot yet.
    pub fn init_log_sizes(&self, sizes: &[(u64, u64)], snapshot: Option<LogId>, applied: Option<LogId>) {
        self.retention().reset_holds();
        let mut unsnapshotted = 0;
        for (index, bytes) in sizes.iter().filter(|(index, _)| applied.is_some_and(|applied| *index <= applied.index)) {
            self.retention().record(*index, *bytes);
            if snapshot.is_none_or(|snapshot| *index > snapshot.index) {
                unsnapshotted += bytes;
            }
        }
        self.unsnapshotted.store(unsnapshotted, Ordering::Relaxed);
        self.request_snapshot_if_due();
    }

    /// Requests a snapshot if enough bytes have been applied since the last one began.
    pub fn request_snapshot_if_due(&self) {
        let bytes = self.unsnapshotted.load(Ordering::Relaxed);
        if bytes > 0 && bytes >= self.snapshot_bytes {
            self.snapshot_wanted.notify_one();
        }
    }

    /// Locks the tracker of the retained log entries.
    pub fn retention(&self) -> MutexGuard<'_, RetentionTracker> {
        self.retention.lock()
    }

    /// Waits until a snapshot has been built locally, and returns the index of the last entry that it covers.
    pub async fn snapshot_taken(&self) -> u64 {
        self.snapshot_taken.notified().await;
        self.snapshot_upto.load(Ordering::Relaxed)
    }

    /// Returns the index of the newest entry that may be purged once a snapshot covers it.
    pub fn last_purgeable(&self) -> Option<u64> {
        self.retention().last_purgeable()
    }

    /// Waits until the entry at `index` has been applied and published.
    pub async fn wait_applied(&self, index: u64) {
        // The sender lives as long as `self`.
        let _ = self.applied.subscribe().wait_for(|applied| applied.next > index).await;
    }
}

/// The Raft state machine: applies committed entries to the cluster state.
pub struct ClusterStateMachine {
    state: State,
    applied: Option<LogId>,
    membership: StoredMembership,
    published: Arc<PublishedState>,
    store: StateWriterHandle,
    snapshots: Arc<RaftSnapshotStore>,
    rows: Vec<DatabaseWriteOp>,
    rows_bytes: usize,
}

impl ClusterStateMachine {
    /// Creates a state machine that continues from the state loaded from disk.
    pub fn new(
        loaded: LoadedStateDatabase,
        published: Arc<PublishedState>,
        store: StateWriterHandle,
        snapshots: Arc<RaftSnapshotStore>,
    ) -> Self {
        Self {
            state: loaded.state,
            applied: loaded.applied,
            membership: loaded.membership,
            published,
            store,
            snapshots,
            rows: Vec::new(),
            rows_bytes: 0,
        }
    }

    /// Begins to rewrite the state database from memory; see [`StateWriterHandle::begin_rewrite`].
    pub async fn begin_rewrite(&mut self) -> Result<oneshot::Receiver<Result<(), crate::Error>>, crate::Error> {
        self.store.begin_rewrite(self.state.clone()).await
    }

    async fn apply_batch(
        &mut self,
        entry: RaftEntryId,
        batch: &CommandBatch,
    ) -> (Vec<CommandOutcome>, Vec<Arc<ChangeEvent>>) {
        let mut outcomes = Vec::new();
        let mut events = Vec::new();
        let mut began = Instant::now();
        for command in batch.commands() {
            if began.elapsed() > APPLY_TIME_SLICE {
                tokio::task::yield_now().await;
                began = Instant::now();
            }
            let applied = self.state.apply(entry, &command);
            rows::append_writes(&applied, &mut self.rows);
            outcomes.push(applied.outcome);
            events.extend(applied.events);
        }
        (outcomes, events)
    }

    fn publish(&self, events: &[Arc<ChangeEvent>]) {
        let published = &self.published;
        // After the storage was reopened, entries are applied again. Readers must not go back to an older state.
        if self.state.applied() < published.state.load().applied() {
            return;
        }
        published.state.store(Arc::new(self.state.clone()));
        let now = self.state.revision();
        published.record_hash(now, self.state.hash());
        published.revision.send_if_modified(|revision| std::mem::replace(revision, now) != now);
        if !events.is_empty() {
            published.hub.publish(events);
        }
        published.applied.send_replace(AppliedPosition::from_log_id(self.applied));
    }

    async fn write_rows(&mut self) -> io::Result<()> {
        let mut rows = std::mem::take(&mut self.rows);
        rows.push(rows::meta(&self.state));
        self.rows_bytes = 0;
        let _pending = self.published.apply_wait.begin();
        Ok(self.store.write(rows, self.applied, &self.membership).await?)
    }

    fn count_for_snapshot(&self, bytes: u64) {
        let before = self.published.unsnapshotted.fetch_add(bytes, Ordering::Relaxed);
        let limit = self.published.snapshot_bytes;
        if before < limit && before + bytes >= limit {
            self.published.snapshot_wanted.notify_one();
        }
    }
}

/// Returns `Error::Mismatch` if the state's version is obsolete, or newer than the `newest` that this member supports.
pub fn check_version_supported(state: &State, newest: u32) -> Result<(), crate::Error> {
    let version = state.version();
    if state.is_obsolete() {
        return Err(crate::Error::Mismatch(format!(
            "the cluster's data has state version {version}, and this hactl supports none before {}; see \
             docs/guides/upgrades.md#oldest-supported-build",
            state::OLDEST_VERSION
        )));
    }
    if version <= newest {
        return Ok(());
    }
    Err(crate::Error::Mismatch(format!(
        "the cluster's state follows the rules of version {version}, this hactl knows those up to {newest}: install the newer \
         hactl that the other masters run; nothing here was changed"
    )))
}

impl RaftStateMachine<RaftTypes> for ClusterStateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = StateSnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<RaftTypes>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let bytes = wire::entry_len(&entry);
            let at = RaftEntryId { term: entry.log_id.leader_id.term, index: entry.log_id.index };
            self.state.skip(at);
            let mut responses = BatchOutcomes::default();
            let mut events = Vec::new();
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(batch) => {
                    let started = Instant::now();
                    (responses.outcomes, events) = self.apply_batch(at, batch).await;
                    metrics::histogram!("hactl_apply_seconds").record(started.elapsed().as_secs_f64());
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                }
            }
            // Check before anything is published or stored: only another hactl may apply the following entries.
            if let Err(error) = check_version_supported(&self.state, self.store.newest_version()) {
                let _ = self.published.unsupported_version.set(error.to_string());
                return Err(io::Error::other(error));
            }
            self.applied = Some(entry.log_id);
            self.publish(&events);
            if let Some(responder) = responder {
                responder.send(responses);
            }
            self.published.retention().record(at.index, bytes as u64);
            self.count_for_snapshot(bytes as u64);
            self.rows_bytes += bytes;
            if self.rows_bytes >= WRITE_BATCH_BYTES {
                self.write_rows().await?;
            }
        }
        self.write_rows().await?;
        metrics::gauge!("hactl_raft_applied_index").set(self.applied.map_or(0, |id| id.index) as f64);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> StateSnapshotBuilder {
        self.published.unsnapshotted.store(0, Ordering::Relaxed);
        StateSnapshotBuilder {
            store: self.store.clone(),
            snapshots: self.snapshots.clone(),
            published: self.published.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        self.rows.clear();
        self.rows_bytes = 0;
        let published = self.published.state.load_full();
        let loaded = self.store.install(snapshot.data(), published).await.inspect_err(|error| {
            if let crate::Error::Mismatch(reason) = error {
                let _ = self.published.unsupported_version.set(reason.clone());
            }
        })?;
        if loaded.applied != meta.last_log_id {
            return Err(io::Error::other("the snapshot's content does not match its header"));
        }
        self.snapshots.retain(snapshot);
        self.state = loaded.state;
        self.applied = loaded.applied;
        self.membership = loaded.membership;
        let events: Vec<Arc<ChangeEvent>> = self
            .state
            .events_after(self.published.state.load().revision().max(self.state.compacted()))
            .map(|events| events.cloned().collect())
            .unwrap_or_default();
        self.publish(&events);
        self.published.hub.publish_all();
        metrics::counter!("hactl_raft_snapshots_installed_total").increment(1);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<RaftSnapshot>> {
        Ok(self.snapshots.current())
    }
}

/// Builds a snapshot concurrently with the state machine. The state store's queue orders it between two applied
/// batches.
pub struct StateSnapshotBuilder {
    store: StateWriterHandle,
    snapshots: Arc<RaftSnapshotStore>,
    published: Arc<PublishedState>,
}

impl RaftSnapshotBuilder<RaftTypes> for StateSnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<RaftSnapshot> {
        let snapshot = loop {
            let pending = self.published.flushes.begin();
            let built = self.snapshots.build(&self.store).await;
            drop(pending);

            // An error would stop openraft, and the repair needs it.
            match built {
                Err(crate::Error::Corrupt(_)) => self.store.wait_replaced().await?,
                built => break built?,
            }
        };
        let upto = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        self.published.snapshot_upto.store(upto, Ordering::Relaxed);
        self.published.snapshot_taken.notify_one();
        Ok(snapshot)
    }
}
