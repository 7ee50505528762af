//! Runs blocking storage calls: on threads for a real disk, or as tasks for a simulated disk that never blocks. The
//! latter lets a whole cluster run on one thread.

use std::thread::JoinHandle;

use base::task;

use crate::Error;

/// Selects where blocking storage calls run: on separate threads or on the current Tokio runtime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockingExecutor {
    /// Calls run on blocking threads, and workers on dedicated threads.
    #[default]
    Threads,
    /// Calls run inline, and workers as Tokio tasks. Only for storage that never blocks.
    Tasks,
}

/// Join handle of a long-running storage worker.
pub enum WorkerHandle {
    /// A worker on a dedicated thread.
    Thread(JoinHandle<()>),
    /// A worker that runs as a Tokio task.
    Task(tokio::task::JoinHandle<()>),
}

impl BlockingExecutor {
    /// Runs one blocking call and returns its result.
    pub async fn call<T: Send + 'static>(self, call: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        match self {
            Self::Threads => {
                let result = task::catch_panic("storage", "blocking call", task::blocking(call)).await;
                result.map_err(|panic| Error::Stopped(panic.to_string()))
            }
            Self::Tasks => Ok(call()),
        }
    }

    /// Starts a long-running worker that blocks repeatedly. On a thread it has no Tokio runtime, so it may only await
    /// channels. The caller must watch for its end.
    pub fn start(
        self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> Result<WorkerHandle, Error> {
        Ok(match self {
            Self::Threads => {
                let thread = std::thread::Builder::new().name(name.into());
                WorkerHandle::Thread(thread.spawn(move || futures::executor::block_on(work))?)
            }
            Self::Tasks => WorkerHandle::Task(task::spawn(name, work)),
        })
    }
}

impl WorkerHandle {
    /// Waits until the worker has finished.
    pub async fn join(self) {
        // Ignore the result: a panic has already been printed.
        match self {
            Self::Thread(thread) => {
                let _ = task::blocking(move || thread.join()).await;
            }
            Self::Task(task) => {
                let _ = task.await;
            }
        }
    }
}
