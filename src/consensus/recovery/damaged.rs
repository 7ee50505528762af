//! `<data-dir>/damaged/`, which keeps a member's files from the moment that its log is found damaged until a sound copy
//! is certain. It is laid out like a data directory, and shares its table files with it.
//!
//! ```text
//!   a damaged log ─▶ keep the files ─▶ empty log ─┬─ catches up with a sound majority (`rollback`) ─▶ delete them
//!                                                 └─ `hactl cluster recover` reads them ─▶ rename them
//! ```
//!
//! Nothing of a damaged log takes part in Raft again, so a mistake in reading it cannot spread to other members.
//!
//! **Invariant:** the directory appears and disappears as a whole, and appears before the log is replaced. While it
//! holds the file `reason`, the member does not vote.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{quarantine, salvage};
use crate::log::offline::{self, LogCopy};
use crate::log::{LogIdentity, RaftLogStore};
use crate::raft::types::{LogId, StoredMembership};
use crate::state_machine::store;
use crate::storage::StorageBackend;
use crate::storage::disk_space::DiskMonitor;
use crate::{Config, Error};

/// Returns the directory of the kept files.
pub fn dir(data_dir: &Path) -> PathBuf {
    data_dir.join("damaged")
}

/// Returns why the member's files were kept, or `None` if it is not damaged. Blocks.
pub fn reason(storage: &dyn StorageBackend, data_dir: &Path) -> Result<Option<String>, Error> {
    let bytes = storage.read(&dir(data_dir).join("reason"))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
}

/// Opens the log. If it is damaged, keeps the member's files and opens an empty log instead. Blocks.
///
/// # Errors
/// [`Error::Corrupt`] only if the new log is corrupt too.
pub fn open_log(
    storage: &dyn StorageBackend,
    disk: Arc<DiskMonitor>,
    data_dir: &Path,
    owner: &LogIdentity,
) -> Result<RaftLogStore, Error> {
    // Opening a database deletes the files that a shortened manifest no longer lists. The links are inside `log/`,
    // which may have a file system of its own, and they outlast a crash or a failure to keep them.
    let links = data_dir.join("log/opening");
    let mut log = links.clone();
    if let Err(error) = storage.link_files(&data_dir.join("log"), &links) {
        tracing::warn!(%error, "failed to link the files of the log before opening it");
        log = data_dir.join("log");
    }

    let opened = match disk.corruption() {
        Some(cause) => Err(Error::Corrupt(cause)),
        None => RaftLogStore::open(storage, disk.clone(), data_dir, owner),
    };
    let Err(Error::Corrupt(cause)) = &opened else {
        if let Err(error) = storage.remove_directory(&links) {
            tracing::warn!(%error, "failed to remove {}", links.display());
        }
        return opened;
    };

    tracing::error!(kept_in = %dir(data_dir).display(), "the Raft log is damaged: {cause}. Check the disk");
    keep(storage, data_dir, &log, cause)?;
    storage.remove_directory(&links)?;
    offline::recreate(storage, data_dir, owner)?;
    disk.clear_corruption();
    RaftLogStore::open(storage, disk, data_dir, owner)
}

/// Keeps the state, the snapshots and the log, whose files are in `log`. Files that were kept earlier stay instead,
/// because their log holds what the member has lost. Blocks.
pub fn keep(storage: &dyn StorageBackend, data_dir: &Path, log: &Path, cause: &str) -> Result<(), Error> {
    if reason(storage, data_dir)?.is_some() {
        return Ok(());
    }
    salvage::with_scratch(storage, data_dir, |scratch| {
        collect(storage, data_dir, log, scratch)?;
        storage.replace(&scratch.join("reason"), format!("{cause}\n").as_bytes())?;
        storage.rename(scratch, &dir(data_dir))
    })
}

fn collect(storage: &dyn StorageBackend, data_dir: &Path, log: &Path, kept: &Path) -> Result<(), Error> {
    storage.link_directory(log, &kept.join("log"))?;
    offline::copy_watermark(storage, data_dir, kept)?;
    for database in salvage::state_databases(storage, data_dir)? {
        storage.link_directory(&data_dir.join(&database), &kept.join(&database))?;
    }
    // Without this file, a log that has lost its first table could pass for a new one.
    if let Some(bytes) = storage.read(&data_dir.join(store::MEMBERS_FILE))? {
        storage.replace(&kept.join(store::MEMBERS_FILE), &bytes)?;
    }
    Ok(())
}

/// Deletes the kept files, because the member has caught up. Blocks.
pub fn remove(storage: &dyn StorageBackend, data_dir: &Path) -> Result<(), Error> {
    // A directory of a lower layer of overlayfs cannot be renamed.
    salvage::with_scratch(storage, data_dir, |scratch| storage.rename(&dir(data_dir), scratch))
        .or_else(|_| storage.remove_directory(&dir(data_dir)))
}

/// Moves the kept files and the quarantine marker, if there are any, to the directory `to`. Returns whether it did.
/// Blocks.
pub fn archive(storage: &dyn StorageBackend, data_dir: &Path, to: &Path) -> Result<bool, Error> {
    if reason(storage, data_dir)?.is_none() {
        return Ok(false);
    }

    let kept = dir(data_dir);
    if quarantine::reason(storage, data_dir)?.is_some() {
        storage.rename(&quarantine::file(data_dir), &quarantine::file(&kept))?;
    }
    storage.rename(&kept, to)?;
    Ok(true)
}

/// What a running member knows about the damage from which it has not recovered yet.
#[derive(Clone)]
pub struct Damage {
    /// The error with which the log was rejected.
    pub reason: String,
    /// The last entry that a recovery from this member would keep.
    pub last_readable: Option<LogId>,
    /// The last membership that the member has applied. Its state may hold an older one, or none.
    pub membership: StoredMembership,
}

impl Damage {
    /// Reads the kept files of a member whose state ends at `applied`. Returns `None` if it is not damaged. Blocks.
    pub fn load(storage: &dyn StorageBackend, config: &Config, applied: Option<LogId>) -> Result<Option<Self>, Error> {
        let Some(reason) = reason(storage, &config.data_dir)? else { return Ok(None) };
        let kept = dir(&config.data_dir);
        let owner = LogIdentity { cluster_id: config.cluster_id.clone(), member_id: config.member.id };

        let read = |scratch: &Path| LogCopy::open(storage, &kept, scratch, &owner)?.last_after(applied);
        // The repair from other members does not need these files.
        let last_readable = salvage::with_scratch(storage, &config.data_dir, read).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the damaged log");
            applied
        });
        let membership = store::members(storage, &config.data_dir).unwrap_or_default();
        Ok(Some(Self { reason, last_readable, membership }))
    }
}
