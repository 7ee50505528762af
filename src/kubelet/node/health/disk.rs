//! Writes to the data directory and to the container runtime's directories, which may be on different disks.
//!
//! **Invariant:** one write is in flight at a time and has no timeout, so a disk that hangs blocks only one thread.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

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
    let mut disks = BTreeMap::new();
    loop {
        let mut dirs = runtime_dirs.borrow().clone();
        dirs.insert(0, monitor.data_dir.clone());
        disks.retain(|dir, _| dirs.contains(dir));

        let mut slowest = Duration::ZERO;
        let mut delay = CHECK_INTERVAL;
        for dir in &dirs {
            let disk = disks.entry(dir.clone()).or_insert_with(|| Disk::new(&monitor.problems, dir));
            slowest = slowest.max(disk.check(monitor, dir).await);
            // The directories usually share a disk, which needs only one report.
            if disk.bad_since.is_some() {
                delay = RETRY_INTERVAL;
                break;
            }
        }

        latency.send_replace(slowest);
        sleep(delay).await;
    }
}

/// The checks of one directory.
struct Disk {
    problems: NodeProblemRegistry,
    writes: Progress,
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
        Self { problems: problems.about(&dir.to_string()), writes, bad_since: None }
    }

    /// Writes to `dir` and updates its condition. Returns the duration of the write.
    async fn check(&mut self, monitor: &Monitor, dir: &Path) -> Duration {
        // A stall ends with a write that is in time, so that a very slow disk does not make the node's readiness flap.
        let pending = self.writes.begin();
        let (result, started) = loop {
            let started = Instant::now();
            let result = monitor.host.check_disk(dir).await;
            if started.elapsed() <= STALL_LIMIT {
                break (result, started);
            }
        };
        drop(pending);

        // A kubelet in a container does not see the runtime's directories.
        let is_hidden = |error: &io::Error| {
            dir != monitor.data_dir && matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
        };
        let error = result.err().filter(|error| !is_hidden(error));
        let latency = started.elapsed();

        if error.is_none() && latency < SLOW_WRITE {
            self.bad_since = None;
            self.problems.clear(NodeCheck::Disk);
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
