//! Selects the container runtime of a node.

use std::sync::Arc;

use super::docker::DockerRuntime;
use super::services::ContainerRuntimeServices;

pub use super::docker::remove_log_files;

/// Returns the services of the runtime at `endpoint`, or at its default socket if that is empty. They see only what
/// belongs to this cluster and node. The connection is opened on the first call.
pub fn connect(endpoint: &str, cluster_id: &str, node_uid: &str) -> ContainerRuntimeServices {
    ContainerRuntimeServices::new(Arc::new(DockerRuntime::new(endpoint, cluster_id, node_uid)))
}
