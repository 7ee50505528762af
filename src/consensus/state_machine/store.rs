//! The state database, `state/`. A dedicated thread writes the rows after `apply`, without a write-ahead log.
//!
//! ```text
//!   <data-dir>/state/current      the name of the directory in use
//!   <data-dir>/state/<n>/         the database; a snapshot is installed as <n+1>, then `current` is replaced
//!   <data-dir>/members            a copy of the membership, in case the database is lost
//! ```
//!
//! After a crash the database is at its last flush, and the Raft log replays the rest. Nothing reads the rows before a
//! flush, so they wait in memory until there are enough to be worth waking the thread. A full queue blocks `apply`.
//! After the first failed write nothing more is written: `failure` reports it, and the storage is reopened.
//!
//! A database that turns out to be corrupt while it is open is rewritten from memory; see the `integrity` module. If it
//! rejects writes for that reason, the rows are dropped until then: the log has them, because no snapshot is taken.
//!
//! At startup, a corrupt database is rebuilt from the local snapshot, or from scratch, if the log holds all later entries.
//! Otherwise the `repair` module fetches a snapshot from another member. Raft's guarantees depend only on the vote and
//! the log, which have their own checks.
//!
//! **Invariant:** rows, applied id and membership of one applied batch are written together or not at all.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use state::{State, StateLoader, codec};
use tokio::sync::{mpsc, oneshot, watch};

use crate::Error;
use crate::raft::types::{LogId, SnapshotMeta, StoredMembership};
use crate::raft::wire;
use crate::state_machine::rows;
use crate::state_machine::snapshot::{RaftSnapshot, RaftSnapshotStore};
use crate::storage::{
    self, DatabaseWriteOp, KeyValueDatabase, RaftDatabaseKind, StorageBackend, WriteDurability, rocks::corrupt,
};

/// Maximum number of jobs waiting for the thread. Each stands for at most a few MiB of rows.
const MAX_QUEUED_JOBS: usize = 16;
/// Size of the keys and values, in bytes, at which the thread is woken to write the pending rows.
const WAKE_BYTES: usize = 64 << 10;

pub(crate) const APPLIED_META_KEY: &[u8] = b"m/applied";
pub(crate) const MEMBERS_FILE: &str = "members";

/// The contents of the state database, loaded into memory.
pub struct LoadedStateDatabase {
    /// The cluster state.
    pub state: State,
    /// Id of the last log entry applied to the state.
    pub applied: Option<LogId>,
    /// The Raft membership as of that entry.
    pub membership: StoredMembership,
}

/// The rows of whole applied batches that the thread has not taken yet.
#[derive(Default)]
struct PendingStateRows {
    writes: Vec<DatabaseWriteOp>,
    /// Size of the rows that were added since the thread was last woken, in bytes.
    bytes: usize,
    /// Applied log id and membership of the last batch.
    meta: SnapshotMeta,
    /// Set while a rewrite is queued. The rows stay here until it begins, because they may be newer than its state.
    awaits_rewrite: bool,
}

/// A request to the thread. It writes the pending rows before every job, so `Write` only wakes it.
enum WriteJob {
    Write,
    Checkpoint { dir: PathBuf, done: oneshot::Sender<Result<SnapshotMeta, Error>> },
    Install { from: PathBuf, published: Arc<State>, done: oneshot::Sender<Result<LoadedStateDatabase, Error>> },
    Rewrite { state: Box<State>, done: oneshot::Sender<Result<(), Error>> },
    Stop { flush: bool },
}

/// Handle to the thread that writes the state database. Cheap to clone.
#[derive(Clone)]
pub struct StateWriterHandle {
    jobs: mpsc::Sender<WriteJob>,
    pending: Arc<Mutex<PendingStateRows>>,
    worker: Arc<Mutex<Option<storage::WorkerHandle>>>,
    failure: watch::Receiver<Option<String>>,
    corruption: watch::Receiver<Option<String>>,
    newest: u32,
}

/// The local data from which a corrupt state database can be rebuilt, provided that the Raft log is intact.
pub struct RebuildSources<'a> {
    /// Whether the log still contains its very first entry.
    pub log_is_complete: bool,
    /// Id of the last purged entry. The log holds all later entries.
    pub purged: Option<LogId>,
    /// The local snapshots.
    pub snapshots: &'a RaftSnapshotStore,
    /// The state that readers still have if the storage is being reopened, or else an empty one.
    pub published: &'a State,
}

impl StateWriterHandle {
    /// Opens the database and loads the state, rebuilding it if it is corrupt. Fails if its state version is obsolete
    /// or newer than `newest`. Blocks.
    pub fn open(
        storage: Arc<dyn StorageBackend>,
        data_dir: &Path,
        rebuild: &RebuildSources<'_>,
        newest: u32,
    ) -> Result<(Self, LoadedStateDatabase), Error> {
        let dir = data_dir.join("state");
        let current = match storage.read(&dir.join("current"))? {
            Some(name) => String::from_utf8_lossy(&name).trim().to_string(),
            None => {
                storage.replace(&dir.join("current"), b"1")?;
                "1".to_string()
            }
        };
        // A crash during a snapshot installation leaves an unreferenced directory.
        for name in storage.directories(&dir)? {
            if name != current {
                storage.remove_directory(&dir.join(name))?;
            }
        }
        let path = dir.join(&current);
        let opened = storage.database(&path, RaftDatabaseKind::State);
        let opened = opened.and_then(|db| Ok((load_beside(db.as_ref(), &path, newest, rebuild.published)?, db)));
        let opened = opened.and_then(|(loaded, db)| match loaded.applied < rebuild.purged {
            true => Err(corrupt(&path, "it ends before the log begins")),
            false => Ok((loaded, db)),
        });
        let (current, loaded, db) = match opened {
            Ok((loaded, db)) => (current, loaded, db),
            Err(Error::Corrupt(reason)) => rebuild.run(storage.as_ref(), &dir, &current, reason, newest)?,
            Err(error) => return Err(error),
        };
        let meta = SnapshotMeta { last_log_id: loaded.applied, last_membership: loaded.membership.clone() };
        let (jobs, queue) = mpsc::channel(MAX_QUEUED_JOBS);
        let (failed, failure) = watch::channel(None);
        let (corrupted, corruption) = watch::channel(None);
        let executor = storage.executor();
        let recorded_membership = members(storage.as_ref(), data_dir).unwrap_or_default();
        let members = data_dir.join(MEMBERS_FILE);
        let pending = Arc::new(Mutex::new(PendingStateRows::default()));
        let mut worker = StateWriter {
            pending: pending.clone(),
            storage,
            dir,
            current,
            db,
            meta,
            members,
            recorded_membership,
            failed,
            corrupted,
            next_job: None,
            newest,
            evicted: rows::EvictedProposalOutcomes::from(&loaded.state),
        };
        worker.record_membership();
        let worker = executor.start("hactl-state", worker.run(queue))?;
        Ok((Self { jobs, pending, worker: Arc::new(Mutex::new(Some(worker))), failure, corruption, newest }, loaded))
    }

    /// Returns the newest state version that this member supports.
    pub fn newest_version(&self) -> u32 {
        self.newest
    }

    /// Waits until a write has failed or the thread has ended, and returns the reason.
    pub async fn failure(&self) -> String {
        let mut failure = self.failure.clone();
        let reason = failure.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_else(|| "the state thread has stopped".into())
    }

    /// Returns the reason if the database rejects writes because it is corrupt.
    pub fn corruption(&self) -> Option<String> {
        self.corruption.borrow().clone()
    }

    /// Waits until the database rejects writes because it is corrupt, and returns the reason.
    pub async fn wait_corrupt(&self) -> String {
        let mut corruption = self.corruption.clone();
        let reason = corruption.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            // `failure` reports that the thread has ended.
            None => std::future::pending().await,
        }
    }

    /// Waits until a database that rejects writes because it is corrupt has been replaced.
    pub async fn wait_replaced(&self) -> Result<(), Error> {
        let mut corruption = self.corruption.clone();
        corruption.wait_for(Option::is_none).await.map(drop).map_err(|_| stopped())
    }

    /// Begins to replace the database by a new one that holds `state`, which must be the result of the batches queued
    /// so far. Later batches do not wait for it. Returns the receiver of the outcome, which is [`Error::Stopped`] if a
    /// snapshot is installed first.
    pub async fn begin_rewrite(&self, state: State) -> Result<oneshot::Receiver<Result<(), Error>>, Error> {
        let (done, outcome) = oneshot::channel();
        self.pending.lock().awaits_rewrite = true;
        self.send(WriteJob::Rewrite { state: Box::new(state), done }).await?;
        Ok(outcome)
    }

    /// Queues the rows of an applied batch, which must include the metadata row. Waits while the queue is full.
    pub async fn write(
        &self,
        writes: Vec<DatabaseWriteOp>,
        applied: Option<LogId>,
        membership: &StoredMembership,
    ) -> Result<(), Error> {
        {
            let mut pending = self.pending.lock();
            pending.bytes += writes.iter().map(DatabaseWriteOp::bytes).sum::<usize>();
            pending.writes.extend(writes);
            pending.meta.last_log_id = applied;
            // A new membership is written at once, for the `members` file.
            if pending.meta.last_membership != *membership {
                pending.meta.last_membership = membership.clone();
            } else if pending.bytes < WAKE_BYTES {
                return Ok(());
            }
            pending.bytes = 0;
        }
        self.send(WriteJob::Write).await
    }

    /// Creates a flushed checkpoint in `dir` that includes all writes queued so far.
    pub async fn checkpoint(&self, dir: PathBuf) -> Result<SnapshotMeta, Error> {
        let (done, outcome) = oneshot::channel();
        self.send(WriteJob::Checkpoint { dir, done }).await?;
        outcome.await.map_err(|_| stopped())?
    }

    /// Replaces the database by a copy of the one in `from`. Readers keep the `published` state meanwhile, so the new
    /// one shares its unchanged objects.
    pub async fn install(&self, from: PathBuf, published: Arc<State>) -> Result<LoadedStateDatabase, Error> {
        let (done, outcome) = oneshot::channel();
        self.send(WriteJob::Install { from, published, done }).await?;
        outcome.await.map_err(|_| stopped())?
    }

    async fn send(&self, job: WriteJob) -> Result<(), Error> {
        self.jobs.send(job).await.map_err(|_| stopped())
    }

    /// Stops the thread after the queued writes. Without `flush`, the database is left as after a crash.
    pub async fn close(&self, flush: bool) {
        let _ = self.jobs.send(WriteJob::Stop { flush }).await;
        let worker = self.worker.lock().take();
        if let Some(worker) = worker {
            worker.join().await;
        }
    }
}

fn stopped() -> Error {
    Error::Storage("the state thread has stopped".into())
}

/// Returns the directory of the database that is in use. Blocks.
pub fn current_dir(storage: &dyn StorageBackend, data_dir: &Path) -> Result<PathBuf, Error> {
    let dir = data_dir.join("state");
    let name = storage.read(&dir.join("current"))?.ok_or_else(|| corrupt(&dir, "the file `current` is missing"))?;
    Ok(dir.join(String::from_utf8_lossy(&name).trim()))
}

/// Reads the membership from the `members` file next to the database. Blocks.
pub fn members(storage: &dyn StorageBackend, data_dir: &Path) -> Option<StoredMembership> {
    let bytes = storage.read(&data_dir.join(MEMBERS_FILE)).ok()??;
    // If this file is corrupt too, the caller falls back to the snapshot's membership.
    let (meta, _) = wire::decode_snapshot_meta(&bytes.into()).ok()?;
    Some(meta.last_membership)
}

/// Reads the last applied entry and the membership of a state database, without its objects.
pub(crate) fn applied(db: &dyn KeyValueDatabase, dir: &Path) -> Result<SnapshotMeta, Error> {
    let Some(bytes) = db.get(APPLIED_META_KEY)? else { return Ok(SnapshotMeta::default()) };
    let decoded = wire::decode_snapshot_meta(&bytes.into());
    Ok(decoded.map_err(|error| error.into_storage_error(dir, "the applied id"))?.0)
}

pub(crate) fn load(db: &dyn KeyValueDatabase, dir: &Path, newest: u32) -> Result<LoadedStateDatabase, Error> {
    load_beside(db, dir, newest, &State::default())
}

fn load_beside(
    db: &dyn KeyValueDatabase,
    dir: &Path,
    newest: u32,
    published: &State,
) -> Result<LoadedStateDatabase, Error> {
    // The version comes first, because the rows of another version may look corrupt to this build.
    if let Some(row) = db.get(codec::META_KEY)? {
        let state = StateLoader::read_meta(&row).map_err(|error| corrupt(dir, &error.to_string()))?;
        crate::state_machine::check_version_supported(&state, newest)?;
    }

    let meta = applied(db, dir)?;
    let state = rows::load_beside(db, dir, published)?;
    Ok(LoadedStateDatabase { state, applied: meta.last_log_id, membership: meta.last_membership })
}

impl RebuildSources<'_> {
    /// Replaces the corrupt database with one rebuilt from the snapshot or from scratch.
    fn run(
        &self,
        storage: &dyn StorageBackend,
        dir: &Path,
        damaged: &str,
        reason: String,
        newest: u32,
    ) -> Result<(String, LoadedStateDatabase, Arc<dyn KeyValueDatabase>), Error> {
        let name = next_name(damaged);
        let path = dir.join(&name);
        let open = || {
            let db = storage.database(&path, RaftDatabaseKind::State)?;
            Ok::<_, Error>((load_beside(db.as_ref(), &path, newest, self.published)?, db))
        };
        let reaches = |snapshot: &RaftSnapshot| snapshot.meta.last_log_id >= self.purged;
        let of_snapshot = match self.snapshots.current().filter(reaches) {
            None => None,
            Some(snapshot) => {
                storage.remove_directory(&path)?;
                storage.link_directory(&snapshot.snapshot.data(), &path)?;
                match open() {
                    Ok(opened) => Some(opened),
                    // The snapshot shares its SST files with the database, so corruption affects both.
                    Err(Error::Corrupt(_)) => {
                        drop(snapshot);
                        self.snapshots.discard();
                        storage.remove_directory(&path)?;
                        None
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        let ((loaded, db), source) = match of_snapshot {
            Some(opened) => (opened, "a snapshot"),
            None if self.log_is_complete && self.purged.is_none() => (open()?, "nothing"),
            None => return Err(Error::Corrupt(reason)),
        };
        storage.replace(&dir.join("current"), name.as_bytes())?;
        storage.remove_directory(&dir.join(damaged))?;
        tracing::error!("{reason}");
        tracing::warn!(
            "the Raft log is intact; rebuilt the state from {source} and the log. Check the disk for errors"
        );
        Ok((name, loaded, db))
    }
}

/// Returns the first queued job that does more than wake the thread, and discards those before it.
fn next_request(queue: &mut mpsc::Receiver<WriteJob>) -> Option<WriteJob> {
    std::iter::from_fn(|| queue.try_recv().ok()).find(|job| !matches!(job, WriteJob::Write))
}

fn next_name(name: &str) -> String {
    (name.parse::<u64>().unwrap_or(0) + 1).to_string()
}

struct StateWriter {
    pending: Arc<Mutex<PendingStateRows>>,
    storage: Arc<dyn StorageBackend>,
    /// Path of `<data-dir>/state`.
    dir: PathBuf,
    current: String,
    db: Arc<dyn KeyValueDatabase>,
    /// Applied log id and membership of the last batch taken.
    meta: SnapshotMeta,
    /// Path of the `members` file.
    members: PathBuf,
    recorded_membership: StoredMembership,
    failed: watch::Sender<Option<String>>,
    /// Set while the database rejects writes because it is corrupt.
    corrupted: watch::Sender<Option<String>>,
    /// A job that was taken from the queue during a rewrite.
    next_job: Option<WriteJob>,
    newest: u32,
    evicted: rows::EvictedProposalOutcomes,
}

impl StateWriter {
    async fn run(mut self, mut queue: mpsc::Receiver<WriteJob>) {
        while let Some(job) = self.receive(&mut queue).await {
            storage::wait_while_hung(self.db.as_ref()).await;
            if let Some(writes) = self.take_pending() {
                self.write(writes);
            }
            match job {
                WriteJob::Write => {}
                WriteJob::Checkpoint { dir, done } => {
                    let _ = done.send(self.checkpoint(&dir));
                }
                WriteJob::Rewrite { state, done } => {
                    let _ = done.send(self.rewrite(&state, &mut queue));
                }
                WriteJob::Install { from, published, done } => {
                    let outcome = self.install(&from, &published);
                    if let Err(error) = &outcome {
                        self.fail(error);
                    }
                    let _ = done.send(outcome);
                }
                WriteJob::Stop { flush } => {
                    if flush
                        && self.ensure_healthy().is_ok()
                        && let Err(error) = self.delete_evicted().and_then(|()| self.db.flush())
                    {
                        self.fail(&error);
                    }
                    return;
                }
            }
        }
    }

    async fn receive(&mut self, queue: &mut mpsc::Receiver<WriteJob>) -> Option<WriteJob> {
        match self.next_job.take() {
            Some(job) => Some(job),
            None => queue.recv().await,
        }
    }

    /// Records an error of the database in use. Corruption does not fail the storage, because a rewrite repairs it.
    fn record_error(&mut self, error: &Error) {
        match error {
            Error::Corrupt(reason) => drop(self.corrupted.send_replace(Some(reason.clone()))),
            _ => self.fail(error),
        }
    }

    fn fail(&mut self, error: &Error) {
        // Report only the first failure; later ones are its consequences.
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            if first {
                tracing::error!(
                    "{}: {error}; nothing more is written there until it is opened again",
                    self.dir.display()
                );
                *failed = Some(error.to_string());
            }
            first
        });
    }

    fn ensure_not_failed(&self) -> Result<(), Error> {
        match &*self.failed.borrow() {
            Some(error) => Err(Error::Storage(error.clone())),
            None => Ok(()),
        }
    }

    fn ensure_healthy(&self) -> Result<(), Error> {
        self.ensure_not_failed()?;
        match &*self.corrupted.borrow() {
            Some(reason) => Err(Error::Corrupt(reason.clone())),
            None => Ok(()),
        }
    }

    /// Takes the pending rows, if there are any, and adds the row with their applied id.
    fn take_pending(&mut self) -> Option<Vec<DatabaseWriteOp>> {
        let mut pending = self.pending.lock();
        if pending.writes.is_empty() || pending.awaits_rewrite {
            return None;
        }
        let mut writes = std::mem::take(&mut pending.writes);
        self.meta = pending.meta.clone();
        drop(pending);

        self.evicted.coalesce_deletes(&mut writes);
        writes.push(self.applied_row());
        Some(writes)
    }

    fn applied_row(&self) -> DatabaseWriteOp {
        DatabaseWriteOp::Put(APPLIED_META_KEY.to_vec(), wire::encode_snapshot_meta(&self.meta, None).into())
    }

    fn write(&mut self, writes: Vec<DatabaseWriteOp>) {
        if self.ensure_healthy().is_err() {
            return;
        }
        match self.db.write(writes, WriteDurability::Buffered) {
            Ok(()) => self.record_membership(),
            Err(error) => self.record_error(&error),
        }
    }

    /// Rewrites the `members` file if the membership is newer, which is rare. After a crash the state is older.
    fn record_membership(&mut self) {
        let now = &self.meta.last_membership;
        if now.log_id() <= self.recorded_membership.log_id() {
            return;
        }
        match self.storage.replace(&self.members, &wire::encode_snapshot_meta(&self.meta, None)) {
            Ok(()) => self.recorded_membership = now.clone(),
            // The file is read only if the state is lost, and the write is retried with the next batch.
            Err(error) => tracing::warn!("cannot write {}: {error}", self.members.display()),
        }
    }

    /// Deletes the evicted proposal outcomes from the database.
    fn delete_evicted(&mut self) -> Result<(), Error> {
        match self.evicted.take() {
            Some(gone) => self.db.write(vec![gone], WriteDurability::Buffered),
            None => Ok(()),
        }
    }

    fn checkpoint(&mut self, dir: &Path) -> Result<SnapshotMeta, Error> {
        self.ensure_healthy()?;
        let created = self.delete_evicted().and_then(|()| self.db.checkpoint(dir));
        created.inspect_err(|error| self.record_error(error))?;
        Ok(self.meta.clone())
    }

    /// Replaces the database by a new one that holds `state` and the later batches. The old one is written too until
    /// the new one is complete, so a failure changes nothing.
    fn rewrite(&mut self, state: &State, queue: &mut mpsc::Receiver<WriteJob>) -> Result<(), Error> {
        self.pending.lock().awaits_rewrite = false;
        self.ensure_not_failed()?;

        let name = next_name(&self.current);
        let dir = self.dir.join(&name);
        self.storage.remove_directory(&dir)?;
        let db = match self.copy_state(state, &dir, queue) {
            Ok(db) => db,
            Err(error) => {
                self.storage.remove_directory(&dir)?;
                return Err(error);
            }
        };

        // After an error, only reopening shows which database is in use.
        self.storage.replace(&self.dir.join("current"), name.as_bytes()).inspect_err(|error| self.fail(error))?;
        let old = self.dir.join(std::mem::replace(&mut self.current, name));
        self.db = db;
        self.corrupted.send_replace(None);
        self.record_membership();
        self.storage.remove_directory(&old)
    }

    /// Writes `state` to a new database in `dir`, piece by piece, and serves the queue in between.
    fn copy_state(
        &mut self,
        state: &State,
        dir: &Path,
        queue: &mut mpsc::Receiver<WriteJob>,
    ) -> Result<Arc<dyn KeyValueDatabase>, Error> {
        let db = self.storage.database(dir, RaftDatabaseKind::State)?;
        db.write(vec![self.applied_row()], WriteDurability::Buffered)?;

        let is_checkpoint = |job: &mut WriteJob| matches!(job, WriteJob::Checkpoint { .. });
        let mut changed = rows::ChangedKeys::default();
        for mut piece in rows::pieces(state) {
            changed.remove_outdated(&mut piece);
            db.write(piece, WriteDurability::Buffered)?;

            if self.next_job.is_none() {
                self.next_job = next_request(queue);
            }
            if let Some(writes) = self.take_pending() {
                changed.record(&writes);
                self.write(writes.clone());
                db.write(writes, WriteDurability::Buffered)?;
            }

            if let Some(WriteJob::Checkpoint { dir, done }) = self.next_job.take_if(is_checkpoint) {
                let _ = done.send(self.checkpoint(&dir));
            }
            // A clean stop waits, because the memory may be the only intact copy.
            if matches!(self.next_job, Some(WriteJob::Install { .. } | WriteJob::Stop { flush: false })) {
                return Err(Error::Stopped("the rewrite of the state was cancelled".into()));
            }
        }

        db.flush()?;
        Ok(db)
    }

    fn install(&mut self, from: &Path, published: &State) -> Result<LoadedStateDatabase, Error> {
        let name = next_name(&self.current);
        let dir = self.dir.join(&name);
        self.storage.remove_directory(&dir)?;
        self.storage.link_directory(from, &dir)?;
        let db = self.storage.database(&dir, RaftDatabaseKind::State)?;
        let loaded = load_beside(db.as_ref(), &dir, self.newest, published)?;
        self.storage.replace(&self.dir.join("current"), name.as_bytes())?;
        let old = self.dir.join(std::mem::replace(&mut self.current, name));
        self.db = db;
        self.corrupted.send_replace(None);
        self.meta = SnapshotMeta { last_log_id: loaded.applied, last_membership: loaded.membership.clone() };
        self.evicted = rows::EvictedProposalOutcomes::from(&loaded.state);
        self.record_membership();
        self.storage.remove_directory(&old)?;
        Ok(loaded)
    }
}
