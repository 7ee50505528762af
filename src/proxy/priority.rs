//! Runs work with short timeouts on a thread of its own, so that a busy process is not mistaken for a failed one.

use std::io;
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures::FutureExt as _;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

/// Nice value of the thread: 0 is the default priority and -20 the highest.
const NICE: i32 = -10;

/// Polls `work` on a new thread called `name`, with a single-threaded runtime. With root or `CAP_SYS_NICE`, the thread
/// has a raised priority, which threads and processes that `work` starts inherit. `work` must create its own sockets
/// and timers, because they are driven by the runtime that created them.
///
/// Returns when `work` ends, or after logging that the thread cannot start. Dropping the future cancels `work` at its
/// next await point, without waiting for that.
///
/// # Panics
/// Resumes a panic of `work`.
pub async fn run(name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let (mut sender, outcome) = oneshot::channel();
    let supervised = async move {
        let result = tokio::select! {
            biased;
            () = sender.closed() => return,
            result = AssertUnwindSafe(work).catch_unwind() => result,
        };
        // The caller may have been cancelled meanwhile.
        let _ = sender.send(result);
    };

    let thread = std::thread::Builder::new().name(name.into()).spawn(move || {
        raise_priority();
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(supervised),
            Err(error) => tracing::error!(%error, thread = name, "failed to start a runtime"),
        }
    });
    if let Err(error) = thread {
        tracing::error!(%error, thread = name, "failed to start a thread");
    }

    if let Ok(Err(panic)) = outcome.await {
        resume_unwind(panic);
    }
}

fn raise_priority() {
    // SAFETY: the call takes no pointers. On Linux, the id 0 selects only the calling thread.
    if unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICE) } != 0 {
        let error = io::Error::last_os_error();
        tracing::debug!(%error, "failed to set thread priority");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "on thread worker")]
    async fn a_panic_reaches_the_caller() {
        run("worker", async { panic!("on thread {}", std::thread::current().name().unwrap()) }).await;
    }

    #[tokio::test]
    async fn dropping_the_future_cancels_the_work() {
        let (mut sender, dropped) = oneshot::channel::<()>();
        assert!(run("worker", async move { sender.closed().await }).now_or_never().is_none());
        assert!(dropped.await.is_err());
    }
}
