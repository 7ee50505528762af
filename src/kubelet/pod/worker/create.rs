//! Creates and starts a pod's sandbox and containers.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use crate::image::builtin;
use crate::runtime::Error;
use crate::spec::podspec;
use crate::volumes::{self, pvc};

/// Text of Docker's error for an IP address that is in use. It has no distinct error code.
const ADDRESS_IN_USE: &str = "Address already in use";

/// The reason and message of a failure to start a sandbox or container, as shown in the pod's status and Events.
pub type ContainerStartError = (&'static str, String);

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
    ) -> Result<(), ContainerStartError> {
        let failed = |message: String| ("FailedCreatePodSandBox", message);
        if let Some(reason) = self.shared.withheld_reason(pod).filter(|_| self.state.attempts.is_empty()) {
            return Err(("FailedMount", reason));
        }
        self.fetch_tokens(pod).await.map_err(|message| ("FailedMount", message))?;
        self.run_volume_operation(pod, volumes::prepare).await.map_err(|message| ("FailedMount", message))?;
        let (bridge_name, address) = if podspec::host_network(pod) {
            (String::new(), None)
        } else {
            let bridge = self
                .shared
                .wait_for_bridge()
                .await
                .map_err(|reason| ("NetworkNotReady", format!("network is not ready: {reason}")))?;
            if let Some(previous) = self.checkpoint.address.filter(|previous| bridge.subnet.contains(previous)) {
                self.shared.reserve_address(&self.uid, previous);
            }
            let address = self.shared.allocate_address(&self.uid, bridge.subnet).ok_or_else(|| {
                failed(format!(
                    "Failed to create pod sandbox: no IP addresses available in the node's pod CIDR {}; the pod starts when another pod on this node ends",
                    bridge.subnet
                ))
            })?;
            (bridge.name, Some(address))
        };
        if self.checkpoint.address != address {
            self.checkpoint.address = address;
            self.shared.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
        }
        self.shared.proxy.announce(pod, &self.checkpoint);
        let shared = self.shared.clone();
        let source = shared.source(podspec::namespace(pod));
        let mut spec = podspec::sandbox_config(&shared.name_prefix, pod, &bridge_name, address, attempt, &source)
            .map_err(failed)?;
        spec.volumes = pvc::sandbox_volumes(pod, &source).map_err(|message| ("FailedMount", message))?;
        let runtime = &shared.runtime;
        let _slot = shared.operations.acquire(podspec::namespace(pod)).await;
        spec.image_id = Some(builtin::load(runtime.as_ref(), &spec.image).await.map_err(|e| failed(e.to_string()))?);
        let created = runtime.create(&spec).await;
        let id = created.map_err(|error| {
            self.check_bridge_missing(&error);
            failed(format!("failed to create a sandbox for pod: {error}"))
        })?;
        self.check_may_start(&id).await.map_err(failed)?;
        if let Err(error) = runtime.start(&id).await {
            // Best effort: remove the failed sandbox so that it does not block the next attempt.
            let _ = runtime.remove(&id).await;
            self.check_bridge_missing(&error);
            if let Some(address) = address.filter(|_| error.to_string().contains(ADDRESS_IN_USE)) {
                self.handle_address_conflict(&bridge_name, address).await;
            }
            return Err(failed(format!("failed to start sandbox for pod: {error}")));
        }
        shared.proxy.sandbox_started(pod);
        Ok(())
    }

    /// Requests that the pod bridge be recreated if the error shows that the container runtime no longer has it.
    fn check_bridge_missing(&self, error: &Error) {
        if matches!(error, Error::NotFound(message) if message.contains("network")) {
            self.shared.bridge_missing.notify_one();
        }
    }

    /// Frees or avoids an address that is in use, so that the next attempt succeeds. After a crash the runtime may hold
    /// it for a removed container, or a foreign container may be attached to the bridge.
    async fn handle_address_conflict(&mut self, bridge: &str, address: std::net::Ipv4Addr) {
        match self.shared.runtime.free_address(bridge, address).await {
            Ok(true) => tracing::info!(%address, "freed a pod IP address held by a stale endpoint"),
            Ok(false) => {
                tracing::warn!(%address, "pod IP address is used by another container; skipping it");
                self.shared.avoid_address(address);
                self.checkpoint.address = None;
                self.shared.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
            }
            Err(error) => tracing::warn!(%address, %error, "failed to find the container that uses a pod IP address"),
        }
    }

    pub(super) async fn create_container(
        &mut self,
        pod: &Arc<core::Pod>,
        desired: &core::Container,
        params: ContainerStartParams<'_>,
    ) -> Result<(), ContainerStartError> {
        if self.guarded {
            self.shared
                .leases
                .check_can_kill(params.sandbox_id)
                .await
                .map_err(|reason| ("CreateContainerError", reason))?;
        }
        self.shared
            .proxy
            .wait_for_policies(pod, &self.checkpoint)
            .await
            .map_err(|reason| ("NetworkNotReady", reason))?;
        self.checkpoint.policies_enforced = true;
        let spec = self.configure(pod, desired, params).await?;
        let runtime = &self.shared.runtime;
        let _slot = self.shared.operations.acquire(podspec::namespace(pod)).await;
        let id = match runtime.create(&spec).await {
            Ok(id) => id,
            // An earlier call created the container, but its response was lost. The next sync finds it.
            Err(Error::Conflict(message)) if message.contains("already in use") => return Ok(()),
            Err(error) => return Err(("CreateContainerError", error.to_string())),
        };
        self.shared.recorder.record_pod_event(pod, Some(&desired.name), "Normal", "Created", "Container created");
        self.check_may_start(&id).await.map_err(|reason| ("RunContainerError", reason))?;
        match runtime.start(&id).await {
            Ok(()) => {
                self.shared.recorder.record_pod_event(
                    pod,
                    Some(&desired.name),
                    "Normal",
                    "Started",
                    "Container started",
                );
                Ok(())
            }
            // The runtime is unavailable. When it is back, the next sync finds the created container and replaces it.
            Err(error @ Error::Unavailable(_)) => Err(("RunContainerError", error.to_string())),
            // Keep the container as exited with its error, so that the restart back-off counts it.
            Err(error) => {
                let text = format!("Error: failed to start container {:?}: {error}", desired.name);
                self.shared.recorder.record_pod_event(pod, Some(&desired.name), "Warning", "Failed", &text);
                Ok(())
            }
        }
    }
}
