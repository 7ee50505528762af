//! Reports the disks of the data directory and of the container runtime's directories. Each round creates a file on
//! each file system, which reveals a full or read-only one. A new file commits the file system's journal and wears the
//! disk, so recent fast syncs in the [`SyncMonitor`] and ample free space count instead.
//!
//! **Invariant:** one write is in flight at a time and has no timeout, so a disk that hangs blocks only one thread.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::disk_latency::SyncMonitor;
use base::health::{Progress, Stall};
use problem::{Code, Problem};
use rpc::node_problems::{NodeCheck, NodeProblemRegistry};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use super::Monitor;

/// It exceeds the interval at which Leases are renewed, so that a master's log always has a recent sync.
const CHECK_INTERVAL: Duration = Duration::from_secs(12);
/// The delay after a write that failed or was slow.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const STALL_LIMIT: Duration = Duration::from_secs(15);
const SLOW_WRITE: Duration = base::disk_latency::SATURATED;
/// A disk whose syncs all take less is far from the latency at which the runtime's time limits begin to grow.
const FAST_WRITE: Duration = Duration::from_millis(50);
/// The time for which all writes must fail or be slow before that is reported.
const REPORT_DELAY: Duration = Duration::from_secs(10);
const CHECK_DEVICE: &str = "Check the device with `dmesg`";

/// Checks the directories forever, and publishes the duration of each round's slowest write as `latency`.
/// `requests` starts a round at once, which times a new file on each of the runtime's file systems.
pub(super) async fn run(
    monitor: &Monitor,
    runtime_dirs: watch::Receiver<Vec<PathBuf>>,
    latency: watch::Sender<Duration>,
    requests: &Notify,
) {
    let mut disks = BTreeMap::<PathBuf, Disk>::new();
    let mut is_requested = false;
    loop {
        let mut dirs = runtime_dirs.borrow().clone();
        dirs.insert(0, monitor.data_dir.clone());
        disks.retain(|dir, _| dirs.contains(dir));

        let mut slowest = Duration::ZERO;
        let mut delay = CHECK_INTERVAL;
        let mut file_systems = Vec::<FileSystem>::new();
        for dir in &dirs {
            let disk = disks.entry(dir.clone()).or_insert_with(|| Disk::new(&monitor.problems, dir));
            let index = disk.find_or_add_file_system(monitor, dir, &mut file_systems).await;
            let file_system = &mut file_systems[index];
            disk.check(monitor, dir, file_system, is_requested).await;
            slowest = slowest.max(disk.latency);

            let syncs = &file_system.syncs;
            // The interval begins at the sync, so that relying on an earlier one delays no detection.
            if syncs.has_synced_within(CHECK_INTERVAL) {
                delay = delay.min(CHECK_INTERVAL.saturating_sub(syncs.since_sync()));
            }
            // The directories usually share a disk, which needs only one report.
            if disk.bad_since.is_some() {
                delay = RETRY_INTERVAL;
                break;
            }
            if syncs.is_on_probation() {
                delay = RETRY_INTERVAL;
            }
        }

        latency.send_replace(slowest);
        is_requested = timeout(delay, requests.notified()).await.is_ok();
    }
}

/// What one round has done on a file system.
struct FileSystem {
    /// The first directory on it.
    dir: PathBuf,
    syncs: SyncMonitor,
    is_synced: bool,
}

/// The checks of one directory.
struct Disk {
    problems: NodeProblemRegistry,
    writes: Progress,
    /// Used if no earlier directory is on the same file system.
    own_syncs: SyncMonitor,
    /// The start of the current series of writes that failed or were slow.
    bad_since: Option<Instant>,
    /// The duration of a synced write at the last check.
    latency: Duration,
}

impl Disk {
    fn new(problems: &NodeProblemRegistry, dir: &Path) -> Self {
        let dir = dir.display();
        let seconds = STALL_LIMIT.as_secs();
        let message = format!("the disk of {dir} completes no write within {seconds} s");
        let problem = Problem::new(Code::DiskStalled, message, CHECK_DEVICE);
        let stall = Stall { limit: STALL_LIMIT, kind: NodeCheck::Disk, problem };

        let writes = Progress::default();
        problems.watch(&format!("writes to {dir}"), &writes, stall);
        Self {
            problems: problems.about(&dir.to_string()),
            writes,
            own_syncs: SyncMonitor::default(),
            bad_since: None,
            latency: Duration::ZERO,
        }
    }

    /// Returns the index of the file system of `dir` in `known`.
    async fn find_or_add_file_system(&self, monitor: &Monitor, dir: &Path, known: &mut Vec<FileSystem>) -> usize {
        let _pending = self.writes.begin();
        for (index, other) in known.iter().enumerate() {
            if monitor.host.is_same_file_system([dir.to_owned(), other.dir.clone()]).await {
                return index;
            }
        }
        let syncs = if dir == monitor.data_dir { monitor.disk.clone() } else { self.own_syncs.clone() };
        known.push(FileSystem { dir: dir.to_owned(), syncs, is_synced: false });
        known.len() - 1
    }

    /// Updates the condition and the latency of `dir`. It writes only what `file_system` has not proved yet.
    async fn check(&mut self, monitor: &Monitor, dir: &Path, file_system: &mut FileSystem, is_requested: bool) {
        let syncs = file_system.syncs.clone();
        // The runtime's time limits grow with this latency. On a busy disk, its new files can take far longer than a
        // sync of the Raft log, so the log's syncs count only while nothing is slow.
        let is_fast = self.latency < FAST_WRITE && syncs.stats().is_some_and(|stats| stats.max < FAST_WRITE);
        let is_in_doubt = is_requested || !is_fast || self.bad_since.is_some();
        let needs_timing = is_in_doubt && dir != monitor.data_dir && !file_system.is_synced;
        let max_sync_age = if is_in_doubt { SLOW_WRITE } else { CHECK_INTERVAL };

        // A stall ends with a write that is in time, so that a very slow disk does not make the node's readiness flap.
        let pending = self.writes.begin();
        let (result, started) = loop {
            let started = Instant::now();
            let is_idle = !syncs.has_synced_within(max_sync_age);
            let needs_sync = is_idle || needs_timing;
            let is_covered = !needs_sync && self.bad_since.is_none();
            let result = if is_covered && monitor.host.is_writable(dir).await {
                Ok(())
            } else {
                monitor.host.check_disk(dir, needs_sync).await
            };
            if result.is_ok() {
                file_system.is_synced |= needs_sync;
            }
            if is_idle && result.is_ok() {
                syncs.record_sync(started.elapsed());
            }
            if started.elapsed() <= STALL_LIMIT {
                break (result, started);
            }
        };
        drop(pending);

        // A kubelet in a container does not see the runtime's directories.
        let is_hidden = |error: &io::Error| {
            dir != monitor.data_dir && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        };
        let latency = if result.is_ok() { started.elapsed().max(syncs.last_sync()) } else { started.elapsed() };
        let error = result.err().filter(|error| !is_hidden(error));

        if error.is_none() && latency < SLOW_WRITE {
            self.bad_since = None;
            if syncs.is_on_probation() {
                let message = format!("the disk of {} hangs repeatedly", dir.display());
                self.problems.raise(NodeCheck::Disk, Problem::new(Code::DiskSlow, message, CHECK_DEVICE));
            } else {
                self.problems.clear(NodeCheck::Disk);
            }
        } else if self.bad_since.is_some_and(|since| since.elapsed() >= REPORT_DELAY) {
            self.problems.raise(NodeCheck::Disk, describe(dir, error));
        } else {
            self.bad_since.get_or_insert(started);
        }
        self.latency = latency;
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.problems.clear(NodeCheck::Disk);
    }
}

/// Returns the problem of writes to `dir` that fail with `error`, or else are slow.
fn describe(dir: &Path, error: Option<io::Error>) -> Problem {
    let dir = dir.display();
    let Some(error) = error else {
        let message = format!("the disk of {dir} is slow: each write takes more than {} s", SLOW_WRITE.as_secs_f32());
        return Problem::new(
            Code::DiskSlow,
            message,
            "Stop the program that keeps the disk busy, or use a faster disk",
        );
    };

    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            let remedy = format!("{CHECK_DEVICE}, repair the file system and mount it again");
            Problem::new(Code::DiskFailed, format!("the disk of {dir} is read-only"), remedy)
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            let remedy = format!("Free some space or inodes; `df -h {dir}` and `df -i {dir}` show which has run out");
            Problem::new(Code::DiskFull, format!("the disk of {dir} is full"), remedy)
        }
        kind => {
            // Other errors contain the file's random name, which would make each message a new one.
            let cause = if error.raw_os_error().is_some() { error.to_string() } else { kind.to_string() };
            Problem::new(Code::DiskFailed, format!("the disk of {dir} rejects writes: {cause}"), CHECK_DEVICE)
        }
    }
}
