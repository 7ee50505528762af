//! Raft snapshots: flushed checkpoints of `state/`, stored under `<data-dir>/snapshots/` and streamed in checksummed
//! chunks.
//!
//! ```text
//!   snapshots/<name>/data/…   the files of the checkpoint (hard links)
//!   snapshots/<name>/meta     written last: a directory without it is unfinished and is removed at start
//! ```
//!
//! A snapshot never includes the vote, the log, or the member and cluster ids.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tonic::Status;

use crate::Error;
use crate::integrity::{self, Findings};
use crate::log::RaftLogStore;
use crate::raft::transport::RaftSnapshotChunk;
use crate::raft::types::{LogId, RaftTypes, RaftVote, SnapshotMeta};
use crate::raft::wire;
use crate::state_machine::store::StateWriterHandle;
use crate::storage::{RaftDatabaseKind, StorageBackend, rocks::corrupt};

/// Maximum size of the file data in one snapshot chunk, in bytes.
const CHUNK_BYTES: usize = 512 << 10;
/// Maximum length of a file name in a received snapshot. RocksDB's names are all shorter.
const MAX_FILE_NAME_LEN: usize = 64;

/// The directory of one complete snapshot. Once replaced by a newer snapshot, it is deleted when its last user drops
/// it.
pub struct RaftSnapshotDir {
    storage: Arc<dyn StorageBackend>,
    dir: PathBuf,
    /// The last log id and the membership that the snapshot covers.
    pub meta: SnapshotMeta,
    /// Total size of the database files, in bytes.
    bytes: u64,
    /// The damage that a verification has found. The lock makes concurrent verifications take turns.
    damage: tokio::sync::Mutex<Option<String>>,
    replaced: AtomicBool,
}

/// Shared handle to a snapshot directory; openraft's snapshot data type.
pub type SnapshotData = Arc<RaftSnapshotDir>;
/// A Raft snapshot: its metadata and its directory.
pub type RaftSnapshot = openraft::alias::SnapshotOf<RaftTypes, SnapshotData>;

impl RaftSnapshotDir {
    /// Describes the complete snapshot in `dir`. Blocks.
    fn new(storage: Arc<dyn StorageBackend>, dir: PathBuf, meta: SnapshotMeta) -> Result<Self, Error> {
        let bytes = storage.files(&dir.join("data"))?.iter().map(|(_, bytes)| bytes).sum();
        Ok(Self { storage, dir, meta, bytes, damage: Default::default(), replaced: false.into() })
    }

    /// Verifies the files against their checksums and the metadata.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if they are damaged, or were at an earlier call.
    pub async fn verify(&self) -> Result<(), Error> {
        let mut damage = self.damage.lock().await;
        if let Some(reason) = &*damage {
            return Err(Error::Corrupt(reason.clone()));
        }
        let verified = verify_files(&self.storage, self.data(), &self.meta).await;
        if let Err(Error::Corrupt(reason)) = &verified {
            *damage = Some(reason.clone());
        }
        verified
    }

    /// Returns the directory that holds the snapshot's database files.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }
}

impl std::fmt::Debug for RaftSnapshotDir {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.dir.display())
    }
}

impl Drop for RaftSnapshotDir {
    fn drop(&mut self) {
        if self.replaced.load(Ordering::Relaxed)
            && let Err(error) = self.storage.remove_directory(&self.dir)
        {
            tracing::warn!("failed to remove the old snapshot {}: {error}", self.dir.display());
        }
    }
}

/// Manages a member's Raft snapshots on disk. At most one of them is current.
pub struct RaftSnapshotStore {
    storage: Arc<dyn StorageBackend>,
    dir: PathBuf,
    current: Mutex<Option<SnapshotData>>,
    /// A snapshot that was found to be corrupt. It is deleted when a new one becomes current.
    damaged: Mutex<Option<SnapshotData>>,
    /// Counter that makes the names of new snapshot directories unique.
    counter: AtomicU64,
}

impl RaftSnapshotStore {
    /// Finds the newest complete snapshot and removes all others. Blocks.
    pub fn open(storage: Arc<dyn StorageBackend>, data_dir: &Path) -> Result<Self, Error> {
        let dir = data_dir.join("snapshots");
        let mut newest: Option<SnapshotData> = None;
        for name in storage.directories(&dir)? {
            let path = dir.join(&name);
            let meta = storage.read(&path.join("meta"))?;
            let meta = meta.and_then(|bytes| wire::decode_snapshot_meta(&bytes.into()).ok()).map(|(meta, _)| meta);
            match meta {
                Some(meta) if newest.as_ref().is_none_or(|known| known.meta.last_log_id < meta.last_log_id) => {
                    let found = RaftSnapshotDir::new(storage.clone(), path, meta)?;
                    if let Some(older) = newest.replace(Arc::new(found)) {
                        older.replaced.store(true, Ordering::Relaxed);
                    }
                }
                _ => storage.remove_directory(&path)?,
            }
        }
        Ok(Self { storage, dir, current: Mutex::new(newest), damaged: Mutex::default(), counter: AtomicU64::new(0) })
    }

    /// Returns the current snapshot, if there is one.
    pub fn current(&self) -> Option<RaftSnapshot> {
        let current = self.current.lock().clone()?;
        Some(RaftSnapshot { meta: current.meta.clone(), snapshot: current })
    }

    /// Verifies one of this member's snapshots, and records damage in `findings`, which starts the repair.
    ///
    /// # Errors
    /// Fails like [`RaftSnapshotDir::verify`].
    pub async fn verify(&self, snapshot: &SnapshotData, findings: &Findings) -> Result<(), Error> {
        let verified = snapshot.verify().await;
        // A snapshot that was replaced meanwhile may predate a repair.
        let is_current = self.current.lock().as_ref().is_some_and(|current| Arc::ptr_eq(current, snapshot));
        if is_current && let Err(Error::Corrupt(reason)) = &verified {
            findings.record_state_damage(reason);
        }
        verified
    }

    /// Returns the size of the current snapshot in bytes, or 0 if there is none.
    pub fn bytes(&self) -> u64 {
        self.current.lock().as_ref().map_or(0, |current| current.bytes)
    }

    /// Marks the current snapshot as corrupt, so that it is no longer used. It stays on disk until there is a new one,
    /// because it records the membership.
    pub fn discard(&self) {
        let mut current = self.current.lock();
        if let Some(damaged) = current.take() {
            *self.damaged.lock() = Some(damaged);
        }
    }

    /// Makes `snapshot` the current snapshot, unless the current one is newer.
    pub fn set_current(&self, snapshot: SnapshotData) {
        let mut current = self.current.lock();
        let newer = current.as_ref().is_some_and(|known| known.meta.last_log_id > snapshot.meta.last_log_id);
        let old = if newer {
            Some(snapshot)
        } else {
            current.replace(snapshot.clone()).filter(|old| !Arc::ptr_eq(old, &snapshot))
        };
        drop(current);
        let damaged = self.damaged.lock().take();
        for old in old.into_iter().chain(damaged) {
            old.replaced.store(true, Ordering::Relaxed);
        }
    }

    fn fresh_dir(&self, last: Option<LogId>) -> PathBuf {
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        let (term, index) = last.map_or((0, 0), |id| (id.leader_id.term, id.index));
        // A directory with this name from an earlier run is a complete snapshot; unfinished ones were removed at
        // startup.
        let mut dir = self.dir.join(format!("{term}-{index}-{number}"));
        while self.storage.files(&dir).is_ok_and(|files| !files.is_empty()) {
            let number = self.counter.fetch_add(1, Ordering::Relaxed);
            dir = self.dir.join(format!("{term}-{index}-{number}"));
        }
        dir
    }

    fn finish(&self, dir: PathBuf, meta: SnapshotMeta) -> Result<SnapshotData, Error> {
        if !state::mutants::is_chosen("torn-snapshot") {
            self.storage.sync_directory(&dir.join("data"))?;
        }
        self.storage.replace(&dir.join("meta"), &wire::encode_snapshot_meta(&meta, None))?;
        Ok(Arc::new(RaftSnapshotDir::new(self.storage.clone(), dir, meta)?))
    }

    /// Builds a snapshot from a checkpoint of the state database and makes it current.
    pub async fn build(self: &Arc<Self>, store: &StateWriterHandle) -> Result<RaftSnapshot, Error> {
        let dir = self.fresh_dir(None);
        let meta = store.checkpoint(dir.join("data")).await?;
        let this = self.clone();
        let snapshot = self.blocking(move || this.finish(dir, meta)).await?;
        self.set_current(snapshot.clone());
        Ok(RaftSnapshot { meta: snapshot.meta.clone(), snapshot })
    }

    /// Verifies the current snapshot at startup if it is ahead of the state, which ends at `applied`, and discards it
    /// if it is corrupt. openraft installs such a snapshot, and does not start if that fails. A snapshot that an
    /// earlier start has discarded is still on disk, and is ahead of the state that was rebuilt without it.
    ///
    /// # Errors
    /// Fails if the files cannot be read for another reason than corruption.
    pub async fn verify_if_ahead(&self, applied: Option<LogId>) -> Result<(), Error> {
        let Some(current) = self.current() else { return Ok(()) };
        if current.meta.last_log_id <= applied {
            return Ok(());
        }
        match current.snapshot.verify().await {
            Err(Error::Corrupt(reason)) => {
                tracing::error!(reason, "the Raft snapshot is damaged and is not used. Check the disk for errors");
                self.discard();
                Ok(())
            }
            verified => verified,
        }
    }

    /// Takes a snapshot at startup if the state is ahead of the log. A power failure can cause this, because `apply`
    /// does not wait for the local log to be synced. openraft then treats the log as purged up to the state, and purged
    /// entries must be in a snapshot so that this member, as leader, can bring followers up to date.
    pub async fn ensure_covers_state(
        self: &Arc<Self>,
        log: &RaftLogStore,
        store: &StateWriterHandle,
        applied: Option<LogId>,
    ) -> Result<(), Error> {
        let covered = self.current().and_then(|snapshot| snapshot.meta.last_log_id);
        if covered < applied && (log.last() < applied || covered < log.purged()) {
            tracing::warn!(?applied, log = ?log.last(), ?covered, "the state is ahead of the log: taking a snapshot of it");
            self.build(store).await?;
        }
        Ok(())
    }

    /// Receives a snapshot from another member. Returns the sender's vote and the snapshot, ready to be installed.
    pub async fn receive(
        self: &Arc<Self>,
        mut chunks: BoxStream<'static, Result<RaftSnapshotChunk, Status>>,
    ) -> Result<(RaftVote, RaftSnapshot), Status> {
        let first = chunks.next().await.ok_or_else(|| Status::invalid_argument("an empty snapshot"))??;
        let (meta, vote) =
            wire::decode_snapshot_meta(&first.header).map_err(|error| Status::invalid_argument(error.0))?;
        let vote = vote.ok_or_else(|| Status::invalid_argument("a snapshot without a vote"))?;
        let dir = self.fresh_dir(meta.last_log_id);
        let received = async {
            self.receive_files(&dir, first, chunks).await?;
            self.verify_received(&dir, &meta).await
        };
        if let Err(status) = received.await {
            let storage = self.storage.clone();
            let dir = dir.clone();
            let _ = self.blocking(move || storage.remove_directory(&dir)).await;
            return Err(status);
        }
        let this = self.clone();
        let snapshot = self.blocking(move || this.finish(dir, meta)).await;
        let snapshot = snapshot.map_err(|error| Status::internal(error.to_string()))?;
        // The directory is deleted again unless the snapshot is installed.
        snapshot.replaced.store(true, Ordering::Relaxed);
        Ok((vote, RaftSnapshot { meta: snapshot.meta.clone(), snapshot }))
    }

    /// Rejects a damaged snapshot, whose installation would fail this member's storage. The chunks had their checksums,
    /// so the files were damaged when the sender read them.
    async fn verify_received(&self, dir: &Path, meta: &SnapshotMeta) -> Result<(), Status> {
        match verify_files(&self.storage, dir.join("data"), meta).await {
            Ok(()) => Ok(()),
            Err(Error::Corrupt(reason)) => {
                tracing::warn!(reason, "rejected a snapshot that its sender has read from damaged files");
                Err(Status::data_loss(format!("the sender's snapshot is damaged: {reason}")))
            }
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }

    async fn receive_files(
        &self,
        dir: &Path,
        first: RaftSnapshotChunk,
        mut chunks: BoxStream<'static, Result<RaftSnapshotChunk, Status>>,
    ) -> Result<(), Status> {
        let mut chunk = first;
        let mut file = (String::new(), 0);
        loop {
            if chunk.file != file.0 {
                file = (chunk.file.clone(), 0);
            }
            validate_chunk(&chunk, file.1)?;
            file.1 += chunk.data.len() as u64;
            let last = chunk.last;
            let storage = self.storage.clone();
            let path = dir.join("data").join(&chunk.file);
            let data = std::mem::take(&mut chunk.data);
            let appended = self.blocking(move || storage.append(&path, &data)).await;
            appended.map_err(|error| Status::internal(error.to_string()))?;
            if last {
                return Ok(());
            }
            chunk =
                chunks.next().await.ok_or_else(|| Status::aborted("the snapshot ended before its last chunk"))??;
        }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        action: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.storage.executor().call(action).await?
    }

    /// Makes a received snapshot the current one, so that it is not deleted.
    pub fn retain(&self, snapshot: SnapshotData) {
        snapshot.replaced.store(false, Ordering::Relaxed);
        self.set_current(snapshot);
    }
}

/// Verifies the database in `dir`, and that it ends where `meta` says: a truncated manifest has no bad checksum.
async fn verify_files(storage: &Arc<dyn StorageBackend>, dir: PathBuf, meta: &SnapshotMeta) -> Result<(), Error> {
    let applied = integrity::verify(storage, dir.clone(), RaftDatabaseKind::State).await?;
    if applied != meta.last_log_id {
        return Err(corrupt(&dir, "the snapshot's content does not match its header"));
    }
    Ok(())
}

fn validate_chunk(chunk: &RaftSnapshotChunk, expected_offset: u64) -> Result<(), Status> {
    let name = &chunk.file;
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    if name.is_empty() || name.len() > MAX_FILE_NAME_LEN || name.starts_with('.') || !name.chars().all(plain) {
        return Err(Status::invalid_argument(format!("invalid snapshot file name {name:?}")));
    }
    if chunk.offset != expected_offset {
        return Err(Status::invalid_argument(format!("{name}: a chunk is missing before byte {}", chunk.offset)));
    }
    if crc32fast::hash(&chunk.data) != chunk.crc32 {
        return Err(Status::data_loss(format!("{name}: the chunk at byte {} is damaged", chunk.offset)));
    }
    Ok(())
}

/// Streams the chunks of a snapshot, reading them on demand. A read error ends the stream before the last chunk, which
/// the receiver detects.
pub fn chunks(snapshot: SnapshotData, vote: RaftVote) -> impl Stream<Item = RaftSnapshotChunk> + Send + 'static {
    let header = wire::encode_snapshot_meta(&snapshot.meta, Some(&vote));
    let state = ReadCursor { snapshot, header, files: None, file_index: 0, offset: 0 };
    futures::stream::unfold(Some(state), |state| async move {
        let cursor = state?;
        let executor = cursor.snapshot.storage.executor();
        match executor.call(move || cursor.next()).await {
            Ok(Ok(Some((chunk, cursor)))) => {
                let rest = (!chunk.last).then_some(cursor);
                Some((chunk, rest))
            }
            Ok(Ok(None)) => None,
            Ok(Err(error)) => {
                tracing::error!("failed to read a snapshot: {error}");
                None
            }
            Err(_) => None,
        }
    })
}

struct ReadCursor {
    snapshot: SnapshotData,
    header: Bytes,
    files: Option<Vec<(String, u64)>>,
    file_index: usize,
    offset: u64,
}

impl ReadCursor {
    fn next(mut self) -> Result<Option<(RaftSnapshotChunk, Self)>, Error> {
        let dir = self.snapshot.data();
        let storage = self.snapshot.storage.clone();
        let files = match self.files.take() {
            Some(files) => files,
            None => storage.files(&dir)?,
        };
        let Some((name, len)) = files.get(self.file_index).cloned() else { return Ok(None) };
        let data: Bytes = storage.read_at(&dir.join(&name), self.offset, CHUNK_BYTES)?.into();
        let offset = self.offset;
        self.offset += data.len() as u64;
        if data.is_empty() && offset < len {
            return Err(Error::Storage(format!("{name} is shorter than it was")));
        }
        let end = self.offset >= len;
        let last = end && self.file_index + 1 == files.len();
        let chunk = RaftSnapshotChunk {
            header: std::mem::take(&mut self.header),
            file: name,
            offset,
            crc32: crc32fast::hash(&data),
            data,
            last,
        };
        if end {
            self.file_index += 1;
            self.offset = 0;
        }
        self.files = Some(files);
        Ok(Some((chunk, self)))
    }
}
