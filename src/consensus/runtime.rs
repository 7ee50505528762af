//! The dedicated thread for consensus and the peer port, so that nothing else in the process delays a heartbeat.
//!
//! The runtime is single-threaded, so tasks wake each other without a system call, which is most of an idle member's
//! work. With root or `CAP_SYS_NICE`, the thread gets a higher priority than the other threads of its process and
//! cgroup. Otherwise RocksDB compactions on all cores could starve it until the leader lease expires.

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// Name of the consensus thread and of its blocking threads.
pub const NAME: &str = "hactl-consensus";
/// Maximum number of blocking threads, which open, read and measure files.
const BLOCKING_THREADS: usize = 4;
/// Nice value of the consensus thread: 0 is the default priority and -20 the highest.
const NICE: i32 = -10;

/// The dedicated Tokio runtime for consensus. Dropping it cancels all its tasks.
pub struct RaftTokioRuntime {
    handle: Handle,
    /// Dropping this sender stops the runtime; no value is ever sent.
    running: oneshot::Sender<()>,
    /// Closed once all tasks of the runtime have been dropped.
    stopped: oneshot::Receiver<()>,
}

impl RaftTokioRuntime {
    /// Spawns the consensus thread with its runtime.
    pub fn start() -> Result<Self, std::io::Error> {
        let runtime = Builder::new_current_thread()
            .max_blocking_threads(BLOCKING_THREADS)
            // Threads inherit their priority. Reset it for blocking threads and those they spawn, such as compactions.
            .on_thread_start(|| set_thread_priority(0))
            .thread_name(NAME)
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        let (running, ended) = oneshot::channel();
        let (left, over) = oneshot::channel::<()>();
        std::thread::Builder::new().name(NAME.into()).spawn(move || {
            set_thread_priority(NICE);
            let _ = runtime.block_on(ended);
            runtime.shutdown_background();
            drop(left);
        })?;
        Ok(Self { handle, running, stopped: over })
    }

    /// Returns a handle for spawning tasks on the consensus runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Stops the runtime and waits until all its tasks have been dropped.
    pub async fn shutdown(self) {
        drop(self.running);
        let _ = self.stopped.await;
    }
}

/// Sets the nice value of the current thread.
fn set_thread_priority(value: i32) {
    if let Err(error) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), value) {
        tracing::debug!(%error, value, "failed to set thread priority");
    }
}
