//! Tells `hactl doctor`, `cluster init` and `join` whether a Docker Engine can run a node's pods.

use bollard::models::{LocalNodeState, SystemInfo, SystemVersion};
use futures::future::BoxFuture;

use super::{DockerRuntime, engine};
use crate::runtime::Result;
use crate::util::blocking;

/// The result of checking whether a Docker Engine can run pods. Each message gives the cause and the fix.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DockerPreflightReport {
    /// Reasons why pods cannot run.
    pub errors: Vec<String>,
    /// Features that will not work.
    pub warnings: Vec<String>,
    /// Whether Docker pulls images through a proxy or a registry mirror.
    pub has_proxy: bool,
    /// The engine's version, such as `28.1.0`.
    pub version: String,
    /// The version of runc, such as `1.1.5+ds1`. `None` if the default runtime has another name.
    pub runc_version: Option<String>,
    /// The storage driver, such as `overlay2`.
    pub storage_driver: String,
    /// The cgroup driver, such as `systemd`.
    pub cgroup_driver: String,
    /// Whether containers keep running while the engine restarts.
    pub has_live_restore: bool,
    /// Whether the engine is a member of a Swarm, even a locked or broken one.
    pub is_in_swarm: bool,
    /// The directory that holds images and writable layers.
    pub storage_dir: String,
}

impl DockerRuntime {
    /// Checks whether the Docker Engine can run pods, without changing it.
    ///
    /// # Errors
    /// Fails if Docker cannot be reached.
    pub fn preflight(&self) -> BoxFuture<'_, Result<DockerPreflightReport>> {
        Box::pin(async {
            let client = self.client().await?;
            let info = client.info().await.map_err(|error| self.error(error))?;
            let version = client.version().await.map_err(|error| self.error(error))?;
            let described = blocking::call(move || report(&info, &version)).await;
            described.map_err(|error| self.unavailable(&error))
        })
    }
}

/// Evaluates the engine's description. Blocks.
fn report(info: &SystemInfo, version: &SystemVersion) -> DockerPreflightReport {
    let mut errors = Vec::from_iter(engine::unsupported(info).map(|problem| problem.to_string()));
    if info.operating_system.as_deref().is_some_and(|name| name.contains("Docker Desktop")) {
        errors.push(
            "Docker Desktop runs containers in a virtual machine whose network and files hactl cannot reach; install Docker Engine \
             and select it with --docker-host"
                .to_owned(),
        );
    }
    let mut warnings = Vec::new();
    if info.memory_limit == Some(false) {
        warnings.push(
            "the memory cgroup controller is off, so memory limits are not enforced; add `cgroup_enable=memory` to the kernel's \
             command line"
                .to_owned(),
        );
    }
    let has_mirror =
        info.registry_config.as_ref().and_then(|config| config.mirrors.as_ref()).is_some_and(|all| !all.is_empty());
    let swarm = info.swarm.as_ref().and_then(|swarm| swarm.local_node_state.as_ref());
    let runc = version.components.iter().flatten().find(|component| component.name == "runc");
    DockerPreflightReport {
        errors,
        warnings,
        has_proxy: has_mirror || info.https_proxy.as_ref().is_some_and(|url| !url.is_empty()),
        version: info.server_version.clone().unwrap_or_default(),
        runc_version: runc.map(|runc| runc.version.clone()),
        storage_driver: info.driver.clone().unwrap_or_default(),
        cgroup_driver: info.cgroup_driver.as_ref().map(ToString::to_string).unwrap_or_default(),
        has_live_restore: info.live_restore_enabled == Some(true),
        is_in_swarm: !matches!(swarm, None | Some(LocalNodeState::EMPTY | LocalNodeState::INACTIVE)),
        storage_dir: engine::storage_dir(info),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_engine_that_cannot_run_pods_is_an_error() {
        let report = |info: &SystemInfo| report(info, &SystemVersion::default());
        assert_eq!(report(&SystemInfo::default()), DockerPreflightReport::default());
        let info = SystemInfo {
            operating_system: Some("Docker Desktop".into()),
            memory_limit: Some(false),
            ..Default::default()
        };
        assert_eq!((report(&info).errors.len(), report(&info).warnings.len()), (1, 1));
    }
}
