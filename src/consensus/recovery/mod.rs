//! Offline disaster recovery: reads the data of a stopped member, and makes it the only member of a new epoch.
//! Comparable to etcd's `--force-new-cluster`.
//!
//! - `read_offline_state` reads what is readable of `log/` and `state/`. It changes nothing.
//! - `members` reads the recorded membership. It changes nothing.
//! - `keep_damaged_files` and `archive_damaged_files` come before and after a new epoch of a damaged member.
//! - `start_new_epoch` writes `state/<n+1>`, switches `current`, resets the log and deletes older copies of the state.
//!
//! A new epoch starts with the state at one log position, an empty log after it, and a single member. The procedure can
//! be interrupted at any point and repeated: the state is complete before anything refers to it, and it needs nothing
//! of the log.
//!
//! Epoch numbers, certificates and authorization are the caller's responsibility.

pub(crate) mod damaged;
pub(crate) mod quarantine;
mod salvage;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::sync::Arc;

use state::{Command, RaftEntryId, Revision, SetQuotaOp, State, StoreTransactionOp, codec, op};

use crate::Error;
use crate::log::{LogIdentity, offline};
use crate::raft::types::{RaftMember, RaftMembership, RaftVote, SnapshotMeta, StoredMembership, log_id};
use crate::raft::wire;
use crate::state_machine::store::{self, APPLIED_META_KEY};
use crate::storage::{
    DatabaseWriteOp, RaftDatabaseKind, StorageBackend, WriteDurability, rocks::RocksDbBackend, rocks::corrupt,
};

pub use salvage::StoppedMember;

/// Size of the rows written in one batch, in bytes.
const WRITE_BATCH_BYTES: usize = 1 << 20;

/// Reads the newest state that the files of a stopped member yield, also if they are damaged. Blocks. Changes no
/// database.
///
/// # Errors
/// [`Error::Corrupt`] if nothing is readable, and [`Error::Mismatch`] if the data belongs to another member or cluster.
pub fn read_offline_state(data_dir: &Path, cluster_id: &str, member_id: u64) -> Result<StoppedMember, Error> {
    read_offline_state_from(RocksDbBackend::new().as_ref(), data_dir, cluster_id, member_id)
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
    salvage::with_scratch(storage, data_dir, |scratch| salvage::read(storage, data_dir, scratch, &owner))
}

/// Returns why the log of this data directory was found damaged, or `None` if it was not or has been repaired. Blocks.
///
/// # Errors
/// Fails if the marker cannot be read.
pub fn damage_on(storage: &dyn StorageBackend, data_dir: &Path) -> Result<Option<String>, Error> {
    damaged::reason(storage, data_dir)
}

/// Keeps the files of `member` from being deleted by a new epoch, if it is damaged. Blocks.
///
/// # Errors
/// Fails if the disk does.
pub fn keep_damaged_files(data_dir: &Path, member: &StoppedMember) -> Result<(), Error> {
    if member.damage.is_empty() {
        return Ok(());
    }
    damaged::keep(RocksDbBackend::new().as_ref(), data_dir, &data_dir.join("log"), &member.damage.join("; "))
}

/// Moves the kept files to the new directory `to` once a new epoch has begun, after which the member votes again.
/// Returns whether there were any. Blocks.
///
/// # Errors
/// Fails if the disk does.
pub fn archive_damaged_files(data_dir: &Path, to: &Path) -> Result<bool, Error> {
    damaged::archive(RocksDbBackend::new().as_ref(), data_dir, to)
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
    // A store beyond its quota must start too, because only a running master can delete objects.
    let lift_quota = set_quota(0);
    let restore_quota = set_quota(state.quota());
    for command in std::iter::once(&lift_quota).chain(commands).chain([&restore_quota]) {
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
    if damaged::reason(storage.as_ref(), data_dir)?.is_some() {
        offline::recreate(storage.as_ref(), data_dir, &owner)?;
    }
    // The vote is not committed: the member elects itself again when it starts.
    offline::reset_after(storage.as_ref(), data_dir, &owner, position, &RaftVote::new(at.term, member.id))?;
    // The member would keep a recorded membership of a later term, which a damaged log may have lost.
    storage.replace(&data_dir.join(store::MEMBERS_FILE), &wire::encode_snapshot_meta(&meta, None))?;
    storage.remove_directory(&data_dir.join("snapshots"))?;
    crate::rollback::reset(storage.as_ref(), data_dir)?;
    Ok(state)
}

/// Writes a complete state database next to the others, switches to it, and deletes them.
fn write_state(storage: &dyn StorageBackend, data_dir: &Path, state: &State, meta: &SnapshotMeta) -> Result<(), Error> {
    let dir = data_dir.join("state");
    let others = storage.directories(&dir)?;
    let number = others.iter().filter_map(|name| name.parse::<u64>().ok()).max().unwrap_or(0);
    let name = (number + 1).to_string();
    let fresh = dir.join(&name);
    let db = storage.database(&fresh, RaftDatabaseKind::State)?;

    let mut batch = Vec::new();
    let mut bytes = 0;
    let mut written = 0;
    for (key, value) in state.export_rows() {
        bytes += key.len() + value.len();
        written ^= row_hash(&key, &value);
        batch.push(DatabaseWriteOp::Put(key, value));
        if bytes >= WRITE_BATCH_BYTES {
            db.write(std::mem::take(&mut batch), WriteDurability::Buffered)?;
            bytes = 0;
        }
    }
    // This row comes last, because a database that has it counts as complete.
    batch.push(DatabaseWriteOp::Put(APPLIED_META_KEY.to_vec(), wire::encode_snapshot_meta(meta, None).into()));
    db.write(batch, WriteDurability::Buffered)?;
    db.flush()?;

    // Read the data back before anything depends on it, without building a second state.
    let mut read = 0;
    db.scan(codec::START, codec::END, &mut |key, value| {
        read ^= row_hash(key, value);
        Ok(true)
    })?;
    if read != written {
        return Err(corrupt(&fresh, "what was just written reads differently: the disk is failing"));
    }
    drop(db);

    storage.sync_directory(&fresh)?;
    storage.replace(&dir.join("current"), name.as_bytes())?;
    others.iter().try_for_each(|name| storage.remove_directory(&dir.join(name)))
}

fn set_quota(bytes: u64) -> Command {
    let set = StoreTransactionOp { kind: Some(op::OpKind::SetQuota(SetQuotaOp { bytes })) };
    Command { ops: vec![set], ..Command::default() }
}

fn row_hash(key: &[u8], value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use state::{Key, PutObjectOp};

    use super::*;

    #[test]
    fn a_store_beyond_its_quota_starts_a_new_epoch_and_keeps_the_quota() {
        let dir = tempfile::tempdir().expect("dir");
        let put = PutObjectOp { key: Key::namespace("a"), body: vec![0; 100].into(), ..PutObjectOp::default() };
        let grow = Command { ops: vec![StoreTransactionOp::put(put)], ..Command::default() };
        let at = RaftEntryId { term: 1, index: 1 };
        let mut state = State::default();
        state.apply(at, &set_quota(1));
        assert!(state.apply(at, &grow).outcome.rejection.is_some());

        let member = RaftMember { id: 1, name: "m".into(), peer_address: String::new(), api_address: String::new() };
        let start = EpochStart { at: RaftEntryId { term: 2, index: 2 }, revision_bump: state::EPOCH_REVISION_BUMP };
        let state = start_new_epoch(dir.path(), "cluster", member, state, start, &[grow]).expect("a new epoch");
        assert_eq!((state.len(), state.quota()), (1, 1));
    }
}
