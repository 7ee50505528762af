//! The thread that writes the Raft log with group commit: it writes all queued jobs in one batch, syncs once and then
//! runs their callbacks. On a simulated disk it is a task.
//!
//! **Invariant:** nothing is written after the first failed write or sync. The effect of a failed fsync is unknown, so
//! the supervisor closes and reopens the storage.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::tail::{TailCache, next_index};
use super::watermark::Watermark;
use super::{COMMITTED_KEY, ENTRY_PREFIX, PURGED_KEY, VOTE_KEY, entry_key};
use crate::Error;
use crate::raft::types::{LogId, RaftTypes};
use crate::raft::wire;
use crate::storage::disk_space::DiskMonitor;
use crate::storage::{self, BlockingExecutor, DatabaseWriteOp, KeyValueDatabase, WriteDurability};

/// Maximum size of one group commit, in bytes. Further jobs wait for the next one.
const MAX_GROUP_BYTES: usize = 8 << 20;

type WriteResultSender = oneshot::Sender<Result<(), io::Error>>;

/// A request to the thread that writes the Raft log.
pub enum WriteJob {
    /// Appends and syncs entries. `last` is the id of the last one.
    Append { writes: Vec<DatabaseWriteOp>, last: Option<LogId>, done: IOFlushed<RaftTypes> },
    /// Saves and syncs an encoded vote.
    Vote { bytes: Bytes, done: WriteResultSender },
    /// Deletes the entries that follow `after`.
    Truncate { after: Option<LogId>, done: WriteResultSender },
    /// Deletes the entries up to and including `upto`, without a sync.
    Purge { upto: LogId },
    /// Syncs something, to prove that the disk works.
    Probe { done: WriteResultSender },
    /// Stops the thread after the earlier jobs.
    Stop,
}

/// Handle to the thread that writes the Raft log.
pub struct LogWriterHandle {
    jobs: mpsc::UnboundedSender<WriteJob>,
    worker: Mutex<Option<storage::WorkerHandle>>,
}

impl LogWriterHandle {
    /// Starts the log writer on `executor`.
    pub fn start(
        executor: BlockingExecutor,
        db: Arc<dyn KeyValueDatabase>,
        tail: Arc<TailCache>,
        watermark: Watermark,
        disk: Arc<DiskMonitor>,
    ) -> Result<Self, Error> {
        let (jobs, queue) = mpsc::unbounded_channel();
        let worker = LogWriter { db, committed: tail.committed(), tail, watermark, disk, failed: None };
        let worker = executor.start("hactl-log", worker.run(queue))?;
        Ok(Self { jobs, worker: Mutex::new(Some(worker)) })
    }

    /// Queues a job. The queue is unbounded, but openraft limits the writes in flight.
    pub fn send(&self, job: WriteJob) -> Result<(), io::Error> {
        self.jobs.send(job).map_err(|_| io::Error::other("the log thread has stopped"))
    }

    /// Waits until the thread has ended, for any reason.
    pub async fn stopped(&self) {
        self.jobs.closed().await;
    }

    /// Stops the thread and waits until it has written the queued jobs.
    pub async fn stop(&self) {
        let _ = self.jobs.send(WriteJob::Stop);
        let worker = self.worker.lock().take();
        if let Some(worker) = worker {
            worker.join().await;
        }
    }
}

struct LogWriter {
    db: Arc<dyn KeyValueDatabase>,
    tail: Arc<TailCache>,
    watermark: Watermark,
    disk: Arc<DiskMonitor>,
    /// The committed id that was last written to disk.
    committed: Option<LogId>,
    failed: Option<WriteError>,
}

/// The log writes that are committed together with one sync.
#[derive(Default)]
struct GroupCommit {
    writes: Vec<DatabaseWriteOp>,
    bytes: usize,
    sync: bool,
    has_vote: bool,
    last: Option<LogId>,
    flushed: Vec<IOFlushed<RaftTypes>>,
    done: Vec<WriteResultSender>,
    entries: usize,
    /// Whether the thread stops after this group.
    stop: bool,
}

impl LogWriter {
    async fn run(mut self, mut queue: mpsc::UnboundedReceiver<WriteJob>) {
        let mut carried_over: Option<WriteJob> = None;
        loop {
            let first = match carried_over.take() {
                Some(job) => job,
                None => match queue.recv().await {
                    Some(job) => job,
                    None => return,
                },
            };
            let _pending = self.disk.log.writes.begin();
            storage::wait_while_hung(self.db.as_ref()).await;
            let sync_delay = self.db.simulated_sync_latency() / 2;
            pause(sync_delay).await;
            let mut group = GroupCommit::default();
            let mut waiting = Some(first);
            while let Some(job) = waiting {
                match job {
                    WriteJob::Stop => {
                        group.stop = true;
                        break;
                    }
                    // Earlier writes go first, because the watermark must be lowered between them and the truncation.
                    WriteJob::Truncate { after, done } if group.writes.is_empty() => {
                        let outcome = self.truncate(after);
                        let _ = done.send(outcome.map_err(io::Error::other));
                        break;
                    }
                    WriteJob::Truncate { .. } => {
                        carried_over = Some(job);
                        break;
                    }
                    other => group.add(other),
                }
                if group.bytes >= MAX_GROUP_BYTES {
                    break;
                }
                waiting = queue.try_recv().ok();
            }
            let stop = group.stop;
            let is_synced = group.sync;
            let has_vote = group.has_vote;
            let written = self.write(group);
            pause(sync_delay).await;
            if is_synced && written.as_ref().is_some_and(|written| written.outcome.is_ok()) {
                self.disk.log.record_sync(self.disk.log.writes.age());
            }
            if has_vote {
                self.disk.record_vote();
            }
            if let Some(written) = written {
                written.notify();
            }
            if stop {
                return;
            }
        }
    }

    /// Adds the committed id to the group if it has changed, so that it needs no write of its own.
    fn add_committed(&mut self, group: &mut GroupCommit) {
        let committed = self.tail.committed();
        if let Some(id) = committed
            && committed != self.committed
        {
            group.writes.push(DatabaseWriteOp::Put(COMMITTED_KEY.to_vec(), wire::encode_log_id(&id).into()));
            self.committed = committed;
        }
    }

    /// Writes a group. Returns `None` if the group is empty.
    fn write(&mut self, mut group: GroupCommit) -> Option<CommitResult> {
        if group.entries > 0 || group.stop {
            self.add_committed(&mut group);
        }
        if group.writes.is_empty() && group.flushed.is_empty() && group.done.is_empty() {
            return None;
        }
        let outcome = self.try_write(group.writes, group.sync, group.last);
        if group.entries > 0 {
            metrics::histogram!("hactl_raft_append_batch_entries").record(group.entries as f64);
        }
        Some(CommitResult { outcome, flushed: group.flushed, done: group.done })
    }

    fn try_write(&mut self, writes: Vec<DatabaseWriteOp>, sync: bool, last: Option<LogId>) -> Result<(), WriteError> {
        self.guarded(|worker| {
            let durability = if sync { WriteDurability::Synced } else { WriteDurability::Buffered };
            let durability =
                if state::mutants::is_chosen("unsynced-ack") { WriteDurability::Buffered } else { durability };
            let started = Instant::now();
            if writes.is_empty() {
                // A probe rewrites the watermark in place, so that no file grows.
                let next = worker.watermark.next();
                worker.watermark.set(next, durability)?;
            } else {
                worker.db.write(writes, durability)?;
            }
            if sync {
                metrics::histogram!("hactl_raft_fsync_seconds").record(started.elapsed().as_secs_f64());
            }
            if let Some(last) = last {
                worker.watermark.set(last.index + 1, WriteDurability::Buffered)?;
                worker.tail.mark_synced(last.index);
            }
            Ok(())
        })
    }

    fn truncate(&mut self, after: Option<LogId>) -> Result<(), WriteError> {
        self.guarded(|worker| {
            let from = next_index(after);
            if worker.watermark.next() > from {
                worker.watermark.set(from, WriteDurability::Synced)?;
            }
            if state::mutants::is_chosen("kept-tail") {
                return Ok(());
            }
            worker.db.write(
                vec![DatabaseWriteOp::DeleteRange(entry_key(from), vec![ENTRY_PREFIX + 1])],
                WriteDurability::Synced,
            )
        })
    }

    fn guarded(&mut self, action: impl FnOnce(&mut Self) -> Result<(), Error>) -> Result<(), WriteError> {
        if let Some(failed) = &self.failed {
            return Err(failed.clone());
        }
        action(self).map_err(|error| {
            // A compaction can find corruption in purged entries, which the check at startup never reads.
            if let Error::Corrupt(reason) = &error {
                self.disk.record_corruption(reason);
            }
            let failed = WriteError(Arc::new(error));
            tracing::error!("{failed}");
            self.failed.insert(failed).clone()
        })
    }
}

/// The first failed write or sync of the log, which fails every later write until the log is reopened.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}; nothing more is written until the log is opened again")]
struct WriteError(Arc<Error>);

/// The result of a group commit, with the callbacks that must receive it.
struct CommitResult {
    outcome: Result<(), WriteError>,
    flushed: Vec<IOFlushed<RaftTypes>>,
    done: Vec<WriteResultSender>,
}

impl CommitResult {
    fn notify(self) {
        for flushed in self.flushed {
            flushed.io_completed(self.outcome.clone().map_err(io::Error::other));
        }
        for done in self.done {
            let _ = done.send(self.outcome.clone().map_err(io::Error::other));
        }
    }
}

/// Sleeps for a simulated disk's latency. It is called before and after the write, so that power can fail in between.
async fn pause(duration: Duration) {
    if !duration.is_zero() {
        tokio::time::sleep(duration).await;
    }
}

impl GroupCommit {
    fn add(&mut self, job: WriteJob) {
        match job {
            WriteJob::Append { writes, last, done } => {
                self.bytes += writes.iter().map(DatabaseWriteOp::bytes).sum::<usize>();
                self.entries += writes.len();
                self.writes.extend(writes);
                self.last = last.or(self.last);
                self.flushed.push(done);
                self.sync = true;
            }
            WriteJob::Vote { bytes, done } => {
                self.writes.push(DatabaseWriteOp::Put(VOTE_KEY.to_vec(), bytes.into()));
                self.done.push(done);
                self.sync = true;
                self.has_vote = true;
            }
            WriteJob::Purge { upto } => {
                self.writes.push(DatabaseWriteOp::Put(PURGED_KEY.to_vec(), wire::encode_log_id(&upto).into()));
                self.writes.push(DatabaseWriteOp::DeleteRange(entry_key(0), entry_key(upto.index + 1)));
            }
            WriteJob::Probe { done } => {
                self.done.push(done);
                self.sync = true;
            }
            WriteJob::Truncate { .. } | WriteJob::Stop => unreachable!("handled before"),
        }
    }
}
