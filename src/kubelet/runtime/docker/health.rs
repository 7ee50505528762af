//! Checks the parts of Docker that a ping does not reach: containerd, the OCI runtime and the network controller.

use std::time::Duration;

use bollard::query_parameters as query;

use super::{DockerRuntime, pause};
use crate::runtime::{ContainerConfig, Error, ExecResult, Result, RuntimeService, label, short_hash};

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
/// No test container is created while this many cannot be removed.
const MAX_LEFTOVERS: usize = 8;
/// The exit codes that Docker reports for an exec command that it could not start, depending on version and cause.
const EXEC_NOT_STARTED: [i64; 3] = [126, 127, 128];

/// Turns the result of a command that could not start into `Unavailable`. With containerd too, such a probe has no
/// result, even if its program is missing (kubernetes/kubernetes#106682).
///
/// Docker reports its own error as the command's output.
pub(super) fn classify_exec(exec: ExecResult) -> Result<ExecResult> {
    let is_own_error = exec.output.starts_with("OCI runtime exec failed") || exec.output.contains("containerd.sock");
    if EXEC_NOT_STARTED.contains(&exec.code) && is_own_error {
        return Err(Error::Unavailable(exec.output));
    }
    Ok(exec)
}

impl DockerRuntime {
    /// Implements [`RuntimeService::check_components`].
    pub(super) async fn query_components(&self) -> Result<()> {
        let client = self.client().await?;
        // This hangs if the network controller is deadlocked (moby/moby#46661).
        let options = query::ListNetworksOptions { filters: Some(self.own_filter(None)) };
        client.list_networks(Some(options)).await.map_err(|e| self.error(e))?;

        // Docker calls containerd and runs the OCI runtime for their versions, and omits a component that fails.
        let version = client.version().await.map_err(|e| self.error(e))?;
        let names = Vec::from_iter(version.components.iter().flatten().map(|component| component.name.as_str()));
        let has_oci_runtime = names.iter().any(|name| !matches!(*name, "Engine" | "containerd" | "docker-init"));
        if names.contains(&"containerd") && has_oci_runtime {
            return Ok(());
        }
        Err(Error::Rejected(format!("only these components of Docker respond: {}", names.join(", "))))
    }

    /// Implements [`RuntimeService::run_test_container`] with the pause image, in the host's network.
    pub(super) async fn test_pause_container(&self) -> Result<()> {
        self.remove_leftovers().await?;

        let image = pause::image();
        let image_id = Some(image.load(self).await?);
        let prefix = short_hash(&self.cluster_id, &self.node_uid);
        // With a pod UID, a container that a crash has left is removed like an orphaned pod.
        let labels = [label::POD_UID, label::CONTAINER].map(|name| (name.to_owned(), label::TEST.to_owned()));
        let spec = ContainerConfig {
            name: format!("{prefix}_TEST_{:08x}", rand::random::<u32>()),
            image: image.name,
            image_id,
            labels: labels.into(),
            ..ContainerConfig::default()
        };

        let id = self.create_container(&spec).await?;
        let started = self.start_container(&id).await;
        self.remove_test_container(&id).await;
        started
    }

    async fn remove_leftovers(&self) -> Result<()> {
        let filters = Some(self.own_filter(Some((label::CONTAINER, label::TEST))));
        let options = query::ListContainersOptions { all: true, filters, ..Default::default() };
        let listed = self.client().await?.list_containers(Some(options)).await.map_err(|e| self.error(e))?;

        let ids = Vec::from_iter(listed.into_iter().filter_map(|container| container.id));
        let removals = Vec::from_iter(ids.iter().map(|id| self.remove_test_container(id)));
        futures::future::join_all(removals).await;
        if ids.len() >= MAX_LEFTOVERS {
            return Err(Error::Rejected("Docker does not remove earlier test containers; restart it".to_owned()));
        }
        Ok(())
    }

    /// Removes a container in one call, which Docker continues after the timeout. The next test retries a failure.
    async fn remove_test_container(&self, id: &str) {
        let removal = async {
            let options = query::RemoveContainerOptions { force: true, ..Default::default() };
            self.client_for(id).await?.remove_container(id, Some(options)).await.map_err(|e| self.error(e))
        };
        let result = tokio::time::timeout(REMOVAL_TIMEOUT, removal).await;
        if !matches!(result, Ok(Ok(()) | Err(Error::NotFound(_)))) {
            tracing::warn!(id, ?result, "failed to remove a test container");
        }
    }
}
