//! Reads the newest state that the files of a stopped member still yield. It works on copies, because opening a
//! database changes it.
//!
//! ```text
//!   the newest that loads of: state/<n>, snapshots/<name>, the same in damaged/, the empty state
//!     + the entries that follow it without a gap in log/ or damaged/log/, whichever reaches further
//! ```
//!
//! **Invariant:** the result is the state after one log entry. Nothing behind a gap is applied, and no database is used
//! in part.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use openraft::EntryPayload;
use state::{RaftEntryId, State};

use super::{damaged, quarantine};
use crate::Error;
use crate::log::LogIdentity;
use crate::log::offline::LogCopy;
use crate::raft::types::{LogId, RaftLogEntry, RaftMember, StoredMembership, entry_id, newer_membership};
use crate::rollback::report::ReportFile;
use crate::state_machine::store::{self, LoadedStateDatabase};
use crate::storage::{RaftDatabaseKind, StorageBackend};

/// More entries than a log ever holds. A new epoch begins this far after a damaged log, so that no entry of that log
/// can seem to continue it.
const UNREADABLE_ENTRIES_LIMIT: u64 = 1_000_000_000;

/// The data of a stopped member: its state with every readable log entry applied, whether committed or not.
pub struct StoppedMember {
    /// The state after `last`.
    pub state: State,
    /// The last log entry that `state` includes.
    pub last: RaftEntryId,
    /// Time of the newest change in `state` that can be dated, in Unix milliseconds; 0 if there is none.
    pub changed_at_ms: i64,
    /// Number of log entries that this member does not know to be committed. They may still have been acknowledged to
    /// clients.
    pub unconfirmed: u64,
    /// Number of log entries after `last` that this member is known to have synced. There may have been more.
    pub lost: u64,
    /// What is wrong with the member's files. Empty if nothing is.
    pub damage: Vec<String>,
    /// Whether the member would vote if it was started: it is not quarantined, and has lost nothing of its log.
    pub is_intact: bool,
    /// Whether the member does not start, because it is quarantined.
    pub is_quarantined: bool,
    /// The members in the latest membership that it knows.
    pub members: Vec<RaftMember>,
    /// Ids of the members that are voters.
    pub voters: Vec<u64>,
    vote_term: u64,
}

impl StoppedMember {
    /// Returns a log position whose term and index are higher than any that can be read from this member.
    pub fn next_position(&self) -> RaftEntryId {
        let unreadable = if self.damage.is_empty() { 0 } else { UNREADABLE_ENTRIES_LIMIT };
        RaftEntryId { term: self.last.term.max(self.vote_term) + 1, index: self.last.index + 1 + unreadable }
    }
}

/// Runs `work` with the path of a directory that it may create, and removes that afterwards. Blocks.
pub fn with_scratch<T>(
    storage: &dyn StorageBackend,
    data_dir: &Path,
    work: impl FnOnce(&Path) -> Result<T, Error>,
) -> Result<T, Error> {
    let scratch = data_dir.join("salvage.tmp");
    storage.remove_directory(&scratch)?;
    let result = work(&scratch);
    if let Err(error) = storage.remove_directory(&scratch) {
        tracing::warn!(%error, "failed to remove {}", scratch.display());
    }
    result
}

/// Returns the directories that may hold a state database, relative to `data_dir`. Blocks.
pub fn state_databases(storage: &dyn StorageBackend, data_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut dirs = Vec::new();
    for name in storage.directories(&data_dir.join("state"))? {
        dirs.push(Path::new("state").join(name));
    }
    for name in storage.directories(&data_dir.join("snapshots"))? {
        dirs.push(Path::new("snapshots").join(name).join("data"));
    }
    Ok(dirs)
}

/// Reads a stopped member, with copies in `scratch`. Blocks.
///
/// # Errors
/// [`Error::Corrupt`] if nothing is readable, and [`Error::Mismatch`] if the data is another member's or too new.
pub fn read(
    storage: &dyn StorageBackend,
    data_dir: &Path,
    scratch: &Path,
    owner: &LogIdentity,
) -> Result<StoppedMember, Error> {
    let mut damage = Vec::from_iter(quarantine::reason(storage, data_dir)?);
    let is_quarantined = !damage.is_empty();
    let mut sources = vec![data_dir.to_owned()];
    if let Some(reason) = damaged::reason(storage, data_dir)? {
        damage.push(reason);
        sources.push(damaged::dir(data_dir));
    }
    let mut logs = Vec::new();
    for (number, source) in sources.iter().enumerate() {
        logs.push(LogCopy::open(storage, source, &scratch.join(format!("log-{number}")), owner)?);
    }
    damage.extend(logs[0].damage.clone());
    let report = ReportFile::open(storage, data_dir)?.load()?.filter(|report| report.author == owner.member_id);
    let report = report.unwrap_or_default();
    let is_intact = damage.is_empty() && !report.rolled_back;

    let mut loaded = load_newest_state(storage, &sources, scratch, &mut damage)?;
    let base = loaded.applied;
    let mut changed_at_ms = loaded.state.iter().map(|(_, record)| record.header.creation_ms).max().unwrap_or(0);
    let mut best_log = None;
    let mut last = base;
    for log in &logs {
        let reached = log.last_after(base)?;
        if reached > last {
            best_log = Some(log);
            last = reached;
        }
    }
    if let Some(log) = best_log {
        log.replay(base, last, &mut |entry| apply(&mut loaded, entry, &mut changed_at_ms))?;
    }

    let next = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    if damage.is_empty() && next(last) < logs[0].end {
        damage.push(format!("{}: the log does not continue the state", data_dir.display()));
    }
    let Some(last_id) = last else {
        damage.push("no state can be read, nor the beginning of the log".into());
        return Err(Error::Corrupt(damage.join("; ")));
    };
    let acknowledged = report.acknowledged.iter().find(|row| row.member == owner.member_id).and_then(|row| row.entry);
    let synced = logs.iter().map(|log| log.end).fold(next(acknowledged.map(LogId::from)), u64::max);
    let committed = logs.iter().map(|log| log.committed).fold(base, Ord::max);
    let membership = newer_membership(loaded.membership, store::members(storage, data_dir).unwrap_or_default());
    Ok(StoppedMember {
        state: loaded.state,
        last: entry_id(last_id),
        changed_at_ms,
        unconfirmed: next(last).saturating_sub(next(committed)),
        lost: synced.saturating_sub(next(last)),
        damage,
        is_intact,
        is_quarantined,
        members: membership.nodes().map(|(_, member)| member.clone()).collect(),
        voters: membership.voter_ids().collect(),
        vote_term: logs.iter().filter_map(|log| log.vote).map(|vote| vote.leader_id.term).max().unwrap_or(0),
    })
}

/// Returns the newest state in the data directories `sources` that loads, or else the empty one. Adds to `damage` what
/// is wrong with the state that the first of them uses.
fn load_newest_state(
    storage: &dyn StorageBackend,
    sources: &[PathBuf],
    scratch: &Path,
    damage: &mut Vec<String>,
) -> Result<LoadedStateDatabase, Error> {
    let mut dirs = Vec::new();
    for source in sources {
        dirs.extend(state_databases(storage, source)?.iter().map(|dir| source.join(dir)));
    }
    let pointer = sources[0].join("state/current");
    let name = storage.read(&pointer)?.unwrap_or_default();
    let current = sources[0].join("state").join(String::from_utf8_lossy(&name).trim());
    if !dirs.contains(&current) {
        damage.push(format!("{} names no database", pointer.display()));
    }
    let mut skip = |error: Error, dir: &Path, copy: &Path| {
        let Error::Corrupt(reason) = error else { return Err(error) };
        if dir == current {
            damage.push(reason.replace(&*copy.to_string_lossy(), &dir.to_string_lossy()));
        }
        Ok(())
    };

    let mut candidates = Vec::new();
    for (number, dir) in dirs.iter().enumerate() {
        let copy = scratch.join(format!("state-{number}"));
        storage.link_directory(dir, &copy)?;
        let db = storage.database(&copy, RaftDatabaseKind::State);
        match db.and_then(|db| Ok((store::applied(db.as_ref(), &copy)?.last_log_id, db))) {
            Ok((Some(applied), db)) => candidates.push((applied, db, dir, copy)),
            // It is empty, or its writing was interrupted.
            Ok((None, _)) => {}
            Err(error) => skip(error, dir, &copy)?,
        }
    }

    candidates.sort_by_key(|(applied, ..)| Reverse(*applied));
    for (_, db, dir, copy) in candidates {
        match store::load(db.as_ref(), &copy, state::VERSION) {
            Ok(loaded) => return Ok(loaded),
            Err(error) => skip(error, dir, &copy)?,
        }
    }
    Ok(LoadedStateDatabase { state: State::default(), applied: None, membership: StoredMembership::default() })
}

/// Applies a log entry, and raises `changed_at_ms` to the time of its changes.
fn apply(loaded: &mut LoadedStateDatabase, entry: RaftLogEntry, changed_at_ms: &mut i64) {
    let at = entry_id(entry.log_id);
    loaded.state.skip(at);
    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(batch) => {
            for command in batch.commands() {
                if !loaded.state.apply(at, &command).events.is_empty() {
                    *changed_at_ms = command.time_ms.max(*changed_at_ms);
                }
            }
        }
        EntryPayload::Membership(changed) => loaded.membership = StoredMembership::new(Some(entry.log_id), changed),
    }
}
