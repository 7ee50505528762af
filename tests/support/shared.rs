//! Clusters that the tests of one program share, each test in its own namespace.
//!
//! A cluster starts with its first test, and is removed when it is idle or the program exits. If the program is killed,
//! the lab's watchdog removes it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::LocalTestCluster;
use super::tools::TestToolsImage;

/// The time after which an unused cluster has taken about as much CPU time as starting a new one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The running clusters, by their numbers of masters and nodes.
static CLUSTERS: Mutex<BTreeMap<(usize, usize), SharedCluster>> = Mutex::new(BTreeMap::new());
/// Whether a test has failed on one of them, so that their logs must stay.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

struct SharedCluster {
    local: LocalTestCluster,
    last_used: Instant,
    /// Keeps the image from being replaced under a running node.
    _tools: Option<TestToolsImage>,
}

impl SharedCluster {
    fn start(masters: usize, nodes: usize) -> Self {
        // Statics are never dropped, and libtest has no hook for the end of a run.
        // SAFETY: the handler is a function of this program, and does not call `exit`.
        let status = unsafe { libc::atexit(remove_clusters) };
        assert_eq!(status, 0, "failed to register the exit handler");

        let tools = (nodes > 0).then(TestToolsImage::load);
        let local = LocalTestCluster::up(masters, nodes);
        std::thread::spawn(move || remove_when_idle((masters, nodes)));
        Self { local, last_used: Instant::now(), _tools: tools }
    }

    fn stop(&self) {
        if let Err(error) = self.local.lab.stop(HAS_FAILED.load(Ordering::SeqCst)) {
            eprintln!("failed to remove the shared cluster: {error:#}");
        }
    }
}

fn remove_when_idle(size: (usize, usize)) {
    loop {
        std::thread::sleep(Duration::from_secs(1));
        // The lock also keeps the program from exiting during the removal.
        let mut clusters = CLUSTERS.lock();
        let Some(cluster) = clusters.get_mut(&size) else { return };
        if Arc::strong_count(&cluster.local.lab) > 1 {
            cluster.last_used = Instant::now();
        } else if cluster.last_used.elapsed() > IDLE_TIMEOUT {
            cluster.stop();
            clusters.remove(&size);
            return;
        }
    }
}

extern "C" fn remove_clusters() {
    let clusters = std::mem::take(&mut *CLUSTERS.lock());
    for cluster in clusters.into_values() {
        cluster.stop();
    }
}

impl LocalTestCluster {
    /// Creates `namespace` in the program's shared cluster of this size, whose nodes have the tools image. The test
    /// must inject no fault, and change nothing that another test can observe.
    pub fn shared(masters: usize, nodes: usize, namespace: &'static str) -> TestNamespace {
        let mut clusters = CLUSTERS.lock();
        let cluster = clusters.entry((masters, nodes)).or_insert_with(|| SharedCluster::start(masters, nodes));
        let kubeconfig = cluster.local.create_namespace(namespace);
        let local = Self { lab: cluster.local.lab.clone(), kubeconfig, environment: Vec::new() };

        let test = TestNamespace { local, name: namespace };
        std::fs::create_dir_all(test.work_dir()).expect("a directory");
        test
    }
}

/// A shared cluster whose kubeconfig selects one test's namespace. Dropping it deletes the namespace, unless the test
/// has failed.
pub struct TestNamespace {
    local: LocalTestCluster,
    name: &'static str,
}

impl TestNamespace {
    /// Returns a directory for the files of this test alone.
    pub fn work_dir(&self) -> PathBuf {
        self.dir().join("tests").join(self.name)
    }
}

impl std::ops::Deref for TestNamespace {
    type Target = LocalTestCluster;

    fn deref(&self) -> &LocalTestCluster {
        &self.local
    }
}

impl Drop for TestNamespace {
    fn drop(&mut self) {
        if std::thread::panicking() {
            HAS_FAILED.store(true, Ordering::SeqCst);
            self.lab.print_logs();
            return;
        }
        self.kubectl(&["delete", "namespace", self.name, "--wait=false"]);
        // Wait for the pods, because the test may remove their image next.
        self.kubectl(&["delete", "pods", "--all", "--now", "--timeout=180s"]);
    }
}
