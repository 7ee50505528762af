//! Tests the node's health checks in virtual time.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use problem::Problem;
use tokio::time::{sleep, timeout};

use super::*;
use crate::host::{HostStats, HostSystemIdentifiers};
use crate::runtime::Error;
use crate::runtime::hollow::HollowRuntime;

const DATA_DIR: &str = "/data";
/// The storage directory of the hollow runtime.
const RUNTIME_DIR: &str = "/";

#[derive(Clone, Copy, Default)]
struct DiskFault {
    dir: &'static str,
    millis: u64,
    error: Option<ErrorKind>,
}

#[derive(Default)]
struct FaultyHost {
    fault: Mutex<DiskFault>,
    is_one_file_system: AtomicBool,
    /// The number of syncs in the data dir.
    syncs: AtomicU32,
    /// Whether each file, in any directory, was synced.
    files: Mutex<Vec<bool>>,
}

#[async_trait]
impl Host for FaultyHost {
    fn stats(&self, _: &Path) -> HostStats {
        HostStats::default()
    }

    fn identity(&self) -> HostSystemIdentifiers {
        HostSystemIdentifiers::default()
    }

    async fn is_same_file_system(&self, _dirs: [PathBuf; 2]) -> bool {
        self.is_one_file_system.load(Ordering::Relaxed)
    }

    async fn is_writable(&self, dir: &Path) -> bool {
        let fault = *self.fault.lock();
        dir != Path::new(fault.dir) || fault.error.is_none()
    }

    async fn check_disk(&self, dir: &Path, sync: bool) -> io::Result<()> {
        self.files.lock().push(sync);
        self.syncs.fetch_add(u32::from(sync && dir == Path::new(DATA_DIR)), Ordering::Relaxed);
        let fault = *self.fault.lock();
        if dir != Path::new(fault.dir) {
            return Ok(());
        }
        if sync {
            sleep(Duration::from_millis(fault.millis)).await;
        }
        fault.error.map_or(Ok(()), |kind| Err(kind.into()))
    }
}

struct Node {
    host: Arc<FaultyHost>,
    runtime: Arc<HollowRuntime>,
    monitor: Monitor,
}

impl Node {
    async fn start() -> Self {
        let host = Arc::new(FaultyHost::default());
        let runtime = Arc::new(HollowRuntime::new("c", "n"));
        let monitor = Monitor {
            data_dir: DATA_DIR.into(),
            disk: SyncMonitor::default(),
            host: host.clone(),
            runtime: runtime.clone(),
            starts: Arc::default(),
            problems: NodeProblemRegistry::default(),
        };
        tokio::spawn(monitor.problems.clone().run_watcher());
        tokio::spawn(monitor.clone().run());
        sleep(Duration::from_secs(41)).await;
        Self { host, runtime, monitor }
    }

    /// Checks that the node reaches this verdict within 30 seconds, and that its problems then stay the same.
    async fn settles(&self, reason: Option<&str>, text: &str) {
        sleep(Duration::from_secs(30)).await;
        let problems = self.monitor.problems.current();
        assert_eq!(problems.is_empty(), text.is_empty(), "{text}: {problems:?}");
        assert!(problems.iter().all(|(_, problem)| problem.message.contains(text)), "{problems:?}");
        assert_eq!(verdict(&NodeHealth { problems, ..NodeHealth::default() }).map(|fault| fault.reason), reason);

        let mut changes = self.monitor.problems.subscribe();
        assert!(timeout(Duration::from_secs(150), changes.changed()).await.is_err(), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sick_disk_is_reported_until_it_recovers() {
    let node = Node::start().await;
    for (dir, millis, error, reason, text) in [
        (DATA_DIR, 0, Some(ErrorKind::ReadOnlyFilesystem), Some(DISK_FAILED), "/data is read-only"),
        (RUNTIME_DIR, 0, Some(ErrorKind::StorageFull), Some(DISK_FAILED), "/ is full"),
        (DATA_DIR, 0, Some(ErrorKind::NotFound), Some(DISK_FAILED), "rejects writes"),
        (RUNTIME_DIR, 0, Some(ErrorKind::NotFound), None, ""),
        (RUNTIME_DIR, 25_000, None, Some(DISK_STALLED), "completes no write"),
        (DATA_DIR, 3000, None, None, "is slow"),
        (DATA_DIR, 500, None, None, ""),
    ] {
        *node.host.fault.lock() = DiskFault { dir, millis, error };
        node.settles(reason, text).await;

        *node.host.fault.lock() = DiskFault::default();
        node.settles(None, "").await;
    }
}

#[tokio::test(start_paused = true)]
async fn fast_syncs_of_the_log_do_not_shorten_the_time_that_a_slow_disk_gives_the_runtime() {
    let node = Node::start().await;
    node.host.is_one_file_system.store(true, Ordering::Relaxed);
    *node.host.fault.lock() = DiskFault { dir: RUNTIME_DIR, millis: 400, error: None };

    for second in 0..120 {
        if second == 30 {
            node.runtime.delay_test_containers(Duration::from_secs(60));
            node.monitor.starts.record(false);
        }
        node.monitor.disk.record_sync(Duration::from_millis(1));
        sleep(Duration::from_secs(1)).await;
        assert!(!is_machine_sick(&node.monitor.problems.current()), "after {second} s");
    }
}

#[tokio::test(start_paused = true)]
async fn the_data_dir_is_synced_once_per_round_and_only_without_real_work() {
    let node = Node::start().await;
    node.host.is_one_file_system.store(true, Ordering::Relaxed);
    node.host.syncs.store(0, Ordering::Relaxed);
    sleep(Duration::from_secs(36)).await;
    assert_eq!(node.host.syncs.swap(0, Ordering::Relaxed), 3);

    // The log's syncs succeed on a file system that has no inodes left.
    *node.host.fault.lock() = DiskFault { dir: RUNTIME_DIR, millis: 0, error: Some(ErrorKind::StorageFull) };
    for _ in 0..15 {
        node.monitor.disk.record_sync(Duration::from_millis(1));
        sleep(Duration::from_secs(2)).await;
    }
    assert_eq!(node.host.syncs.load(Ordering::Relaxed), 0);
    assert_eq!(node.monitor.problems.current().get(NodeCheck::Disk).map(|problem| problem.code), Some(Code::DiskFull));
}

#[tokio::test(start_paused = true)]
async fn a_file_system_gets_one_synced_file_per_round_and_none_while_the_log_is_fast() {
    for (log_millis, expected) in [(None, 9..=11), (Some(1), 0..=0), (Some(80), 9..=13)] {
        let node = Node::start().await;
        node.host.is_one_file_system.store(true, Ordering::Relaxed);
        node.host.files.lock().clear();
        // An idle master's log is synced only when Leases are renewed.
        for _ in 0..11 {
            if let Some(millis) = log_millis {
                node.monitor.disk.record_sync(Duration::from_millis(millis));
            }
            sleep(Duration::from_secs(11)).await;
        }
        let files = node.host.files.lock();
        assert!(expected.contains(&files.len()), "{log_millis:?}: {files:?}");
        assert!(files.iter().all(|is_synced| *is_synced), "{log_millis:?}: {files:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_hangs_repeatedly_is_reported_between_its_hangs() {
    let node = Node::start().await;
    for millis in [5000, 1].repeat(5) {
        node.monitor.disk.record_sync(Duration::from_millis(millis));
    }
    sleep(Duration::from_secs(20)).await;
    assert_eq!(node.monitor.problems.current().get(NodeCheck::Disk).map(|problem| problem.code), Some(Code::DiskSlow));
    node.settles(None, "").await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_node_reports_a_runtime_that_hangs() {
    let node = Node::start().await;
    node.runtime.hang(true);
    node.settles(Some(RUNTIME_STALLED), "runtime").await;

    node.runtime.hang(false);
    node.settles(None, "").await;
}

#[tokio::test(start_paused = true)]
async fn the_start_of_a_pod_counts_only_if_the_test_container_fails_too() {
    let node = Node::start().await;
    let hung = node.monitor.starts.calls.begin();
    node.monitor.starts.record(false);
    node.settles(None, "").await;

    node.runtime.fail_test_containers(Some(Error::Rejected("no cgroup".to_owned())));
    node.settles(Some(RUNTIME_NOT_READY), "no cgroup").await;

    drop(hung);
    node.runtime.fail_test_containers(None);
    node.settles(None, "").await;
}

#[tokio::test(start_paused = true)]
async fn a_runtime_that_starts_containers_is_only_busy() {
    let node = Node::start().await;
    let changes = node.monitor.problems.subscribe();
    node.runtime.hang(true);
    for _ in 0..20 {
        sleep(Duration::from_secs(10)).await;
        node.monitor.starts.record(true);
    }
    assert!(!changes.has_changed().unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_slow_test_container_is_reported_before_it_makes_the_node_not_ready() {
    let node = Node::start().await;
    node.runtime.delay_test_containers(Duration::from_secs(40));
    node.monitor.starts.record(false);

    for (seconds, code, is_sick) in
        [(25, Some(Code::RuntimeSlow), false), (10, Some(Code::RuntimeStalled), true), (10, None, false)]
    {
        sleep(Duration::from_secs(seconds)).await;
        let problems = node.monitor.problems.current();
        assert_eq!(problems.get(NodeCheck::Runtime).map(|problem| problem.code), code);
        assert_eq!((problems.is_empty(), is_machine_sick(&problems)), (code.is_none(), is_sick), "{problems:?}");
    }
}

#[test]
fn the_verdict_names_the_cause_and_not_its_effects() {
    let problems = NodeProblemRegistry::default();
    for (kind, raised, expected) in [
        (NodeCheck::Dns, Code::DNSUnreachable, None),
        (NodeCheck::Loop, Code::LoopStalled, Some(KUBELET_STALLED)),
        (NodeCheck::Runtime, Code::RuntimeStalled, Some(RUNTIME_STALLED)),
        (NodeCheck::Disk, Code::DiskFull, Some(DISK_FAILED)),
        (NodeCheck::Disk, Code::DiskStalled, Some(DISK_STALLED)),
    ] {
        problems.raise(kind, Problem::new(raised, "a message", "A remedy"));
        let health = NodeHealth { problems: problems.current(), ..NodeHealth::default() };
        assert_eq!(verdict(&health).map(|fault| fault.reason), expected);
    }
}
