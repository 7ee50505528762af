//! The storage abstraction of this crate. [`rocks`] is the real implementation; [`sim`] keeps everything in memory and
//! can drop unsynced data on demand.
//!
//! All calls block, and must be made on the backend's `BlockingExecutor`.
//!
//! **Invariant:** a completed write with `WriteDurability::Synced` survives a power failure, as do all earlier writes
//! to the same database.

pub(crate) mod disk_space;
mod executor;
pub mod rocks;
pub mod sim;
mod verify;
mod wal;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crate::Error;

pub use executor::{BlockingExecutor, WorkerHandle};

/// One operation of an atomic write batch on a key-value database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DatabaseWriteOp {
    /// Sets a key to a value.
    Put(Vec<u8>, Vec<u8>),
    /// Deletes a key.
    Delete(Vec<u8>),
    /// Deletes all keys from the first (inclusive) to the second (exclusive).
    DeleteRange(Vec<u8>, Vec<u8>),
}

impl DatabaseWriteOp {
    /// Returns the size of the operation's keys and value, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put(key, value) => key.len() + value.len(),
            Self::Delete(key) => key.len(),
            Self::DeleteRange(from, to) => from.len() + to.len(),
        }
    }
}

/// Whether a write is synced to disk before it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteDurability {
    /// The write is not synced. In the log database it survives a crash of the process.
    Buffered,
    /// The write is synced and survives a power failure.
    Synced,
}

/// Which of a member's two databases is meant, which determines its durability settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftDatabaseKind {
    /// The Raft log. It has a write-ahead log, so acknowledged writes are never lost.
    Log,
    /// The state. It has no write-ahead log: a crash loses the unflushed batches at the end, never one in the middle.
    State,
}

/// An ordered key-value database with atomic write batches.
pub trait KeyValueDatabase: Send + Sync + 'static {
    /// Applies all writes atomically.
    fn write(&self, writes: Vec<DatabaseWriteOp>, durability: WriteDurability) -> Result<(), Error>;
    /// Returns the value of `key`, if it exists.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;
    /// Visits the keys from `from` (inclusive) to `to` (exclusive) in order, until `visit` returns false.
    fn scan(&self, from: &[u8], to: &[u8], visit: &mut ScanVisitor<'_>) -> Result<(), Error>;
    /// Makes all earlier writes survive a power failure.
    fn flush(&self) -> Result<(), Error>;
    /// Returns the artificial latency that the caller must add to each sync. Only a simulated disk has any.
    fn simulated_sync_latency(&self) -> Duration {
        Duration::ZERO
    }
    /// Returns whether the caller must wait before it writes. Only a simulated disk that must not block says so.
    fn simulates_hang(&self) -> bool {
        false
    }
    /// Flushes, then makes a copy at `dir`, which must not exist; cheap, and unaffected by later writes.
    fn checkpoint(&self, dir: &Path) -> Result<(), Error>;
}

/// Waits while a simulated disk hangs. A real disk blocks the write instead.
pub(crate) async fn wait_while_hung(db: &dyn KeyValueDatabase) {
    const POLL_INTERVAL: Duration = Duration::from_millis(20);
    while db.simulates_hang() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The callback of a database scan. It receives a key and a value, and returns whether to continue.
pub type ScanVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> Result<bool, Error> + 'a;

/// A file of a few bytes that is overwritten in place.
pub trait InPlaceFile: Send + 'static {
    /// Returns the contents of the file, or `None` if it is empty.
    fn load(&self) -> Result<Option<Vec<u8>>, Error>;
    /// Overwrites the beginning of the file with `bytes`.
    fn store(&mut self, bytes: &[u8], durability: WriteDurability) -> Result<(), Error>;
}

/// The disk of a Raft member: key-value databases, small files and directories.
pub trait StorageBackend: Send + Sync + 'static {
    /// Returns the executor on which this backend's blocking calls must run.
    fn executor(&self) -> BlockingExecutor {
        BlockingExecutor::Threads
    }
    /// Opens or creates the database in `dir`.
    fn database(&self, dir: &Path, purpose: RaftDatabaseKind) -> Result<Arc<dyn KeyValueDatabase>, Error>;
    /// Reads the database in `dir` from the disk, verifies its checksums and visits its rows, which may include deleted
    /// ones. Writes nothing, and the database may be open meanwhile.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if a file is damaged, unreadable or missing. Any other error says nothing about the files.
    fn verify(&self, dir: &Path, purpose: RaftDatabaseKind, visit: &mut ScanVisitor<'_>) -> Result<(), Error>;
    /// Opens or creates a small file that is overwritten in place.
    fn in_place_file(&self, path: &Path) -> Result<Box<dyn InPlaceFile>, Error>;
    /// Reads a whole small file. Returns `None` if it does not exist.
    fn read(&self, path: &Path) -> Result<Option<Vec<u8>>, Error>;
    /// Replaces a small file atomically and durably.
    fn replace(&self, path: &Path, bytes: &[u8]) -> Result<(), Error>;
    /// Returns the names and lengths of the files in a directory, sorted. Empty if the directory does not exist.
    fn files(&self, dir: &Path) -> Result<Vec<(String, u64)>, Error>;
    /// Returns the names of the subdirectories of a directory, sorted.
    fn directories(&self, dir: &Path) -> Result<Vec<String>, Error>;
    /// Reads up to `len` bytes of a file, starting at `offset`.
    fn read_at(&self, path: &Path, offset: u64, len: usize) -> Result<Vec<u8>, Error>;
    /// Appends to a file, creating the file and its directory if necessary.
    fn append(&self, path: &Path, bytes: &[u8]) -> Result<(), Error>;
    /// Syncs a directory and its files, so that they survive a power failure.
    fn sync_directory(&self, dir: &Path) -> Result<(), Error>;
    /// Copies a directory's files, using hard links for files that are never modified in place.
    fn link_directory(&self, from: &Path, to: &Path) -> Result<(), Error>;
    /// Hard-links all files of a directory into another, which keeps them from being deleted or replaced. Names that
    /// exist there stay. Unlike [`Self::link_directory`], it copies and syncs nothing.
    fn link_files(&self, from: &Path, to: &Path) -> Result<(), Error>;
    /// Rebuilds the closed log database in `dir` from the readable ones among its files and records. Writes may then be
    /// missing anywhere in it.
    fn repair_log(&self, dir: &Path) -> Result<(), Error>;
    /// Deletes the closed database in `dir`. After an interruption, it is empty or corrupt.
    fn destroy_database(&self, dir: &Path) -> Result<(), Error>;
    /// Renames a file or directory durably.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), Error>;
    /// Removes a directory recursively. Succeeds if it does not exist.
    fn remove_directory(&self, dir: &Path) -> Result<(), Error>;
    /// Returns the disk usage of each directory, in bytes. A hard-linked file counts only for the first directory that
    /// has it.
    fn disk_usage(&self, dirs: &[PathBuf]) -> Result<Vec<u64>, Error>;
    /// Returns the free space on the file system of `dir`, in bytes.
    fn free_space(&self, dir: &Path) -> Result<u64, Error>;
    /// Creates a file with `bytes` of allocated disk space, or deletes the file if `bytes` is 0.
    fn reserve(&self, path: &Path, bytes: u64) -> Result<(), Error>;
}
