//! Creates and starts a pod's sandbox and containers.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use super::error::{ContainerStartFailure, reported_as};
use crate::devices::{self, Devices};
use crate::runtime::{Error, RunSandboxError, SandboxNetwork, SandboxStartHook, label};
use crate::spec::{container, podspec};
use crate::util::limiter;

const SANDBOX_FAILED: &str = "FailedCreatePodSandBox";
/// Maximum time for which a start occupies a slot of the concurrent runtime operations. It may wait for a hung volume.
const MAX_START_SLOT_TIME: Duration = Duration::from_secs(30);
/// Maximum time for which a sandbox counts towards the limit of sandbox starts, so that a hung one lets others pass.
const MAX_SANDBOX_TURN_TIME: Duration = Duration::from_secs(5);

/// The sandbox, target container and restart state with which a container is started.
pub struct ContainerStartParams<'a> {
    /// ID of the sandbox whose namespaces the container joins.
    pub sandbox_id: &'a str,
    /// ID of the container whose PID namespace an ephemeral container joins.
    pub target_id: Option<&'a str>,
    /// Attempt number of the container, which is its restart count.
    pub attempt: u32,
    /// Position in the crash loop back-off sequence, stored in a container label.
    pub back_off_step: u32,
}

impl PodWorker {
    pub(super) async fn create_sandbox(
        &mut self,
        pod: &Arc<core::Pod>,
        attempt: u32,
    ) -> Result<(), ContainerStartFailure> {
        if let Some(reason) = self.context.store.withheld_reason(pod).filter(|_| self.state.attempts.is_empty()) {
            return Err(ContainerStartFailure::new("FailedMount", reason));
        }
        self.drop_stale_mounts().await.map_err(reported_as("FailedMount"))?;
        self.fetch_tokens(pod).await.map_err(reported_as("FailedMount"))?;
        let volumes = self.context.volumes.set_up(pod).await.map_err(reported_as("FailedMount"))?;
        if let Err(error) = self.check_mounts(pod).await {
            // A new mount that has joined a broken NFS client would keep that client alive.
            self.drop_stale_mounts().await.map_err(reported_as("FailedMount"))?;
            return Err(ContainerStartFailure::new("FailedMount", error));
        }
        let network = if podspec::host_network(pod) { None } else { Some(self.allocate_network().await?) };
        let address = network.as_ref().map(|network| network.address);
        if self.checkpoint.address != address {
            self.checkpoint.address = address;
            self.context.store.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
        }
        // Announced now, so that the proxy writes the rules of both families while the sandbox starts.
        self.checkpoint.secondary_address = self.secondary_network().map(|network| network.address.addr());
        self.context.proxy.announce(pod, &self.checkpoint);

        let context = self.context.clone();
        let source = context.store.source(podspec::namespace(pod));
        let mut config = container::sandbox_config(&context.name_prefix, pod, network, attempt, &source)
            .map_err(reported_as(SANDBOX_FAILED))?;
        config.volumes = volumes;

        let _turn = limiter::acquire_for(&context.sandbox_starts, podspec::namespace(pod), MAX_SANDBOX_TURN_TIME).await;
        let _slot = limiter::acquire_for(&context.operations, podspec::namespace(pod), MAX_START_SLOT_TIME).await;
        let _pending = context.starts.calls.begin();
        let is_new = attempt == 0 && self.state.attempts.is_empty();
        let pulls_early = is_new && !self.state.failures.contains_key(label::SANDBOX);
        if pulls_early {
            self.start_first_pulls(pod);
        }
        let started = context.runtime.run_pod_sandbox(&config, self.guard_registration()).await;
        context.starts.record(started.is_ok());

        let Err(error) = started else {
            context.proxy.sandbox_started(pod);
            return Ok(());
        };
        if pulls_early {
            // Their results would hide this failure in the status, and be outdated when a sandbox finally runs.
            self.image_requests.clear();
            self.state.images.clear();
        }
        match (&error, &config.network) {
            (RunSandboxError::Start(Error::AddressInUse(_)), Some(network)) => {
                self.handle_address_conflict(network).await
            }
            _ if matches!(error.cause(), Error::NetworkMissing(_)) => context.bridge.missing.notify_one(),
            _ => {}
        }
        Err(ContainerStartFailure::new(SANDBOX_FAILED, error))
    }

    /// Waits for the pod bridge and allocates the pod's address on it. The pod keeps a previous address if possible.
    async fn allocate_network(&self) -> Result<SandboxNetwork, ContainerStartFailure> {
        let not_ready =
            |reason| ContainerStartFailure::new("NetworkNotReady", format!("network is not ready: {reason}"));
        let bridge = self.context.bridge.wait().await.map_err(not_ready)?;
        if let Some(previous) = self.checkpoint.address.filter(|previous| bridge.subnet.contains(previous)) {
            self.context.store.reserve_address(&self.uid, previous);
        }
        let address = self.context.store.allocate_address(&self.uid, bridge.subnet).ok_or_else(|| {
            let message = format!(
                "Failed to create pod sandbox: no IP addresses available in the node's pod CIDR {}; the pod starts \
                 when another pod on this node ends",
                bridge.subnet
            );
            ContainerStartFailure::new(SANDBOX_FAILED, message)
        })?;
        Ok(SandboxNetwork { bridge: bridge.name, address })
    }

    /// Returns the hook that registers the sandbox of an at-most-once pod with the guard before it starts.
    fn guard_registration(&self) -> Option<SandboxStartHook<'static>> {
        if !self.guarded {
            return None;
        }
        let leases = self.context.leases.clone();
        let uid = self.uid.clone();
        Some(Box::new(move |id| {
            Box::pin(async move {
                leases.register_container(&uid, &id).await.map_err(|error| Error::Rejected(error.to_string()))
            })
        }))
    }

    /// Frees or avoids an address that is in use, so that the next attempt succeeds. After a crash the runtime may hold
    /// it for a removed container, or a foreign container may be attached to the bridge.
    async fn handle_address_conflict(&mut self, network: &SandboxNetwork) {
        let address = network.address;
        match self.context.network.free_address(&network.bridge, address).await {
            Ok(true) => tracing::info!(%address, "freed a pod IP address held by a stale endpoint"),
            Ok(false) => {
                tracing::warn!(%address, "pod IP address is used by another container; skipping it");
                self.context.store.avoid_address(address);
                self.checkpoint.address = None;
                self.context.store.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
            }
            Err(error) => tracing::warn!(%address, %error, "failed to find the container that uses a pod IP address"),
        }
    }

    async fn allocate_devices(
        &mut self,
        pod: &core::Pod,
        desired: &core::Container,
        sandbox_id: &str,
    ) -> Result<Devices, ContainerStartFailure> {
        if devices::requests(desired).is_empty() {
            return Ok(Devices::default());
        }
        let manager = self.context.devices.clone();
        let allocation = Box::pin(manager.allocate(pod, desired, sandbox_id));
        self.while_probing(allocation).await.map_err(reported_as("CreateContainerError"))
    }

    pub(super) async fn create_container(
        &mut self,
        pod: &Arc<core::Pod>,
        desired: &core::Container,
        params: ContainerStartParams<'_>,
    ) -> Result<(), ContainerStartFailure> {
        if self.guarded {
            self.context.leases.check_can_kill(params.sandbox_id).await.map_err(reported_as("CreateContainerError"))?;
        }
        self.prepare_network(pod, params.sandbox_id).await?;
        // A plugin that hangs must not occupy a slot of the runtime's operations.
        let devices = self.allocate_devices(pod, desired, params.sandbox_id).await?;
        let spec = self.configure(pod, desired, params, &devices).await?;

        let context = self.context.clone();
        let runtime = &context.runtime;
        let _slot = limiter::acquire_for(&context.operations, podspec::namespace(pod), MAX_START_SLOT_TIME).await;
        let _pending = context.starts.calls.begin();
        let id = match runtime.create_container(&spec).await {
            Ok(id) => id,
            // An earlier call created the container, but its response was lost. The next sync finds it.
            Err(Error::NameInUse(_)) => return Ok(()),
            Err(error) => {
                context.starts.record(false);
                return Err(ContainerStartFailure::new("CreateContainerError", error));
            }
        };
        self.context.recorder.record_pod_event(pod, Some(&desired.name), "Normal", "Created", "Container created");
        self.check_mounts(pod).await.map_err(reported_as("RunContainerError"))?;
        self.check_may_start(&id).await.map_err(reported_as("RunContainerError"))?;

        let started = runtime.start_container(&id).await;
        // From here on, the container holds its devices.
        drop(devices);
        context.starts.record(started.is_ok());
        match started {
            Ok(()) => {
                self.context.recorder.record_pod_event(
                    pod,
                    Some(&desired.name),
                    "Normal",
                    "Started",
                    "Container started",
                );
                Ok(())
            }
            // The runtime is unavailable. When it is back, the next sync finds the created container and replaces it.
            Err(error @ Error::Unavailable(_)) => Err(ContainerStartFailure::new("RunContainerError", error)),
            // Keep the container as exited with its error, so that the restart back-off counts it.
            Err(error) => {
                let error = self.redact(&desired.name, &error.to_string()).await;
                let text = format!("Error: failed to start container {:?}: {error}", desired.name);
                self.context.recorder.record_pod_event(pod, Some(&desired.name), "Warning", "Failed", &text);
                Ok(())
            }
        }
    }
}
