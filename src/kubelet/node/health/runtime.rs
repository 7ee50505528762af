//! Checks that the container runtime completes work.
//!
//! A cheap call to its components runs regularly. A test container is started only on suspicion: when the starts of
//! pods hang or fail and none succeeds, or when the cheap call begins to fail.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::health::{Progress, Stall};
use futures::future::BoxFuture;
use problem::{Code, Problem};
use rpc::node_problems::NodeCheck;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use super::Monitor;
use crate::runtime::{ContainerRuntimeConventions, Error, Result, RuntimeService};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_secs(8);
const STALL_LIMIT: Duration = Duration::from_secs(18);
/// Replaces [`STALL_LIMIT`] for a test container, which takes several calls and runs when the runtime is busiest.
const TEST_STALL_LIMIT: Duration = Duration::from_secs(30);
/// The age at which a start is suspicious, and the time for which a successful one removes all suspicion.
const SUSPICION_DELAY: Duration = Duration::from_secs(6);
/// The pause after a test container, which limits the work that one broken pod causes.
const TEST_INTERVAL: Duration = Duration::from_secs(20);
/// The number of test containers that must fail in a row. One can lose its image to the garbage collector.
const MAX_FAILURES: u32 = 3;
/// The number of disk syncs that a test container may wait for, including those of concurrent starts.
const SYNCS_PER_TEST: u32 = 200;
/// The same for a query, which writes nothing but may wait for a lock.
const SYNCS_PER_QUERY: u32 = 50;
/// The most time that a slow disk adds to [`STALL_LIMIT`].
const MAX_DISK_GRACE: Duration = Duration::from_secs(80);

type Call<T> = for<'r> fn(&'r dyn RuntimeService) -> BoxFuture<'r, Result<T>>;

/// Records how the container starts of the node's pods progress.
#[derive(Default)]
pub struct StartTracker {
    /// The calls in flight that create or start a container.
    pub calls: Progress,
    has_failed: AtomicBool,
    last_success: watch::Sender<Option<Instant>>,
}

impl StartTracker {
    /// Records the result of an attempt to start a sandbox or a container.
    pub fn record(&self, has_started: bool) {
        self.has_failed.store(!has_started, Ordering::Relaxed);
        if has_started {
            self.last_success.send_replace(Some(Instant::now()));
        }
    }

    fn is_suspicious(&self) -> bool {
        let is_working = self.last_success.borrow().is_some_and(|at| at.elapsed() < SUSPICION_DELAY);
        !is_working && (self.has_failed.load(Ordering::Relaxed) || self.calls.age() >= SUSPICION_DELAY)
    }
}

/// Returns a problem that a restart of the runtime may cure.
fn fault(monitor: &Monitor, code: Code, message: &str) -> Problem {
    let ContainerRuntimeConventions { daemon, name, .. } = monitor.runtime.profile();
    let remedy = format!(
        "Check the logs of the {daemon} and of containerd (`journalctl -u {name} -u containerd`) and restart them"
    );
    Problem::new(code, message, remedy)
}

/// The calls of one kind, and the time that they may take.
struct Calls {
    progress: Progress,
    limit: Duration,
    syncs: u32,
}

/// The state of the runtime's checks.
pub(super) struct Checker<'a> {
    monitor: &'a Monitor,
    /// Receives the runtime's storage directories.
    dirs: watch::Sender<Vec<PathBuf>>,
    disk_latency: watch::Receiver<Duration>,
    /// Requests a new measurement of `disk_latency`.
    disk_requests: &'a Notify,
    queries: Calls,
    tests: Calls,
    /// The result of the last check of the components.
    components: Result<()>,
    /// The number of test containers that have failed in a row.
    failures: u32,
}

impl<'a> Checker<'a> {
    pub(super) fn new(
        monitor: &'a Monitor,
        dirs: watch::Sender<Vec<PathBuf>>,
        disk_latency: watch::Receiver<Duration>,
        disk_requests: &'a Notify,
    ) -> Self {
        let problem = fault(monitor, Code::RuntimeStalled, "the container runtime completes no work");
        let stall = Stall { limit: STALL_LIMIT, kind: NodeCheck::Runtime, problem };

        let queries = Calls { progress: Progress::default(), limit: STALL_LIMIT, syncs: SYNCS_PER_QUERY };
        let tests = Calls { progress: Progress::default(), limit: TEST_STALL_LIMIT, syncs: SYNCS_PER_TEST };
        monitor.problems.watch("runtime queries", &queries.progress, stall.clone());
        monitor.problems.watch("test container", &tests.progress, Stall { limit: tests.limit, ..stall });

        let message = format!("the container runtime takes more than {} s to start a container", STALL_LIMIT.as_secs());
        let problem = Problem::new(Code::RuntimeSlow, message, "Reduce the load on the machine's CPUs and disks");
        let slow = Stall { limit: STALL_LIMIT, kind: NodeCheck::Runtime, problem };
        monitor.problems.watch("test container delay", &tests.progress, slow);

        // A task that failed may have left it raised.
        monitor.problems.clear(NodeCheck::Runtime);
        Self { monitor, dirs, disk_latency, disk_requests, queries, tests, components: Ok(()), failures: 0 }
    }

    pub(super) async fn run(mut self) {
        let mut next_check = Instant::now();
        let mut next_test = Instant::now();
        loop {
            // A node that is not Ready gets no pods, so it continues to test until it has recovered.
            let is_suspicious = self.failures > 0 || self.monitor.starts.is_suspicious();
            let is_test_due = is_suspicious && next_test <= Instant::now();

            // The query precedes each test, because it finds a component that hangs sooner.
            let mut is_broken = false;
            if is_test_due || next_check <= Instant::now() {
                is_broken = self.check_components().await;
                next_check = Instant::now() + CHECK_INTERVAL;
            }

            if is_broken || is_test_due {
                self.test_start().await;
                let is_undecided = (1..MAX_FAILURES).contains(&self.failures);
                next_test = Instant::now() + if is_undecided { POLL_INTERVAL } else { TEST_INTERVAL };
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the runtime reports a fault that it did not report at the last check.
    async fn check_components(&mut self) -> bool {
        // A runtime that was unavailable may have been moved to another disk.
        let needs_dirs = self.dirs.borrow().is_empty() || matches!(self.components, Err(Error::Unavailable(_)));
        if needs_dirs && let Ok(info) = self.call(&self.queries, |runtime| runtime.version()).await {
            let dirs = [info.root_dir].into_iter().chain(info.data_dir).map(PathBuf::from);
            self.dirs.send_replace(dirs.filter(|dir| dir.is_absolute()).collect());
        }

        let result = self.call(&self.queries, |runtime| runtime.check_components()).await;
        let is_new_fault = matches!(result, Err(Error::Rejected(_))) && result != self.components;
        self.components = result;
        is_new_fault
    }

    /// Updates the disk's latency, on which the time limit of a test container depends.
    async fn measure_disk(&mut self) {
        self.disk_latency.mark_unchanged();
        self.disk_requests.notify_one();
        if tokio::time::timeout(base::disk_latency::SATURATED, self.disk_latency.changed()).await.is_err() {
            tracing::debug!("the disk check is late; using the previous latency for the test container");
        }
    }

    async fn test_start(&mut self) {
        self.measure_disk().await;
        let Monitor { starts, problems, .. } = self.monitor;
        starts.has_failed.store(false, Ordering::Relaxed);

        let result = self.call(&self.tests, |runtime| runtime.run_test_container()).await;
        match result {
            // The pod manager reports a runtime that cannot be reached.
            Ok(()) | Err(Error::Unavailable(_)) => {
                self.failures = 0;
                problems.clear(NodeCheck::Runtime);
            }
            Err(error) => {
                tracing::warn!(%error, "failed to start a test container");
                self.failures = self.failures.saturating_add(1);
                // Raised only once, because each error names another container.
                if self.failures == MAX_FAILURES {
                    let message = format!("the container runtime cannot start any container: {error}");
                    problems.raise(NodeCheck::Runtime, fault(self.monitor, Code::ContainerRuntimeNotReady, &message));
                }
            }
        }
    }

    /// Makes a call that counts as unfinished work. A timeout does not finish the work, so the call is then repeated.
    async fn call<T>(&self, calls: &Calls, call: Call<T>) -> Result<T> {
        let attempts = async {
            loop {
                let started = Instant::now();
                let result = call(self.monitor.runtime.as_ref()).await;
                if result.is_ok() || started.elapsed() <= calls.limit {
                    return result;
                }
            }
        };
        let mut attempts = std::pin::pin!(attempts);

        loop {
            tokio::select! {
                biased;
                result = &mut attempts => return result,
                () = self.wait_for_progress(calls) => {}
            }
        }
    }

    /// Keeps work unfinished until a pod's container starts, which shows that the runtime is only busy.
    async fn wait_for_progress(&self, calls: &Calls) {
        let mut successes = self.monitor.starts.last_success.subscribe();
        let disk_time = self.disk_latency.borrow().saturating_mul(calls.syncs);
        sleep(disk_time.saturating_sub(STALL_LIMIT).min(MAX_DISK_GRACE)).await;

        let _pending = calls.progress.begin();
        // A runtime whose network is deadlocked still restarts containers, which must not end a reported stall.
        if tokio::time::timeout(calls.limit, successes.changed()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
