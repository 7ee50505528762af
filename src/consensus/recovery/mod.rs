//! Offline disaster recovery: reads the data of a stopped member, and makes it the only member of a new epoch.
//! Comparable to etcd's `--force-new-cluster`.
//!
//! - `read_offline_state` reads and verifies `log/` and `state/`. It changes nothing.
//! - `members` reads the recorded membership. It changes nothing.
//! - `start_new_epoch` writes `state/<n+1>`, switches `current`, resets the log and deletes older copies of the state.
//!
//! A new epoch starts with the state at one log position, an empty log after it, and a single member. The procedure can
//! be interrupted at any point and repeated: the state is complete before anything refers to it, and the log is changed
//! in one write.
//!
//! Epoch numbers, certificates and authorization are the caller's responsibility.

pub(crate) mod quarantine;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use openraft::EntryPayload;
use state::{Command, RaftEntryId, Revision, State};

use crate::Error;
use crate::log::{LogIdentity, offline};
use crate::raft::types::{LogId, RaftMember, RaftMembership, RaftVote, SnapshotMeta, StoredMembership, log_id};
use crate::raft::wire;
use crate::state_machine::rows;
use crate::state_machine::store::{self, APPLIED_META_KEY};
use crate::storage::{
    DatabaseWriteOp, RaftDatabaseKind, StorageBackend, WriteDurability, rocks::RocksDbBackend, rocks::corrupt,
};

/// Size of the rows written in one batch, in bytes.
const WRITE_BATCH_BYTES: usize = 1 << 20;

/// The data of a stopped member: its state with every log entry applied, whether committed or not.
pub struct StoppedMember {
    /// The state after applying the whole log.
    pub state: State,
    /// Revision of the state on disk, before the remaining log entries were applied.
    pub applied_revision: Revision,
    /// Term of the last log entry.
    pub last_term: u64,
    /// Index of the last log entry.
    pub last_index: u64,
    /// Number of log entries that this member does not know to be committed. They may still have been acknowledged to
    /// clients.
    pub unconfirmed: u64,
    /// The members in the latest membership in the log.
    pub members: Vec<RaftMember>,
    /// Ids of the members that are voters.
    pub voters: Vec<u64>,
    vote_term: u64,
}

/// Reads the state and log of a stopped member. Blocks. Changes nothing except for the databases' own crash recovery.
///
/// # Errors
/// [`Error::Corrupt`] if the data is corrupt, and [`Error::Mismatch`] if it belongs to another member or cluster.
pub fn read_offline_state(data_dir: &Path, cluster_id: &str, member_id: u64) -> Result<StoppedMember, Error> {
    read_offline_state_from(RocksDbBackend::new().as_ref(), data_dir, cluster_id, member_id).map_err(|error| match error {
        Error::Corrupt(reason) => Error::Corrupt(format!(
            "{reason}. Nothing can begin from this member: take another survivor, or the newest snapshot (`hactl cluster snapshot \
             restore`)"
        )),
        other => other,
    })
}

/// Like [`read_offline_state`], on any storage.
///
/// # Errors
/// The same.
pub fn read_offline_state_from(
    storage: &dyn StorageBackend,
    data_dir: &Path,
    cluster_id: &str,
    member_id: u64,
) -> Result<StoppedMember, Error> {
    let owner = LogIdentity { cluster_id: cluster_id.to_owned(), member_id };
    let log = offline::inspect(storage, data_dir, &owner)?;
    let dir = data_dir.join("state");
    let current = storage.read(&dir.join("current"))?;
    let current = current.ok_or_else(|| corrupt(&dir, "it names no database"))?;
    let dir = dir.join(String::from_utf8_lossy(&current).trim());
    let loaded = store::load(storage.database(&dir, RaftDatabaseKind::State)?.as_ref(), &dir, state::VERSION)?;
    if loaded.applied < log.purged {
        return Err(corrupt(data_dir, "the state ends before the log begins"));
    }
    let mut state = loaded.state;
    let applied_revision = state.revision();
    let mut last = loaded.applied;
    let mut membership = loaded.membership.membership().clone();
    offline::entries(storage, data_dir, loaded.applied, &mut |entry| {
        let at = RaftEntryId { term: entry.log_id.leader_id.term, index: entry.log_id.index };
        state.skip(at);
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(batch) => {
                for command in batch.commands() {
                    state.apply(at, &command);
                }
            }
            EntryPayload::Membership(changed) => membership = changed.clone(),
        }
        last = Some(entry.log_id);
        Ok(())
    })?;
    let confirmed = log.committed.max(loaded.applied);
    let next = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    Ok(StoppedMember {
        state,
        applied_revision,
        last_term: last.map_or(0, |id| id.leader_id.term),
        last_index: last.map_or(0, |id| id.index),
        unconfirmed: next(last).saturating_sub(next(confirmed)),
        members: membership.nodes().map(|(_, member)| member.clone()).collect(),
        voters: membership.voter_ids().collect(),
        vote_term: log.vote.map_or(0, |vote| vote.leader_id.term),
    })
}

impl StoppedMember {
    /// Returns a log position whose term and index are higher than any that this member has seen.
    pub fn next_position(&self) -> RaftEntryId {
        RaftEntryId { term: self.last_term.max(self.vote_term) + 1, index: self.last_index + 1 }
    }
}

/// Returns the members last recorded next to the databases of a stopped or corrupt member, or an empty list if that
/// file is lost too. Blocks.
pub fn members(data_dir: &Path) -> Vec<RaftMember> {
    let recorded = store::members(RocksDbBackend::new().as_ref(), data_dir);
    recorded
        .map(|recorded| recorded.membership().nodes().map(|(_, member)| member.clone()).collect())
        .unwrap_or_default()
}

/// The log position and revision at which a new epoch starts.
#[derive(Clone, Copy, Debug)]
pub struct EpochStart {
    /// Log position of the new epoch, after every entry that the state has seen.
    pub at: RaftEntryId,
    /// Amount added to the revision; at least [`state::EPOCH_REVISION_BUMP`].
    pub revision_bump: Revision,
}

/// Rewrites the data directory for the only member of a new epoch. The new state is `state` with `commands` applied,
/// its history compacted and its revision bumped. Blocks.
///
/// # Errors
/// [`Error::Invalid`] if a command is rejected, in which case nothing is changed.
pub fn start_new_epoch(
    data_dir: &Path,
    cluster_id: &str,
    member: RaftMember,
    state: State,
    beginning: EpochStart,
    commands: &[Command],
) -> Result<State, Error> {
    start_new_epoch_on(RocksDbBackend::new(), data_dir, cluster_id, member, state, beginning, commands)
}

/// Like [`start_new_epoch`], on any storage.
///
/// # Errors
/// The same.
pub fn start_new_epoch_on(
    storage: Arc<dyn StorageBackend>,
    data_dir: &Path,
    cluster_id: &str,
    member: RaftMember,
    mut state: State,
    EpochStart { at, revision_bump: ahead }: EpochStart,
    commands: &[Command],
) -> Result<State, Error> {
    state.skip(at);
    for command in commands {
        if let Some(refusal) = state.apply(at, command).outcome.rejection {
            return Err(Error::Invalid(format!("the state does not allow a new epoch: {refusal:?}")));
        }
    }
    state.discard_history(ahead);
    let owner = LogIdentity { cluster_id: cluster_id.to_owned(), member_id: member.id };
    let position = log_id(at.term, at.index);
    let nodes = BTreeMap::from([(member.id, member.clone())]);
    let membership = RaftMembership::new(vec![BTreeSet::from([member.id])], nodes)
        .map_err(|error| Error::Invalid(error.to_string()))?;
    let meta = SnapshotMeta {
        last_log_id: Some(position),
        last_membership: StoredMembership::new(Some(position), membership),
    };
    write_state(storage.as_ref(), data_dir, &state, &meta)?;
    // The vote is not committed: the member elects itself again when it starts.
    offline::reset_after(storage.as_ref(), data_dir, &owner, position, &RaftVote::new(at.term, member.id))?;
    storage.remove_directory(&data_dir.join("snapshots"))?;
    crate::rollback::reset(storage.as_ref(), data_dir)?;
    Ok(state)
}

/// Writes a complete state database next to the current one and then switches to it.
fn write_state(storage: &dyn StorageBackend, data_dir: &Path, state: &State, meta: &SnapshotMeta) -> Result<(), Error> {
    let dir = data_dir.join("state");
    let current = storage.read(&dir.join("current"))?.unwrap_or_default();
    let number: u64 = String::from_utf8_lossy(&current).trim().parse().unwrap_or(0);
    let name = (number + 1).to_string();
    let fresh = dir.join(&name);
    storage.remove_directory(&fresh)?;
    let db = storage.database(&fresh, RaftDatabaseKind::State)?;
    let mut batch =
        vec![DatabaseWriteOp::Put(APPLIED_META_KEY.to_vec(), wire::encode_snapshot_meta(meta, None).into())];
    let mut bytes = 0;
    for (key, value) in state.export_rows() {
        bytes += key.len() + value.len();
        batch.push(DatabaseWriteOp::Put(key, value));
        if bytes >= WRITE_BATCH_BYTES {
            db.write(std::mem::take(&mut batch), WriteDurability::Buffered)?;
            bytes = 0;
        }
    }
    db.write(batch, WriteDurability::Buffered)?;
    db.flush()?;
    // Read the data back before anything depends on it.
    if rows::load(db.as_ref(), &fresh)?.hash() != state.hash() {
        return Err(corrupt(&fresh, "what was just written reads differently: the disk is failing"));
    }
    drop(db);
    storage.sync_directory(&fresh)?;
    storage.replace(&dir.join("current"), name.as_bytes())?;
    if number > 0 {
        storage.remove_directory(&dir.join(number.to_string()))?;
    }
    Ok(())
}
