//! Implements a pod's sandbox as a pause container, which only holds the pod's namespaces and mounts its volumes.
//!
//! Its image is built into hactl and loaded on demand.

use super::DockerRuntime;
use crate::runtime::images::builtin::{self, BuiltinImage};
use crate::runtime::images::reference::SANDBOX_REPOSITORY;
use crate::runtime::{
    CgroupResources, ContainerConfig, Error, PidNamespaceMode, PodSandboxConfig, RunSandboxError, RuntimeService,
    SandboxStartHook,
};

const PROGRAM_NAME: &str = "pause";
const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// Returns the pause image: `hactl.local/sandbox:<hash of the program>`.
pub(super) fn image() -> BuiltinImage {
    let name = format!("{SANDBOX_REPOSITORY}:{}", &builtin::digest(PROGRAM)[..12]);
    BuiltinImage { name, program: PROGRAM_NAME, bytes: PROGRAM, serves_http: false }
}

/// Returns the settings of a sandbox's pause container that any container has.
pub(super) fn container_config(sandbox: &PodSandboxConfig, image: String) -> ContainerConfig {
    ContainerConfig {
        name: sandbox.name.clone(),
        image,
        labels: sandbox.labels.clone(),
        processes: if sandbox.host_pid { PidNamespaceMode::Host } else { PidNamespaceMode::Private },
        host_ipc: sandbox.host_ipc,
        resources: CgroupResources { cpu_shares: sandbox.cpu_shares, ..CgroupResources::default() },
        cgroup_parent: sandbox.cgroup_parent.clone(),
        runtime_handler: sandbox.runtime_handler.clone(),
        ..ContainerConfig::default()
    }
}

/// Recognizes the failures of a sandbox's network, for which Docker has no distinct error codes.
fn classify(error: Error) -> Error {
    match error {
        Error::NotFound(message) if message.contains("network") => Error::NetworkMissing(message),
        error if error.to_string().contains("Address already in use") => Error::AddressInUse(error.to_string()),
        error => error,
    }
}

impl DockerRuntime {
    /// Creates and starts the sandbox's pause container. Returns its ID.
    pub(super) async fn run_pause_container(
        &self,
        sandbox: &PodSandboxConfig,
        before_start: Option<SandboxStartHook<'_>>,
    ) -> Result<String, RunSandboxError> {
        let id = self.create_pause_container(sandbox).await?;
        if let Some(hook) = before_start {
            hook(id.clone()).await.map_err(RunSandboxError::Prepare)?;
        }
        let start = async {
            self.start_container(&id).await?;
            self.check_handler(&sandbox.runtime_handler, &id, PROGRAM_NAME).await
        };
        if let Err(error) = start.await {
            // Best effort: remove the failed sandbox so that it does not block the next attempt.
            let _ = self.remove_container(&id).await;
            return Err(RunSandboxError::Start(classify(error)));
        }
        Ok(id)
    }

    /// Creates the sandbox's pause container. The image is looked for only the first time, and after it was removed.
    async fn create_pause_container(&self, sandbox: &PodSandboxConfig) -> Result<String, RunSandboxError> {
        let image = image();
        let mut spec = container_config(sandbox, image.name.clone());
        spec.image_id.clone_from(&self.pause_image_id.lock());
        if spec.image_id.is_some() {
            match self.create(&spec, sandbox).await.map_err(classify) {
                Err(Error::NotFound(_)) => {}
                created => return created.map_err(RunSandboxError::Create),
            }
        }

        let image_id = image.load(self).await.map_err(RunSandboxError::Prepare)?;
        *self.pause_image_id.lock() = Some(image_id.clone());
        spec.image_id = Some(image_id);
        self.create(&spec, sandbox).await.map_err(|error| RunSandboxError::Create(classify(error)))
    }
}
