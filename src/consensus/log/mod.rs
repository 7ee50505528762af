//! The Raft log database, `log/`: entries, vote, committed id and owner. Implements openraft's `RaftLogStorage`.
//!
//! ```text
//!   append ──▶ tail (in memory: readable at once) ──▶ queue ──▶ storage thread: one write and one sync for all queued jobs
//!                                                                └─▶ IOFlushed of each append, watermark
//! ```
//!
//! Entries and votes are written through one queue, so they reach the disk in openraft's order. The file `log.synced`
//! next to the database is the watermark: the last index known to be synced. A log that ends below it after a crash has
//! lost acknowledged writes, and counts as damaged.
//!
//! **Invariant:** an entry leaves the tail only after it was synced.

pub mod offline;
mod progress;
pub(crate) mod retention;
mod tail;
#[cfg(test)]
mod tests;
mod watermark;
mod writer;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, type_config::alias::LogIdOf};
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;

use crate::Error;
use crate::raft::types::{LogId, RaftLogEntry, RaftMembership, RaftTypes, RaftVote};
use crate::raft::wire;
use crate::state_machine::store;
use crate::storage::disk_space::DiskMonitor;
use crate::storage::{
    BlockingExecutor, DatabaseWriteOp, KeyValueDatabase, RaftDatabaseKind, StorageBackend, WriteDurability,
    rocks::corrupt,
};
use tail::{TailCache, next_index};
use watermark::Watermark;
use writer::{LogWriterHandle, WriteJob};

/// Size of the newest entries cached in memory for replication and `apply`, in bytes. Older entries are read from disk.
const TAIL_BYTES: usize = 4 << 20;
/// Maximum size of one read for replication or `apply`, in bytes; below the gRPC message limit. At least one entry is
/// always returned.
const MAX_READ_BYTES: usize = 2 << 20;

const ENTRY_PREFIX: u8 = b'e';
const VOTE_KEY: &[u8] = b"m/vote";
const COMMITTED_KEY: &[u8] = b"m/committed";
const PURGED_KEY: &[u8] = b"m/purged";
const OWNER_KEY: &[u8] = b"m/owner";

/// The cluster and member that a Raft log belongs to. Written once, when the log is created.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LogIdentity {
    /// Id of the cluster that the log belongs to.
    pub cluster_id: String,
    /// Raft id of the member that the log belongs to.
    pub member_id: u64,
}

fn entry_key(index: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(9);
    key.push(ENTRY_PREFIX);
    key.extend(index.to_be_bytes());
    key
}

/// Handle to the Raft log storage, and openraft's log reader. Cheap to clone.
#[derive(Clone)]
pub struct RaftLogStore {
    /// `None` once closed: openraft's tasks keep their readers for a while after it has stopped.
    db: Arc<RwLock<Option<Arc<dyn KeyValueDatabase>>>>,
    tail: Arc<TailCache>,
    thread: Arc<LogWriterHandle>,
    executor: BlockingExecutor,
    has_first_entry: bool,
    /// The newest membership in the log when it was opened.
    membership: Option<RaftMembership>,
    /// Sizes of the entries in the log when it was opened, until `take_sizes` is called.
    sizes: Arc<Mutex<LogEntrySizes>>,
}

/// The index and size in bytes of each log entry, in order.
type LogEntrySizes = Vec<(u64, u64)>;

impl RaftLogStore {
    /// Opens and checks the log. Blocks.
    pub fn open(
        storage: &dyn StorageBackend,
        disk: Arc<DiskMonitor>,
        data_dir: &Path,
        owner: &LogIdentity,
    ) -> Result<Self, Error> {
        let dir = data_dir.join("log");
        let db = storage.database(&dir, RaftDatabaseKind::Log)?;
        // Everything read below counts as synced, but after a failed sync it may be only in the page cache.
        db.flush()?;
        let mut watermark = Watermark::open(storage, data_dir)?;
        let LogContents { vote, purged, committed, entries } =
            verify(storage, db.as_ref(), data_dir, owner, watermark.next())?;
        let Verification { first, last, membership, sizes } = entries;
        watermark.set(next_index(last), WriteDurability::Buffered)?;
        let tail = Arc::new(TailCache::new(vote, committed, purged, last, TAIL_BYTES));
        let thread = Arc::new(LogWriterHandle::start(storage.executor(), db.clone(), tail.clone(), watermark, disk)?);
        Ok(Self {
            db: Arc::new(RwLock::new(Some(db))),
            tail,
            thread,
            executor: storage.executor(),
            has_first_entry: first.is_none_or(|first| first == 0),
            membership,
            sizes: Arc::new(Mutex::new(sizes)),
        })
    }

    /// Returns the index and size of the entries that the log held when it was opened. Later calls return nothing.
    pub fn take_sizes(&self) -> LogEntrySizes {
        std::mem::take(&mut self.sizes.lock())
    }

    /// Returns the newest membership that the log held when it was opened, committed or not.
    pub fn membership(&self) -> Option<&RaftMembership> {
        self.membership.as_ref()
    }

    /// Truncates the log if its entry at the index of `committed` is a different one, which can never be committed.
    pub async fn drop_conflicting(&mut self, committed: LogId) -> Result<(), Error> {
        let Some(own) = self.read(committed.index, committed.index + 1, 1).await?.pop() else { return Ok(()) };
        if own.log_id == committed {
            return Ok(());
        }
        let before = match committed.index.checked_sub(1) {
            Some(index) => self.read(index, index + 1, 1).await?.pop().map(|entry| entry.log_id).or(self.purged()),
            None => None,
        };
        Ok(self.truncate_after(before).await?)
    }

    /// Truncates the entries that are not known to be committed. `applied` is known to be.
    pub async fn drop_uncommitted(&mut self, applied: Option<LogId>) -> Result<(), Error> {
        let committed = applied.max(self.tail.committed()).max(self.purged());
        if committed < self.last() {
            self.truncate_after(committed).await?;
        }
        Ok(())
    }

    /// Returns the last synced vote.
    pub fn vote(&self) -> Option<RaftVote> {
        self.tail.vote()
    }

    /// Returns whether the entries up to `index` are synced.
    pub fn is_synced(&self, index: u64) -> bool {
        self.tail.is_synced(index)
    }

    /// Returns whether the log still contains its very first entry.
    pub fn is_complete(&self) -> bool {
        self.has_first_entry && self.purged().is_none()
    }

    /// Returns the id of the last entry that was purged because a snapshot covers it.
    pub fn purged(&self) -> Option<LogId> {
        self.tail.purged()
    }

    /// Returns the id of the last entry in the log.
    pub fn last(&self) -> Option<LogId> {
        self.tail.last()
    }

    /// Waits until the writer thread has ended, for any reason.
    pub async fn writer_stopped(&self) {
        self.thread.stopped().await;
    }

    /// Waits for the queued writes and closes the database.
    pub async fn close(&self) {
        self.thread.stop().await;
        self.db.write().take();
    }

    /// Reads entries from disk up to about `max_bytes`. The flag is true if the whole range was read.
    async fn read_from_disk(
        &self,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<(Vec<RaftLogEntry>, bool), io::Error> {
        let db = self.db.read().clone();
        let db = db.ok_or_else(|| io::Error::other("the log is closed"))?;
        let read = move || {
            let mut entries = Vec::new();
            let mut sum = 0;
            db.scan(&entry_key(range.start), &entry_key(range.end), &mut |key, value| {
                let damaged = |what: &str| Error::Corrupt(format!("log entry {} is damaged: {what}", index_of(key)));
                let entry = wire::decode_entry(&Bytes::copy_from_slice(value)).map_err(|error| damaged(error.0))?;
                if entry.log_id.index != index_of(key) {
                    return Err(damaged("it is another entry"));
                }
                sum += value.len();
                entries.push(entry);
                Ok(sum < max_bytes)
            })?;
            Ok::<_, Error>((entries, sum < max_bytes))
        };
        self.executor.call(read).await.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    /// Reads the existing entries in `[from, to)`, stopping after about `max_bytes`. Returns at least one entry if any
    /// exists.
    async fn read(&self, from: u64, to: u64, max_bytes: usize) -> Result<Vec<RaftLogEntry>, io::Error> {
        let found = self.tail.read(from, to, max_bytes);
        if found.on_disk.is_empty() {
            return Ok(found.entries);
        }
        let (mut entries, all) = self.read_from_disk(found.on_disk, max_bytes).await?;
        if all {
            entries.extend(found.entries);
        }
        Ok(entries)
    }
}

fn index_of(key: &[u8]) -> u64 {
    key.get(1..9).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// What an intact log holds.
struct LogContents {
    vote: Option<RaftVote>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    entries: Verification,
}

/// Reads all of `db`, which is the log of `data_dir` or a copy of it, and verifies that it ends no earlier than before
/// the index `synced`.
fn verify(
    storage: &dyn StorageBackend,
    db: &dyn KeyValueDatabase,
    data_dir: &Path,
    owner: &LogIdentity,
    synced: u64,
) -> Result<LogContents, Error> {
    let dir = data_dir.join("log");
    if db.get(OWNER_KEY)?.is_none() && store::members(storage, data_dir).is_some() {
        return Err(corrupt(&dir, "it is empty, though this member has taken part in the cluster"));
    }
    check_owner(db, &dir, owner)?;

    let damaged = |what: &str, error: wire::WireError| error.into_storage_error(&dir, &format!("the {what}"));
    let read_id = |key: &[u8], what: &str| {
        let id = db.get(key)?.map(|bytes| wire::decode_log_id(&bytes.into())).transpose();
        id.map_err(|error| damaged(what, error))
    };
    let vote = db.get(VOTE_KEY)?.map(|bytes| wire::decode_stored_vote(&bytes.into())).transpose();
    let vote = vote.map_err(|error| damaged("vote", error))?;
    let purged = read_id(PURGED_KEY, "purged id")?;
    let committed = read_id(COMMITTED_KEY, "committed id")?;

    let entries = check_entries(db, &dir, purged)?;
    let end = next_index(entries.last);
    if end < synced {
        return Err(corrupt(&dir, &format!("the log ends after {end} entries, but {synced} had been synced")));
    }
    Ok(LogContents { vote, purged, committed, entries })
}

fn check_owner(db: &dyn KeyValueDatabase, dir: &Path, owner: &LogIdentity) -> Result<(), Error> {
    let Some(bytes) = db.get(OWNER_KEY)? else {
        let json = serde_json::to_vec(owner).map_err(|error| Error::Storage(error.to_string()))?;
        return db.write(vec![DatabaseWriteOp::Put(OWNER_KEY.to_vec(), json)], WriteDurability::Synced);
    };
    let found: LogIdentity =
        serde_json::from_slice(&bytes).map_err(|error| corrupt(dir, &format!("the owner is damaged: {error}")))?;
    if &found != owner {
        return Err(Error::Mismatch(format!(
            "{} belongs to member {} of cluster {}, but this is member {} of cluster {}. Start the member that owns the \
             directory, or give this one a directory of its own",
            dir.display(),
            found.member_id,
            found.cluster_id,
            owner.member_id,
            owner.cluster_id
        )));
    }
    Ok(())
}

/// The result of verifying all entries of a Raft log.
struct Verification {
    /// Index of the first entry.
    first: Option<u64>,
    last: Option<LogId>,
    membership: Option<RaftMembership>,
    sizes: LogEntrySizes,
}

/// Reads every entry once and verifies that all are intact, none is missing, and their terms never decrease.
fn check_entries(db: &dyn KeyValueDatabase, dir: &Path, purged: Option<LogId>) -> Result<Verification, Error> {
    let mut first = None;
    let mut last = purged;
    let mut membership = None;
    let mut sizes = Vec::new();
    db.scan(&entry_key(next_index(purged)), &[ENTRY_PREFIX + 1], &mut |key, value| {
        let index = index_of(key);
        let entry = wire::decode_entry(&Bytes::copy_from_slice(value))
            .map_err(|error| error.into_storage_error(dir, &format!("entry {index}")))?;
        if entry.log_id.index != index || last.is_some_and(|last: LogId| last.index + 1 != index) {
            return Err(corrupt(
                dir,
                &format!("entry {} stands where {} should", entry.log_id.index, next_index(last)),
            ));
        }
        // An entry with an older term after a newer one means that a replaced suffix was not truncated.
        if let Some(last) = last.filter(|last| last.leader_id.term > entry.log_id.leader_id.term) {
            let terms = (entry.log_id.leader_id.term, last.leader_id.term);
            return Err(corrupt(dir, &format!("entry {index} is of term {}, behind one of term {}", terms.0, terms.1)));
        }
        first = first.or(Some(index));
        last = Some(entry.log_id);
        sizes.push((index, value.len() as u64));
        if let EntryPayload::Membership(newer) = entry.payload {
            membership = Some(newer);
        }
        Ok(true)
    })?;
    Ok(Verification { first, last, membership, sizes })
}

impl RaftLogReader<RaftTypes> for RaftLogStore {
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<RaftLogEntry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // Read in pieces: after a long absence the range may be far larger than memory should hold.
        let (from, to) = bounds(&range);
        let state = (self.clone(), from, to, VecDeque::new());
        Box::pin(futures::stream::try_unfold(state, |(store, mut from, to, mut ready)| async move {
            if ready.is_empty() && from < to {
                ready = store.read(from, to, MAX_READ_BYTES).await?.into();
                from += ready.len() as u64;
            }
            Ok(ready.pop_front().map(|entry| (entry, (store, from, to, ready))))
        }))
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<RaftLogEntry>, io::Error> {
        let (from, to) = bounds(&range);
        self.read(from, to, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.tail.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<RaftLogEntry>, io::Error> {
        let entries = self.read(start, end, MAX_READ_BYTES).await?;
        // If the start of the range was purged in the meantime, return nothing, so that the caller sees no gap.
        let follows = entries.first().is_none_or(|first| first.log_id.index == start);
        Ok(if follows { entries } else { Vec::new() })
    }
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogStorage<RaftTypes> for RaftLogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RaftTypes>, io::Error> {
        Ok(LogState { last_purged_log_id: self.tail.purged(), last_log_id: self.tail.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        if state::mutants::is_chosen("forgotten-vote") {
            self.tail.set_vote(*vote);
            return Ok(());
        }
        let bytes = wire::encode_stored_vote(vote);
        self.write_and_wait(|done| WriteJob::Vote { bytes, done }).await?;
        self.tail.set_vote(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        // The committed id is written with the next append. An older value after a crash only means that less is
        // applied until the leader is reached.
        if let Some(committed) = committed {
            self.tail.set_committed(committed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.tail.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<RaftTypes>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = RaftLogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut writes = Vec::new();
        let mut last = None;
        for entry in entries {
            writes.push(DatabaseWriteOp::Put(entry_key(entry.log_id.index), wire::encode_entry(&entry).into()));
            last = Some(entry.log_id);
            self.tail.push(entry);
        }
        self.thread.send(WriteJob::Append { writes, last, done: callback })
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<RaftTypes>>) -> Result<(), io::Error> {
        self.tail.truncate_after(last_log_id);
        self.write_and_wait(|done| WriteJob::Truncate { after: last_log_id, done }).await?;
        // An append that was queued earlier may have marked truncated entries as synced in the meantime.
        self.tail.truncate_after(last_log_id);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogIdOf<RaftTypes>) -> Result<(), io::Error> {
        self.tail.purge(log_id);
        // openraft's core handles no heartbeat until this returns, so it must not wait for the disk. Readers already
        // skip the purged entries, and a failure also fails the next write or probe.
        self.thread.send(WriteJob::Purge { upto: log_id })
    }
}

impl RaftLogStore {
    async fn write_and_wait(
        &self,
        job: impl FnOnce(oneshot::Sender<Result<(), io::Error>>) -> WriteJob,
    ) -> Result<(), io::Error> {
        let (done, outcome) = oneshot::channel();
        self.thread.send(job(done))?;
        outcome.await.map_err(|_| io::Error::other("the log thread has stopped"))?
    }
}
