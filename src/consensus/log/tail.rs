//! An in-memory cache of the newest log entries, limited in bytes and number, and of frequently read log metadata.

use std::collections::VecDeque;
use std::ops::Range;

use parking_lot::Mutex;

use crate::raft::types::{LogId, RaftLogEntry, RaftVote};
use crate::raft::wire::entry_len;

/// Maximum number of cached entries, unless more are unsynced. An entry shares the buffer in which it was received, so
/// a small one can keep many times its own size in memory.
pub const MAX_ENTRIES: usize = 512;

/// In-memory cache of the newest Raft log entries, the vote and the log positions.
pub struct TailCache {
    inner: Mutex<TailState>,
    max_bytes: usize,
}

struct TailState {
    vote: Option<RaftVote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The cached entries: consecutive and ending with `last`.
    entries: VecDeque<RaftLogEntry>,
    bytes: usize,
    /// Index of the first entry that is not synced yet. Unsynced entries are never evicted.
    unsynced: u64,
}

/// The result of reading a range of log entries from the in-memory cache.
pub struct CachedRange {
    /// The indexes before `entries` that must be read from disk.
    pub on_disk: Range<u64>,
    /// The entries that were found in memory.
    pub entries: Vec<RaftLogEntry>,
}

impl TailCache {
    /// Creates a cache without entries from the metadata on disk. It holds up to `max_bytes` of synced entries.
    pub fn new(
        vote: Option<RaftVote>,
        committed: Option<LogId>,
        purged: Option<LogId>,
        last: Option<LogId>,
        max_bytes: usize,
    ) -> Self {
        let inner =
            TailState { vote, committed, purged, last, entries: VecDeque::new(), bytes: 0, unsynced: next_index(last) };
        Self { inner: Mutex::new(inner), max_bytes }
    }

    /// Returns the last saved vote.
    pub fn vote(&self) -> Option<RaftVote> {
        self.inner.lock().vote
    }

    /// Caches a vote after it has been saved.
    pub fn set_vote(&self, vote: RaftVote) {
        self.inner.lock().vote = Some(vote);
    }

    /// Returns the id of the last entry known to be committed.
    pub fn committed(&self) -> Option<LogId> {
        self.inner.lock().committed
    }

    /// Sets the committed id, which is written to disk with the next append.
    pub fn set_committed(&self, committed: LogId) {
        self.inner.lock().committed = Some(committed);
    }

    /// Returns the id of the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.inner.lock().purged
    }

    /// Returns the id of the last entry in the log.
    pub fn last(&self) -> Option<LogId> {
        self.inner.lock().last
    }

    /// Adds an entry, which is readable at once, before it is synced.
    pub fn push(&self, entry: RaftLogEntry) {
        let mut inner = self.inner.lock();
        inner.last = Some(entry.log_id);
        inner.bytes += entry_len(&entry);
        inner.entries.push_back(entry);
    }

    /// Marks the entries up to `index` as synced, and evicts the oldest synced entries above the limits.
    pub fn mark_synced(&self, index: u64) {
        let mut inner = self.inner.lock();
        inner.unsynced = inner.unsynced.max(index + 1);
        while inner.bytes > self.max_bytes || inner.entries.len() > MAX_ENTRIES {
            match inner.entries.front() {
                Some(entry) if entry.log_id.index < inner.unsynced => inner.drop_front(),
                _ => break,
            }
        }
    }

    /// Returns whether the entries up to `index` are synced.
    pub fn is_synced(&self, index: u64) -> bool {
        index < self.inner.lock().unsynced
    }

    /// Removes the entries after `last`.
    pub fn truncate_after(&self, last: Option<LogId>) {
        let mut inner = self.inner.lock();
        let keep = next_index(last);
        while let Some(entry) = inner.entries.pop_back_if(|entry| entry.log_id.index >= keep) {
            inner.bytes -= entry_len(&entry);
        }
        inner.last = inner.last.min(last);
        inner.unsynced = inner.unsynced.min(keep);
    }

    /// Removes the entries up to and including `upto`.
    pub fn purge(&self, upto: LogId) {
        let mut inner = self.inner.lock();
        while inner.entries.front().is_some_and(|entry| entry.log_id.index <= upto.index) {
            inner.drop_front();
        }
        inner.purged = inner.purged.max(Some(upto));
        // After a snapshot the log may end before what it covers.
        inner.last = inner.last.max(Some(upto));
        if inner.entries.is_empty() {
            inner.unsynced = inner.unsynced.max(upto.index + 1);
        }
    }

    /// Returns the cached entries in `[from, to)`, and the part of the range before them that is only on disk.
    pub fn read(&self, from: u64, to: u64, max_bytes: usize) -> CachedRange {
        let inner = self.inner.lock();
        let from = from.max(next_index(inner.purged));
        let to = to.min(next_index(inner.last));
        if from >= to {
            return CachedRange { on_disk: 0..0, entries: Vec::new() };
        }
        let first = inner.entries.front().map_or(u64::MAX, |entry| entry.log_id.index);
        let mut entries = Vec::new();
        let mut sum = 0;
        let skip = from.saturating_sub(first) as usize;
        if first < to {
            for entry in inner.entries.iter().skip(skip).take_while(|entry| entry.log_id.index < to) {
                sum += entry_len(entry);
                entries.push(entry.clone());
                if sum >= max_bytes {
                    break;
                }
            }
        }
        CachedRange { on_disk: from..to.min(first).max(from), entries }
    }
}

/// Returns the index that follows `id`, or 0 for an empty log.
pub fn next_index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

impl TailState {
    fn drop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_len(&entry);
        }
    }
}
