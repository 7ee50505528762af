//! The tasks that run beside one openraft instance.
//!
//! **Invariant:** a task that ends while openraft runs fails the instance, which the supervisor then replaces.

use base::health::Registry;
use base::task::{Failure, Supervisor, Tasks};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

use crate::raft::types::RaftHandle;

/// The tasks of one instance. Dropping it drops them.
pub struct InstanceTasks {
    group: Mutex<Tasks>,
    supervisor: Supervisor,
    raft: RaftHandle,
}

impl InstanceTasks {
    /// Creates an empty group for `raft`.
    pub fn new(raft: RaftHandle) -> Self {
        // A failure reaches the status as the reason why the instance was closed, so nothing reads this registry.
        let group = Tasks::new(&CancellationToken::new(), &Registry::<()>::default());
        let supervisor = Supervisor::clone(&group);
        Self { group: Mutex::new(group), supervisor, raft }
    }

    /// Starts a task on the current runtime. It may return only after openraft has stopped.
    pub fn essential(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let metrics = self.raft.metrics();
        self.supervisor.essential(name, async move {
            task.await;

            // openraft's own error is then the reason, and the task has not failed.
            let is_stopped = metrics.borrow_watched().running_state.is_err();
            if is_stopped {
                std::future::pending::<()>().await;
            }
        });
    }

    /// Waits until a task panics or returns early.
    pub async fn failed(&self) -> Failure {
        self.group.lock().await.failed().await
    }
}
