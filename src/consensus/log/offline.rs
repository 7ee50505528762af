//! Offline access to the Raft log of a stopped member: inspects it, and resets it for a new epoch.

use std::path::Path;

use super::{
    COMMITTED_KEY, ENTRY_PREFIX, LogIdentity, PURGED_KEY, VOTE_KEY, check_entries, check_owner, corrupt, entry_key,
    next_index, watermark::Watermark,
};
use crate::Error;
use crate::raft::types::{LogId, RaftLogEntry, RaftVote};
use crate::raft::wire;
use crate::storage::{DatabaseWriteOp, RaftDatabaseKind, StorageBackend, WriteDurability};

/// The vote and log positions stored in the Raft log of a stopped member.
pub struct LogPositions {
    /// The member's last vote.
    pub vote: Option<RaftVote>,
    /// Id of the last entry that the member knew to be committed.
    pub committed: Option<LogId>,
    /// Id of the last purged entry.
    pub purged: Option<LogId>,
}

/// Reads the metadata of a log and verifies every entry. Blocks.
pub fn inspect(storage: &dyn StorageBackend, data_dir: &Path, owner: &LogIdentity) -> Result<LogPositions, Error> {
    let dir = data_dir.join("log");
    let db = storage.database(&dir, RaftDatabaseKind::Log)?;
    check_owner(db.as_ref(), &dir, owner)?;
    let damaged = |error: wire::WireError| error.into_storage_error(&dir, "a stored id");
    let id = |key: &[u8]| match db.get(key)? {
        Some(bytes) => wire::decode_log_id(&bytes.into()).map(Some).map_err(damaged),
        None => Ok(None),
    };
    let vote = match db.get(VOTE_KEY)? {
        Some(bytes) => Some(wire::decode_stored_vote(&bytes.into()).map_err(damaged)?),
        None => None,
    };
    let committed = id(COMMITTED_KEY)?;
    let purged = id(PURGED_KEY)?;
    let last = check_entries(db.as_ref(), &dir, purged)?.last;
    let synced = Watermark::open(storage, &data_dir.join("log.synced"))?.next();
    if next_index(last) < synced {
        let cause = format!("the log holds entries up to {}, but {synced} had been synced", next_index(last));
        return Err(corrupt(&dir, &cause));
    }
    Ok(LogPositions { vote, committed, purged })
}

/// Visits the entries that follow `after`, in order. Blocks.
pub fn entries(
    storage: &dyn StorageBackend,
    data_dir: &Path,
    after: Option<LogId>,
    visit: &mut dyn FnMut(RaftLogEntry) -> Result<(), Error>,
) -> Result<(), Error> {
    let dir = data_dir.join("log");
    let db = storage.database(&dir, RaftDatabaseKind::Log)?;
    db.scan(&entry_key(next_index(after)), &[ENTRY_PREFIX + 1], &mut |_, value| {
        let entry = wire::decode_entry(&bytes::Bytes::copy_from_slice(value))
            .map_err(|error| error.into_storage_error(&dir, "an entry"))?;
        visit(entry).map(|()| true)
    })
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
