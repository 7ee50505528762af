//! Creates and starts a pod's sandbox and containers.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use crate::devices::{self, Devices};
use crate::pod::worker::error::{ContainerStartFailure, SANDBOX_FAILED, reported_as};
use crate::pod::worker::{PodWorker, lease, mounts, network, token_renewal};
use crate::runtime::{Error, RunSandboxError, label};
use crate::spec::{container, podspec};
use crate::util::limiter;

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
        let context = self.context.clone();
        let has_never_run = self.facts.checkpoint.attempts.is_empty();
        if has_never_run && let Some(reason) = context.store.withheld_reason(pod) {
            return Err(ContainerStartFailure::new("FailedMount", reason));
        }
        mounts::drop_stale(&context, &mut self.facts).await.map_err(reported_as("FailedMount"))?;
        token_renewal::fetch_missing(&context, &mut self.facts, pod).await.map_err(reported_as("FailedMount"))?;
        let volumes = context.volumes.set_up(pod).await.map_err(reported_as("FailedMount"))?;
        if let Err(error) = self.check_mounts(pod).await {
            // A new mount that has joined a broken NFS client would keep that client alive.
            mounts::drop_stale(&context, &mut self.facts).await.map_err(reported_as("FailedMount"))?;
            return Err(ContainerStartFailure::new("FailedMount", error));
        }

        let network = network::assign_addresses(&context, &mut self.facts, pod).await?;
        let source = context.store.source(podspec::namespace(pod));
        let mut config = container::sandbox_config(&context.name_prefix, pod, network, attempt, &source)
            .map_err(reported_as(SANDBOX_FAILED))?;
        config.volumes = volumes;
        config.cgroup_parent = context.cgroups.prepare(&self.facts.uid).await;

        let _turn = limiter::acquire_for(&context.sandbox_starts, podspec::namespace(pod), MAX_SANDBOX_TURN_TIME).await;
        let _slot = limiter::acquire_for(&context.operations, podspec::namespace(pod), MAX_START_SLOT_TIME).await;
        let _pending = context.starts.calls.begin();
        let pulls_early = attempt == 0 && has_never_run && !self.facts.state.failures.contains_key(label::SANDBOX);
        if pulls_early {
            self.images.start_first(&context, &mut self.facts.state.images, pod);
        }
        let hook = lease::sandbox_hook(&context, &self.facts);
        let started = context.runtime.run_pod_sandbox(&config, hook).await;
        context.starts.record(started.is_ok());

        let Err(error) = started else {
            context.proxy.sandbox_started(pod);
            return Ok(());
        };
        if pulls_early {
            // Their results would hide this failure in the status, and be outdated when a sandbox finally runs.
            self.images.cancel_all(&mut self.facts.state.images);
        }
        if let RunSandboxError::Start(Error::AddressInUse(_)) = &error
            && let Some(network) = &config.network
        {
            network::handle_address_conflict(&context, &mut self.facts, network).await;
        } else if matches!(error.cause(), Error::NetworkMissing(_)) {
            context.bridge.missing.notify_one();
        }
        Err(ContainerStartFailure::new(SANDBOX_FAILED, error))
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
        let is_guarded = self.facts.state.lease.is_guarded();
        if is_guarded {
            self.context.leases.check_can_kill(params.sandbox_id).await.map_err(reported_as("CreateContainerError"))?;
        }
        self.network.prepare(&self.context, &mut self.facts, pod, params.sandbox_id).await?;
        // A plugin that hangs must not occupy a slot of the runtime's operations.
        let devices = self.allocate_devices(pod, desired, params.sandbox_id).await?;
        let mut spec = self.configure(pod, desired, params, &devices).await?;
        spec.cgroup_parent = self.context.cgroups.prepare(&self.facts.uid).await;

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
        if is_guarded {
            context.leases.register_container(&self.facts.uid, &id).await.map_err(reported_as("RunContainerError"))?;
        }

        let started = context.unless_abandoned(&self.facts.uid, runtime.start_container(&id)).await;
        // From here on, the container holds its devices.
        drop(devices);
        context.starts.record(started.is_ok());
        match started {
            Ok(()) => {
                context.recorder.record_pod_event(pod, Some(&desired.name), "Normal", "Started", "Container started");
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
