//! The files of an upgrade. They are in a directory beside the installed binary, because a rename cannot cross file
//! systems and the data directory may be mounted `noexec`.
//!
//! | File | Content |
//! |---|---|
//! | `incoming` | A binary that is being received |
//! | `staged-SHA256` | A verified binary |
//! | `candidate` | A hard link to a staged binary, until it is renamed to the installed path |
//! | `previous` | A hard link to the binary that was installed before, which the watchdog runs |
//! | `restore` | Another link to it, until a rollback renames it to the installed path |
//! | `state` | The [`UpgradeRecord`] |
//!
//! The previous binary keeps its inode, by which `hactl run` recognizes a dataplane process as its own.
//!
//! `state` has two slots of a fixed size, each with a checksum, and a write overwrites the older one. It therefore
//! needs no free space, survives a power failure, and can be read without the lock.
//!
//! All functions block. **Invariant:** different versions of hactl share these files, so their format is append-only.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::error::{ErrorContextExt, Result};

const NAME: &str = ".hactl-upgrade";
pub(super) const INCOMING: &str = "incoming";
pub(super) const CANDIDATE: &str = "candidate";
pub(super) const PREVIOUS: &str = "previous";
pub(super) const RESTORE: &str = "restore";
pub(super) const STATE: &str = "state";
const STAGED_PREFIX: &str = "staged-";
/// Size of one slot of the state file, in bytes. The limits on IDs and log lines keep a record below it.
const SLOT_BYTES: usize = 32 << 10;
/// Length of a SHA-256 checksum in hexadecimal.
pub(super) const CHECKSUM_CHARS: usize = 64;
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The step that an attempt has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    /// The watchdog must install the new binary and restart hactl.
    Install,
    /// The new binary has been started, and the watchdog waits for the confirmation.
    Verify,
    Confirmed,
    /// The watchdog must install the previous binary and restart hactl.
    Restore,
    RolledBack,
}

impl Step {
    /// Returns whether the watchdog has work to do.
    pub fn is_in_progress(self) -> bool {
        matches!(self, Self::Install | Self::Verify | Self::Restore)
    }
}

/// One upgrade of this machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Attempt {
    pub upgrade_id: String,
    pub step: Step,
    /// The installed path.
    pub program: PathBuf,
    pub sha256: String,
    pub previous_sha256: String,
    /// The number of times that the watchdog has started. A reboot causes another start.
    pub watchdog_starts: u32,
    /// The reason for the rollback.
    pub failure: String,
    /// The last log lines before the rollback.
    pub log: Vec<String>,
}

/// The persistent state of this machine's upgrades.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UpgradeRecord {
    /// The number of writes, which tells the newer slot.
    pub sequence: u64,
    /// The cluster to which `leader` refers.
    pub cluster_id: String,
    /// The epoch and the term of the newest leader that has called.
    pub leader: (u64, u64),
    pub attempt: Option<Attempt>,
    /// The IDs of the latest upgrades that must not be activated any more, oldest first.
    pub closed: Vec<String>,
    /// The IDs of the latest upgrades whose files were removed, oldest first.
    pub discarded: Vec<String>,
}

/// The directory that holds the files of upgrades.
#[derive(Clone, Debug)]
pub(super) struct UpgradeDirectory(PathBuf);

impl UpgradeDirectory {
    pub fn at(path: PathBuf) -> Self {
        Self(path)
    }

    /// Returns the directory for upgrades of the installed binary `program`.
    pub fn beside(program: &Path) -> Self {
        Self(program.with_file_name(NAME))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the directory that contains this one.
    pub fn parent(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of a staged binary. `sha256` must have been validated.
    pub fn staged_file(&self, sha256: &str) -> PathBuf {
        self.0.join(format!("{STAGED_PREFIX}{sha256}"))
    }

    pub fn create(&self) -> Result<()> {
        let created = fs::DirBuilder::new().mode(0o700).recursive(true).create(&self.0);
        created.with_context(|| format!("cannot create {}", self.0.display()))?;
        sync(self.parent())
    }

    pub fn remove(&self) -> Result<()> {
        unless_missing(fs::remove_dir_all(&self.0)).with_context(|| format!("cannot remove {}", self.0.display()))?;
        Ok(())
    }

    /// Returns the checksums of the staged binaries, oldest first.
    pub fn staged(&self) -> Result<Vec<String>> {
        let list = || -> io::Result<Vec<String>> {
            let mut found = Vec::new();
            for entry in unless_missing(fs::read_dir(&self.0))?.into_iter().flatten() {
                let entry = entry?;
                if let Some(sha256) = entry.file_name().to_str().and_then(|name| name.strip_prefix(STAGED_PREFIX))
                    && let Some(metadata) = unless_missing(entry.metadata())?
                {
                    found.push((metadata.modified()?, sha256.to_owned()));
                }
            }
            found.sort();
            Ok(found.into_iter().map(|(_, sha256)| sha256).collect())
        };
        list().with_context(|| format!("cannot read {}", self.0.display()))
    }

    /// Renames the link `name` to the installed path, unless that has happened already.
    pub fn install(&self, name: &str, program: &Path) -> Result<()> {
        let renamed = unless_missing(base::fs::rename(&self.file(name), program));
        if renamed.with_context(|| format!("cannot replace {}", program.display()))?.is_none() {
            // The process that renamed the link may have ended before its syncs.
            sync(self.parent())?;
            sync(&self.0)?;
        }
        Ok(())
    }

    /// Takes the lock that every change of the record needs. Dropping the file releases it.
    pub fn lock(&self) -> Result<File> {
        let lock = || -> io::Result<File> {
            let directory = File::open(&self.0)?;
            let since = Instant::now();
            loop {
                match directory.try_lock() {
                    Err(TryLockError::WouldBlock) if since.elapsed() < LOCK_TIMEOUT => {
                        std::thread::sleep(LOCK_POLL_INTERVAL);
                    }
                    locked => return locked.map(|()| directory).map_err(io::Error::from),
                }
            }
        };
        lock().with_context(|| format!("cannot lock {}", self.0.display()))
    }

    /// Reads the record, which is empty before the first upgrade.
    pub fn load(&self) -> Result<UpgradeRecord> {
        let path = self.file(STATE);
        let read = unless_missing(fs::read(&path)).with_context(|| format!("cannot read {}", path.display()))?;
        let Some(content) = read else { return Ok(UpgradeRecord::default()) };
        let slots = content.chunks(SLOT_BYTES).filter_map(|slot| {
            let (checksum, json) = slot.split_at_checked(CHECKSUM_CHARS)?;
            (checksum == checksum_of(json).as_bytes()).then(|| serde_json::from_slice::<UpgradeRecord>(json).ok())?
        });
        let newest = slots.max_by_key(|record| record.sequence);
        newest.ok_or("it is damaged; remove it").with_context(|| format!("cannot read {}", path.display()))
    }

    /// Creates the state file unless it exists, so that later calls of the leader succeed on a full disk.
    pub fn allocate_record(&self) -> Result<()> {
        let _lock = self.lock()?;
        if self.file(STATE).exists() { Ok(()) } else { self.save(&mut UpgradeRecord::default()) }
    }

    /// Writes the record to disk. The caller holds the lock.
    pub fn save(&self, record: &mut UpgradeRecord) -> Result<()> {
        let path = self.file(STATE);
        let next = UpgradeRecord { sequence: record.sequence + 1, ..record.clone() };
        let write = || -> io::Result<()> {
            let mut json = serde_json::to_vec(&next)?;
            if json.len() > SLOT_BYTES - CHECKSUM_CHARS {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            json.resize(SLOT_BYTES - CHECKSUM_CHARS, b' ');
            let slot = [checksum_of(&json).as_bytes(), &json].concat();
            if let Some(file) = unless_missing(File::options().write(true).open(&path))? {
                file.write_all_at(&slot, next.sequence % 2 * SLOT_BYTES as u64)?;
                return file.sync_data();
            }
            base::fs::replace(&path, slot.repeat(2), 0o600)
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
        *record = next;
        Ok(())
    }
}

fn checksum_of(data: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, data))
}

/// Turns the error for a file that does not exist into `None`.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a file if it exists.
pub(super) fn remove_file(path: &Path) -> Result<()> {
    unless_missing(fs::remove_file(path)).map(drop).with_context(|| format!("cannot remove {}", path.display()))
}

/// Writes a file, or the entries of a directory, to disk.
pub(super) fn sync(path: &Path) -> Result<()> {
    base::fs::sync(path).with_context(|| format!("cannot sync {}", path.display()))
}
