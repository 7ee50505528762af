//! The health thread: it evaluates the progress of all roles, and keeps systemd's watchdog from restarting the process
//! unless a restart would help.
//!
//! **Invariant:** the thread waits for nothing that it watches: no disk, no log and no other runtime.

use std::time::Duration;

use base::health::{Progress, Registry, Stall};
use master::Check;
use problem::{Code, Problem};
use rpc::node_problems::NodeCheck;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::error::{ErrorContextExt, Result};
use crate::systemd::watchdog::Watchdog;

/// The problems that stall loops too, but that a restart does not cure.
const MACHINE_FAULTS: [Code; 4] = [Code::DiskStalled, Code::DiskFailed, Code::DiskFull, Code::RuntimeStalled];

const INTERVAL: Duration = Duration::from_secs(2);
/// The longest time that the async runtime may take to run a task that sleeps for [`INTERVAL`].
const RUNTIME_LIMIT: Duration = Duration::from_secs(15);
/// For this long, a stall does not restart a master that has not been ready yet. It may be loading a large state.
const STARTUP_GRACE: Duration = Duration::from_secs(10 * 60);

/// What the health thread watches.
pub(crate) struct Monitor {
    /// The master's problems. Those of the async runtime are added here, also on a machine without a master.
    pub master: Registry<Check>,
    /// The node's problems.
    pub node: Registry<NodeCheck>,
    /// The readiness of the master, if there is one.
    pub ready: Option<watch::Receiver<bool>>,
}

impl Monitor {
    /// Starts the thread, which also watches the caller's runtime. It runs until the result is dropped.
    ///
    /// # Errors
    /// Fails if the thread or the socket to systemd cannot be created.
    pub fn start(self) -> Result<DropGuard> {
        let watchdog = Watchdog::from_env().context("cannot set up systemd's watchdog")?;
        let watched = Handle::current();
        let stop = CancellationToken::new();
        let work = stop.clone().run_until_cancelled_owned(self.run(watched, watchdog));

        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.context("cannot start the health thread")?;
        let thread = std::thread::Builder::new().name("health".into());
        thread.spawn(move || runtime.block_on(work)).context("cannot start the health thread")?;
        Ok(stop.drop_guard())
    }

    async fn run(self, watched: Handle, watchdog: Option<Watchdog>) {
        let keep_alive = async {
            if let Some(watchdog) = watchdog {
                self.send_keep_alives(move || watchdog.keep_alive()).await;
            }
        };
        tokio::join!(
            self.master.clone().run_watcher(),
            self.node.clone().run_watcher(),
            self.probe_runtime(watched),
            keep_alive
        );
    }

    /// Keeps one task in `runtime` that needs both a worker thread and the timer. Returns when the runtime ends.
    async fn probe_runtime(&self, runtime: Handle) {
        let progress = Progress::default();
        let message = "the threads of hactl are blocked and run no tasks";
        let problem = Problem::new(Code::LoopStalled, message, "Run `systemctl restart hactl` on that machine");
        let stall = Stall { limit: RUNTIME_LIMIT, kind: Check::Task, problem };
        self.master.watch("async-runtime", &progress, stall);

        loop {
            let _pending = progress.begin();
            if runtime.spawn(async { sleep(INTERVAL).await }).await.is_err() {
                return;
            }
        }
    }

    /// Calls `send` regularly, except while the process is wedged. Never returns.
    async fn send_keep_alives(&self, send: impl Fn() -> std::io::Result<()>) {
        let started = Instant::now();
        let mut has_started = false;
        loop {
            has_started |= self.ready.as_ref().is_none_or(|ready| *ready.borrow());
            has_started |= started.elapsed() > STARTUP_GRACE;

            if has_started && let Some(cause) = self.restart_cause() {
                tracing::error!(cause, "hactl makes no progress; systemd's watchdog restarts it unless it recovers");
            } else if let Err(error) = send() {
                tracing::warn!(%error, "failed to notify systemd's watchdog");
            }
            sleep(INTERVAL).await;
        }
    }

    /// Returns the message of a stalled loop, unless a fault of the machine explains it.
    fn restart_cause(&self) -> Option<String> {
        let master = self.master.current();
        let node = self.node.current();
        let mut problems: Vec<&Problem> = master.iter().map(|(_, problem)| problem).collect();
        problems.extend(node.iter().map(|(_, problem)| problem));

        if problems.iter().any(|problem| MACHINE_FAULTS.contains(&problem.code)) {
            return None;
        }
        let stalled = problems.iter().find(|problem| problem.code == Code::LoopStalled)?;
        Some(stalled.message.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use base::health::Kind;
    use tokio::time::timeout;

    use super::*;

    fn monitor(is_ready: bool) -> Monitor {
        Monitor { master: Registry::default(), node: Registry::default(), ready: Some(watch::channel(is_ready).1) }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_loop_on_a_healthy_machine_stops_the_keep_alives() {
        for (is_ready, of_master, of_node, expected) in [
            (true, Code::TaskFailed, Code::ClockSkew, true),
            (true, Code::LoopStalled, Code::ClockSkew, false),
            (true, Code::TaskFailed, Code::LoopStalled, false),
            (true, Code::DiskStalled, Code::LoopStalled, true),
            (true, Code::LoopStalled, Code::DiskFailed, true),
            (true, Code::LoopStalled, Code::RuntimeStalled, true),
            (true, Code::LoopStalled, Code::DiskFull, true),
            (false, Code::LoopStalled, Code::LoopStalled, true),
        ] {
            let monitor = monitor(is_ready);
            monitor.master.raise(Check::TASK, Problem::new(of_master, "a fault", "Repair it"));
            monitor.node.raise(NodeCheck::TASK, Problem::new(of_node, "a fault", "Repair it"));

            let was_sent = Cell::new(false);
            let send = || {
                was_sent.set(true);
                Ok(())
            };
            timeout(INTERVAL * 3, monitor.send_keep_alives(send)).await.expect_err("it never returns");
            assert_eq!(was_sent.get(), expected, "{of_master}, {of_node}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_runtime_that_runs_no_tasks_is_a_stalled_loop() {
        let undriven = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        for (runtime, expected) in [(Handle::current(), None), (undriven.handle().clone(), Some(Code::LoopStalled))] {
            let monitor = monitor(true);
            let health = monitor.master.clone();
            timeout(RUNTIME_LIMIT * 2, monitor.run(runtime, None)).await.expect_err("it never returns");
            assert_eq!(health.current().get(Check::Task).map(|problem| problem.code), expected);
        }
        undriven.shutdown_background();
    }
}
