//! Measures the speed of Docker itself for `hactl-bench pods`.

use futures::future::{BoxFuture, try_join_all};

use super::{DockerRuntime, pause};
use crate::runtime::images::builtin;
use crate::runtime::network::{self, BENCHMARK_SUBNET};
use crate::runtime::{
    ContainerConfig, Error, PodBridgeConfig, PodNetwork, PodSandboxConfig, Result, RuntimeService, SandboxNetwork,
    label, short_hash,
};

/// Starts pods with the minimal Docker calls and no kubelet, as a benchmark baseline. Uses its own bridge and labels.
pub struct DockerBaseline {
    docker: DockerRuntime,
    bridge: PodBridgeConfig,
    image: String,
}

impl DockerBaseline {
    /// Loads the images and creates the bridge for the baseline.
    ///
    /// # Errors
    /// Fails if `image` is not built into hactl or a Docker call fails.
    pub fn connect<'a>(docker_host: &'a str, image: &'a str) -> BoxFuture<'a, Result<Self>> {
        const OWNER: &str = "bench";
        Box::pin(async move {
            let docker = DockerRuntime::new(docker_host, OWNER, OWNER);
            let bridge = network::bridge(OWNER, &short_hash(OWNER, OWNER), BENCHMARK_SUBNET);
            pause::image().load(&docker).await?;
            let sample = builtin::sample(image);
            sample.ok_or_else(|| Error::NotFound(format!("no image {image} in this binary")))?.load(&docker).await?;
            docker.ensure_bridge(&bridge).await?;
            let baseline = Self { docker, bridge, image: image.to_owned() };
            // Remove containers left over from a run that was killed.
            baseline.clear().await?;
            Ok(baseline)
        })
    }

    /// Creates and starts a sandbox and one container. `number` must be unique and below 250.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub fn start(&self, number: u32) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let name = |container: &str| format!("{}_{number}_{container}", self.bridge.name);
            let address = (u32::from(BENCHMARK_SUBNET.network()) + 2 + number).into();
            let network = Some(SandboxNetwork { bridge: self.bridge.name.clone(), address });
            let sandbox = PodSandboxConfig { name: name(label::SANDBOX), network, ..PodSandboxConfig::default() };
            let id = self.docker.run_pod_sandbox(&sandbox, None).await.map_err(|error| error.cause().clone())?;

            let image = self.image.clone();
            let app = ContainerConfig { name: name("app"), image, sandbox_id: Some(id), ..ContainerConfig::default() };
            let id = self.docker.create_container(&app).await?;
            self.docker.start_container(&id).await
        })
    }

    /// Removes all containers of the baseline.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub fn clear(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let all = self.docker.list_containers(None).await?;
            try_join_all(all.iter().map(|one| self.docker.remove_container(&one.id))).await.map(drop)
        })
    }

    /// Removes all containers and the bridge of the baseline.
    ///
    /// # Errors
    /// Fails if a Docker call fails.
    pub fn remove(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.clear().await?;
            self.docker.remove_networks().await
        })
    }
}
