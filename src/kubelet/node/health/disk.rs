//! Reports the disks of the data directory and of the container runtime's directories. A file is created in each,
//! which reveals a full or read-only one. In the data directory, it is synced only if the [`SyncMonitor`] has no recent
//! sync.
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
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Monitor;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a write that failed or was slow.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const STALL_LIMIT: Duration = Duration::from_secs(15);
const SLOW_WRITE: Duration = base::disk_latency::SATURATED;
/// The time for which all writes must fail or be slow before that is reported.
const REPORT_DELAY: Duration = Duration::from_secs(10);
const CHECK_DEVICE: &str = "Check the device with `dmesg`";

/// Checks the directories forever, and publishes the duration of each round's slowest write as `latency`.
pub(super) async fn run(
    monitor: &Monitor,
    runtime_dirs: watch::Receiver<Vec<PathBuf>>,
    latency: watch::Sender<Duration>,
) {
    let mut disks = BTreeMap::<PathBuf, Disk>::new();
    loop {
        let mut dirs = runtime_dirs.borrow().clone();
        dirs.insert(0, monitor.data_dir.clone());
        disks.retain(|dir, _| dirs.contains(dir));

        let mut slowest = Duration::ZERO;
        let mut delay = CHECK_INTERVAL;
        let mut checked = Vec::new();
        for dir in &dirs {
            let disk = disks.entry(dir.clone()).or_insert_with(|| Disk::new(&monitor.problems, dir));
            let syncs = disk.find_syncs(monitor, dir, &checked).await;
            slowest = slowest.max(disk.check(monitor, dir, &syncs).await);
            // The interval begins at the sync, so that relying on an earlier one delays no detection.
            if syncs.has_synced_within(SLOW_WRITE) {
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
            checked.push((dir.clone(), syncs));
        }

        latency.send_replace(slowest);
        sleep(delay).await;
    }
}

/// The checks of one directory.
struct Disk {
    problems: NodeProblemRegistry,
    writes: Progress,
    /// Used if no earlier directory is on the same file system.
    own_syncs: SyncMonitor,
    /// The start of the current series of writes that failed or were slow.
    bad_since: Option<Instant>,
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
        Self { problems: problems.about(&dir.to_string()), writes, own_syncs: SyncMonitor::default(), bad_since: None }
    }

    /// Returns the monitor of the file system of `dir`, given those of the directories before it.
    async fn find_syncs(&self, monitor: &Monitor, dir: &Path, checked: &[(PathBuf, SyncMonitor)]) -> SyncMonitor {
        if dir == monitor.data_dir {
            return monitor.disk.clone();
        }
        let _pending = self.writes.begin();
        for (other, syncs) in checked {
            if monitor.host.is_same_file_system([dir.to_owned(), other.clone()]).await {
                return syncs.clone();
            }
        }
        self.own_syncs.clone()
    }

    /// Writes to `dir` and updates its condition. Returns the duration of a synced write.
    async fn check(&mut self, monitor: &Monitor, dir: &Path, syncs: &SyncMonitor) -> Duration {
        // A stall ends with a write that is in time, so that a very slow disk does not make the node's readiness flap.
        let pending = self.writes.begin();
        let (result, started) = loop {
            let started = Instant::now();
            let is_idle = !syncs.has_synced_within(SLOW_WRITE);
            // The runtime's time limits grow with this latency. Its new files wait for the file system's journal, so
            // on a busy disk they take far longer than a sync of the Raft log.
            let needs_sync = is_idle || dir != monitor.data_dir;
            let result = monitor.host.check_disk(dir, needs_sync).await;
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
        latency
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
