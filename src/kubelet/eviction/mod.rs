//! Stops a pod that the node has decided to fail, and waits until it has stopped.
//!
//! `pressure` and `limits` decide which pods to evict.

pub(crate) mod limits;
mod persistent;
pub(crate) mod pressure;
pub(crate) mod relief;

use std::time::Duration;

use tokio::time::Instant;

use crate::runtime::{self, RuntimeContainer, RuntimeContainerState, RuntimeService};
use crate::store::Store;
use crate::store::pod_failure::PodFailure;

/// Time beyond its grace period that a pod may take to stop before its containers are killed without its worker.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Evicts a pod and waits until its containers have stopped.
///
/// # Errors
/// Fails if a call to the container runtime fails.
pub async fn evict(runtime: &dyn RuntimeService, store: &Store, uid: &str, message: String) -> runtime::Result<()> {
    tracing::warn!(pod = uid, message, "evicting pod");
    fail_pod(runtime, store, uid, PodFailure::evicted(message)).await
}

/// Counts an eviction for a signal of Kubernetes' eviction manager, such as `memory.available`.
pub fn count(signal: &'static str) {
    metrics::counter!("kubelet_evictions", "eviction_signal" => signal).increment(1);
}

/// Asks the pod's worker to fail the pod, and waits until the containers have stopped and their final states are
/// recorded.
///
/// # Errors
/// Fails if a call to the container runtime fails.
pub async fn fail_pod(
    runtime: &dyn RuntimeService,
    store: &Store,
    uid: &str,
    failure: PodFailure,
) -> runtime::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(failure.grace_seconds.unsigned_abs()) + STOP_TIMEOUT;
    store.request_pod_failure(uid, failure);
    loop {
        let containers = runtime.list_containers(Some(uid)).await?;
        let has_stopped = !containers.iter().any(is_running_app) && store.pod_checkpoint(uid).is_terminated();
        if containers.is_empty() || has_stopped {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return kill_containers(runtime, uid).await;
        }
        tokio::time::sleep(STOP_POLL_INTERVAL).await;
    }
}

/// Kills the pod's running containers, except its sandbox, without its worker.
///
/// # Errors
/// Fails if a call to the container runtime fails.
pub async fn kill_containers(runtime: &dyn RuntimeService, uid: &str) -> runtime::Result<()> {
    let mut containers = runtime.list_containers(Some(uid)).await?;
    containers.retain(is_running_app);
    for container in containers {
        runtime.signal_container(&container.id, "SIGKILL").await?;
    }
    Ok(())
}

/// Returns whether a container runs and is not a sandbox.
pub fn is_running_app(container: &RuntimeContainer) -> bool {
    container.state == RuntimeContainerState::Running && !container.is_sandbox()
}
