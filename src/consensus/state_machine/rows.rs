//! Converts between the rows of [`state::codec`] and the state database.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc;

use state::codec::{self, DatabaseRowWrite};
use state::{AppliedCommandEffects, CorruptStateError, State, StateLoader};

use crate::Error;
use crate::storage::{DatabaseWriteOp, KeyValueDatabase, rocks::corrupt};

fn write(row: DatabaseRowWrite) -> DatabaseWriteOp {
    match row {
        DatabaseRowWrite::Put(key, value) => DatabaseWriteOp::Put(key, value),
        DatabaseRowWrite::Delete(key) => DatabaseWriteOp::Delete(key),
    }
}

/// Appends the database writes for one applied command to `out`.
pub fn append_writes(applied: &AppliedCommandEffects, out: &mut Vec<DatabaseWriteOp>) {
    codec::rows(applied, &mut |row| out.push(write(row)));
}

/// Maximum number of proposal outcomes that were evicted from the state but remain in the open database.
const MAX_PENDING_EVICTIONS: usize = 8192;

/// Proposal outcomes that were evicted from the state, oldest first, but not yet deleted from the database.
/// [`state::StateLoader`] skips them. They are deleted in bulk with one range deletion: a tombstone for each
/// would make every flushed file due for compaction. Range deletions are costly too, because each makes a flush read
/// the index of every table that it covers.
///
/// **Invariant:** neither a snapshot nor a cleanly closed database contains an evicted outcome.
pub struct EvictedProposalOutcomes {
    pending: usize,
    /// The first key after the evicted outcomes, or `None` if none has been evicted.
    end: Option<Vec<u8>>,
}

impl EvictedProposalOutcomes {
    /// Creates the tracker for a database that holds `state`. A previous process may have left evicted outcomes in it.
    pub fn from(state: &State) -> Self {
        Self { pending: MAX_PENDING_EVICTIONS, end: codec::first_outcome(state) }
    }

    /// Removes single deletions of outcomes from `rows`, and adds one range deletion when enough have accumulated.
    pub fn coalesce_deletes(&mut self, rows: &mut Vec<DatabaseWriteOp>) {
        let mut left = 0;
        rows.retain(|row| {
            let DatabaseWriteOp::Delete(key) = row else { return true };
            if !codec::is_outcome(key) {
                return true;
            }
            left += 1;
            if self.end.as_ref().is_none_or(|end| end <= key) {
                // The next key after it.
                self.end = Some([key.as_slice(), &[0]].concat());
            }
            false
        });
        self.pending += left;
        if left > 0 && self.pending >= MAX_PENDING_EVICTIONS {
            rows.extend(self.take());
        }
    }

    /// Returns the range deletion for all pending evicted outcomes, or `None` if there are none.
    pub fn take(&mut self) -> Option<DatabaseWriteOp> {
        let behind = std::mem::take(&mut self.pending);
        let end = self.end.as_ref().filter(|_| behind > 0)?;
        Some(DatabaseWriteOp::DeleteRange(codec::FIRST_OUTCOME.to_vec(), end.clone()))
    }
}

/// Returns the metadata row that is written with every batch.
pub fn meta(state: &State) -> DatabaseWriteOp {
    write(codec::meta(state))
}

/// Returns the writes that store all of `state`, in pieces of about [`CHUNK_BYTES`].
pub fn pieces(state: &State) -> impl Iterator<Item = Vec<DatabaseWriteOp>> {
    let mut rows = codec::unordered_rows(state);
    std::iter::from_fn(move || {
        let mut piece = Vec::new();
        let mut bytes = 0;
        for (key, value) in rows.by_ref() {
            bytes += key.len() + value.len();
            piece.push(DatabaseWriteOp::Put(key, value));
            if bytes >= CHUNK_BYTES {
                break;
            }
        }
        if piece.is_empty() { None } else { Some(piece) }
    })
}

/// The keys that were written after a copy of the state began. The copy's rows for them are out of date.
#[derive(Default)]
pub struct ChangedKeys {
    keys: BTreeSet<Vec<u8>>,
    ranges: Vec<Range<Vec<u8>>>,
}

impl ChangedKeys {
    /// Records the keys that `writes` put or delete.
    pub fn record(&mut self, writes: &[DatabaseWriteOp]) {
        for write in writes {
            match write {
                DatabaseWriteOp::Put(key, _) | DatabaseWriteOp::Delete(key) => {
                    self.keys.insert(key.clone());
                }
                DatabaseWriteOp::DeleteRange(from, to) => self.ranges.push(from.clone()..to.clone()),
            }
        }
    }

    /// Removes the rows of the recorded keys from one of the [`pieces`].
    pub fn remove_outdated(&self, piece: &mut Vec<DatabaseWriteOp>) {
        let is_changed = |key: &Vec<u8>| self.keys.contains(key) || self.ranges.iter().any(|range| range.contains(key));
        piece.retain(|write| !matches!(write, DatabaseWriteOp::Put(key, _) if is_changed(key)));
    }
}

/// Approximate size, in bytes, of the chunks of rows passed from the reading thread to the decoding thread.
const CHUNK_BYTES: usize = 256 << 10;
const MAX_QUEUED_CHUNKS: usize = 8;

/// A chunk of raw database rows: their bytes and the end offset of each key and value.
#[derive(Default)]
struct DatabaseRowChunk {
    bytes: Vec<u8>,
    ends: Vec<(usize, usize)>,
}

impl DatabaseRowChunk {
    fn push(&mut self, key: &[u8], value: &[u8]) {
        self.bytes.extend_from_slice(key);
        let end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ends.push((end, self.bytes.len()));
    }

    fn restore(&self, into: &mut StateLoader) -> Result<(), CorruptStateError> {
        let mut from = 0;
        for (key, value) in &self.ends {
            into.add_row(&self.bytes[from..*key], &self.bytes[*key..*value])?;
            from = *value;
        }
        Ok(())
    }
}

/// Loads the state from a database. One thread reads and decompresses while another builds the state, because this
/// dominates the startup time of a member with a large state.
///
/// It takes no memory for the object versions that `published` has too.
pub fn load_beside(db: &dyn KeyValueDatabase, dir: &Path, published: &State) -> Result<State, Error> {
    let (chunks, read) = mpsc::sync_channel::<DatabaseRowChunk>(MAX_QUEUED_CHUNKS);
    std::thread::scope(|scope| {
        let restored = scope.spawn(move || {
            let mut restore = StateLoader::beside(published);
            read.into_iter().try_for_each(|chunk| chunk.restore(&mut restore))?;
            restore.finish()
        });
        let mut chunk = DatabaseRowChunk::default();
        // Sending fails if the other thread has found a corrupt row; its error is returned below.
        let scanned = db.scan(codec::START, codec::END, &mut |key, value| {
            chunk.push(key, value);
            Ok(chunk.bytes.len() < CHUNK_BYTES || chunks.send(std::mem::take(&mut chunk)).is_ok())
        });
        let _ = chunks.send(chunk);
        drop(chunks);
        let restored = restored.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        scanned?;
        restored.map_err(|error| corrupt(dir, &error.to_string()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_neither_overwrites_nor_revives_a_changed_row() {
        let put = |key: u8| DatabaseWriteOp::Put(vec![key], Vec::new());
        let mut changed = ChangedKeys::default();
        changed.record(&[put(1), DatabaseWriteOp::Delete(vec![2]), DatabaseWriteOp::DeleteRange(vec![4], vec![6])]);

        let mut piece = (0..7).map(put).collect();
        changed.remove_outdated(&mut piece);
        assert_eq!(piece, [0, 3, 6].map(put));
    }

    #[test]
    fn evicted_outcomes_are_deleted_in_ranges() {
        let mut state = State::default();
        let mut stored = std::collections::BTreeMap::new();
        let mut ranges = 0;
        let mut write = |rows: Vec<DatabaseWriteOp>, stored: &mut std::collections::BTreeMap<_, _>| {
            for row in rows {
                match row {
                    DatabaseWriteOp::Put(key, value) => drop(stored.insert(key, value)),
                    DatabaseWriteOp::Delete(key) => assert!(!codec::is_outcome(&key)),
                    DatabaseWriteOp::DeleteRange(from, to) => {
                        ranges += 1;
                        stored.retain(|key, _| *key < from || *key >= to);
                    }
                }
            }
            ranges
        };
        let mut evicted = EvictedProposalOutcomes::from(&state);
        let mut number = 0u128;
        let mut apply = |count: usize, evicted: &mut EvictedProposalOutcomes, state: &mut State, stored: &mut _| {
            let mut ranges = 0;
            for _ in 0..count {
                number += 1;
                let proposal = number.to_be_bytes().to_vec().into();
                let command = state::Command { proposal, ..state::Command::default() };
                let applied = state.apply(state::RaftEntryId { term: 1, index: 1 }, &command);
                let mut rows = Vec::new();
                append_writes(&applied, &mut rows);
                rows.push(DatabaseWriteOp::Delete(b"another".to_vec()));
                evicted.coalesce_deletes(&mut rows);
                assert!(
                    rows.iter().any(|row| matches!(row, DatabaseWriteOp::Delete(key) if key == b"another")),
                    "{rows:?}"
                );
                ranges = write(rows, stored);
            }
            ranges
        };
        let restored = |stored: &std::collections::BTreeMap<Vec<u8>, Vec<u8>>, state: &State| {
            let DatabaseWriteOp::Put(key, value) = meta(state) else { panic!("the row goes with every batch") };
            let mut restore = StateLoader::new();
            for (key, value) in [(&key, &value)].into_iter().chain(stored) {
                restore.add_row(key, value).expect("a row of a state");
            }
            restore.finish()
        };
        let whole = state::MAX_OUTCOMES;
        // The first eviction after a start is deleted immediately.
        assert_eq!(apply(whole + 1 + MAX_PENDING_EVICTIONS + 3, &mut evicted, &mut state, &mut stored), 2);
        assert_eq!(stored.len(), whole + 3, "those that left since the last range stay");
        assert_eq!(restored(&stored, &state), Ok(state.clone()));

        // After a crash, the first range deletion of the next process covers the leftovers.
        let mut evicted = EvictedProposalOutcomes::from(&state);
        assert_eq!(apply(1, &mut evicted, &mut state, &mut stored), 3);
        assert_eq!(stored.len(), whole);

        // All evicted outcomes are deleted before a snapshot.
        assert_eq!(apply(5, &mut evicted, &mut state, &mut stored), 3);
        assert_eq!(stored.len(), whole + 5);
        let Some(DatabaseWriteOp::DeleteRange(from, to)) = evicted.take() else { panic!("five have left") };
        stored.retain(|key, _| *key < from || *key >= to);
        assert_eq!(stored.len(), whole);
        assert_eq!(evicted.take(), None);
        assert_eq!(restored(&stored, &state), Ok(state));
    }
}
