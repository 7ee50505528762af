//! Access to a Raft log that no member has open: reads a copy of it, however damaged it is, and resets it.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::EntryPayload;

use super::{
    COMMITTED_KEY, ENTRY_PREFIX, LogIdentity, PURGED_KEY, VOTE_KEY, check_owner, entry_key, next_index, verify,
    watermark::Watermark,
};
use crate::Error;
use crate::raft::types::{LogId, RaftLogEntry, RaftVote};
use crate::raft::wire;
use crate::storage::{DatabaseWriteOp, KeyValueDatabase, RaftDatabaseKind, StorageBackend, WriteDurability};

/// What can be read of a log. Its methods block.
#[derive(Default)]
pub struct LogCopy {
    /// Why a member cannot start on the log. `None` if it is intact.
    pub damage: Option<String>,
    /// The member's last vote. Known only if the log is intact.
    pub vote: Option<RaftVote>,
    /// Id of the last entry that the member knew to be committed. Known only if the log is intact.
    pub committed: Option<LogId>,
    /// The index below which the log is known to have held every entry.
    pub end: u64,
    /// The database as it opens and, if it is damaged, as repaired. The first can still read a table up to a damaged
    /// block. The second needs no manifest and goes on behind the damage, but lacks every damaged table.
    views: Vec<Arc<dyn KeyValueDatabase>>,
}

impl LogCopy {
    /// Copies the log of `data_dir` into the empty directory `scratch`, and opens it there.
    ///
    /// # Errors
    /// [`Error::Mismatch`] if it belongs to another member or a newer hactl, and [`Error::Storage`] if the disk fails.
    pub fn open(
        storage: &dyn StorageBackend,
        data_dir: &Path,
        scratch: &Path,
        owner: &LogIdentity,
    ) -> Result<Self, Error> {
        let original = data_dir.join("log");
        let synced = Watermark::open(storage, data_dir)?.next();
        let mut log = Self { end: synced, ..Self::default() };

        let copy = scratch.join("log");
        storage.link_directory(&original, &copy)?;
        let verified = storage.database(&copy, RaftDatabaseKind::Log).and_then(|db| {
            log.views.push(db.clone());
            verify(storage, db.as_ref(), data_dir, owner, synced)
        });
        match verified {
            Ok(contents) => {
                let end = next_index(contents.entries.last);
                return Ok(Self { vote: contents.vote, committed: contents.committed, end, ..log });
            }
            Err(Error::Corrupt(reason)) => {
                log.damage = Some(reason.replace(&*copy.to_string_lossy(), &original.to_string_lossy()));
            }
            Err(error) => return Err(error),
        }

        let copy = scratch.join("repaired");
        storage.link_directory(&original, &copy)?;
        let repaired = storage.repair_log(&copy).and_then(|()| storage.database(&copy, RaftDatabaseKind::Log));
        match repaired.and_then(|db| check_owner(db.as_ref(), &original, owner).map(|()| db)) {
            Ok(db) => log.views.push(db),
            Err(Error::Corrupt(reason)) => tracing::debug!(%reason, "failed to repair a copy of the log"),
            Err(error) => return Err(error),
        }
        Ok(log)
    }

    /// Returns the id of the last entry that follows `base` without a gap, or `base` if none does.
    ///
    /// # Errors
    /// Like [`Self::open`].
    pub fn last_after(&self, base: Option<LogId>) -> Result<Option<LogId>, Error> {
        let mut last = base;
        for db in &self.views {
            last = last.max(follow(db.as_ref(), base, &mut |_| {})?);
        }
        Ok(last)
    }

    /// Visits the entries after `base` in order, up to `last`, which [`Self::last_after`] has returned.
    ///
    /// # Errors
    /// Like [`Self::open`], and [`Error::Storage`] if they can no longer be read.
    pub fn replay(
        &self,
        base: Option<LogId>,
        last: Option<LogId>,
        visit: &mut dyn FnMut(RaftLogEntry),
    ) -> Result<(), Error> {
        // The views are not combined, because one may hold entries that were replaced in the other.
        for db in &self.views {
            if follow(db.as_ref(), base, &mut |_| {})? == last && follow(db.as_ref(), base, visit)? == last {
                return Ok(());
            }
        }
        Err(Error::Storage("the log reads differently each time: the disk is failing".into()))
    }
}

/// Visits the readable entries that continue the log after `base`, and returns the id of the last one, or `base`.
fn follow(
    db: &dyn KeyValueDatabase,
    base: Option<LogId>,
    visit: &mut dyn FnMut(RaftLogEntry),
) -> Result<Option<LogId>, Error> {
    // The entries after another one at the same index belong to another history.
    if let Some(id) = base
        && let Ok(Some(bytes)) = db.get(&entry_key(id.index))
        && wire::decode_entry(&bytes.into()).is_ok_and(|entry| entry.log_id != id)
    {
        return Ok(base);
    }

    let mut last = base;
    let scanned = db.scan(&entry_key(next_index(base)), &[ENTRY_PREFIX + 1], &mut |_, value| {
        let entry = wire::decode_entry(&Bytes::copy_from_slice(value))
            .map_err(|error| error.into_storage_error(Path::new("log"), "an entry"))?;
        if !continues(last, &entry) {
            return Ok(false);
        }
        last = Some(entry.log_id);
        visit(entry);
        Ok(true)
    });
    match scanned {
        Ok(()) | Err(Error::Corrupt(_)) => Ok(last),
        Err(error) => Err(error),
    }
}

/// Returns whether `entry` can come right after `last`. Damage that takes a truncation brings back replaced entries.
/// They are recognized because terms never decrease, and every leader begins its term with a blank entry.
fn continues(last: Option<LogId>, entry: &RaftLogEntry) -> bool {
    let Some(last) = last else { return entry.log_id.index == 0 };
    let term = entry.log_id.leader_id.term;
    let begins_term = term > last.leader_id.term && matches!(entry.payload, EntryPayload::Blank);
    entry.log_id.index == last.index + 1 && (term == last.leader_id.term || begins_term)
}

/// Copies the watermark of the data directory `from` to `to`. Blocks.
pub fn copy_watermark(storage: &dyn StorageBackend, from: &Path, to: &Path) -> Result<(), Error> {
    Watermark::open(storage, to)?.set(Watermark::open(storage, from)?.next(), WriteDurability::Synced)
}

/// Replaces a log, in any condition, by one without entries and without a vote. Blocks.
pub fn recreate(storage: &dyn StorageBackend, data_dir: &Path, owner: &LogIdentity) -> Result<(), Error> {
    let dir = data_dir.join("log");
    storage.destroy_database(&dir)?;
    Watermark::open(storage, data_dir)?.set(0, WriteDurability::Synced)?;
    check_owner(storage.database(&dir, RaftDatabaseKind::Log)?.as_ref(), &dir, owner)
}

/// Deletes all entries and restarts the log after `at`, in one synced write. The state must already include the deleted
/// entries. Blocks.
pub fn reset_after(
    storage: &dyn StorageBackend,
    data_dir: &Path,
    owner: &LogIdentity,
    at: LogId,
    vote: &RaftVote,
) -> Result<(), Error> {
    let dir = data_dir.join("log");
    let db = storage.database(&dir, RaftDatabaseKind::Log)?;
    check_owner(db.as_ref(), &dir, owner)?;
    let writes = vec![
        DatabaseWriteOp::DeleteRange(vec![ENTRY_PREFIX], vec![ENTRY_PREFIX + 1]),
        DatabaseWriteOp::Put(PURGED_KEY.to_vec(), wire::encode_log_id(&at).into()),
        DatabaseWriteOp::Put(COMMITTED_KEY.to_vec(), wire::encode_log_id(&at).into()),
        DatabaseWriteOp::Put(VOTE_KEY.to_vec(), wire::encode_stored_vote(vote).into()),
    ];
    db.write(writes, WriteDurability::Synced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{CommandBatch, log_id};
    use crate::storage::sim::SimulatedDisk;

    /// Each letter is an entry of the term `a` or `b`. A capital one is blank, and `-` is missing.
    #[test]
    fn only_entries_of_one_history_are_followed() {
        for (stored, base, expected) in [
            ("AaaBb", None, Some(log_id(2, 4))),
            ("Aa-Bb", None, Some(log_id(1, 1))),
            ("Aa-Bb", Some(log_id(1, 2)), Some(log_id(2, 4))),
            ("-aaBb", None, None),
            ("Aa", Some(log_id(1, 7)), Some(log_id(1, 7))),
            // Replaced entries have returned: before, after and in the place of the base.
            ("Aaabb", None, Some(log_id(1, 2))),
            ("AaBaa", None, Some(log_id(2, 2))),
            ("AaaB", Some(log_id(0, 2)), Some(log_id(0, 2))),
        ] {
            let db = SimulatedDisk::new().database(Path::new("log"), RaftDatabaseKind::Log).expect("opens");
            for (index, letter) in (0..).zip(stored.chars()).filter(|(_, letter)| *letter != '-') {
                let term = if letter.eq_ignore_ascii_case(&'a') { 1 } else { 2 };
                let normal = EntryPayload::Normal(CommandBatch::new(Vec::new()));
                let payload = if letter.is_uppercase() { EntryPayload::Blank } else { normal };
                let bytes = wire::encode_entry(&RaftLogEntry { log_id: log_id(term, index), payload });
                let put = DatabaseWriteOp::Put(entry_key(index), bytes.into());
                db.write(vec![put], WriteDurability::Synced).expect("written");
            }
            assert_eq!(follow(db.as_ref(), base, &mut |_| {}).expect("read"), expected, "{stored} after {base:?}");
        }
    }
}
