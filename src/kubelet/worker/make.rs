//! The two things that a worker creates: sandboxes and containers.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::Worker;
use crate::runtime::Error;
use crate::{claims, images, podspec, volumes};

/// What Docker's address management says; it has no code of its own for it.
const ADDRESS_IN_USE: &str = "Address already in use";

/// Reason and message as status and events show them.
pub type Refusal = (&'static str, String);

/// Where a container begins.
pub struct Begun<'a> {
    pub sandbox_id: &'a str,
    /// The container whose processes it shall see.
    pub target_id: Option<&'a str>,
    pub attempt: u32,
    pub step: u32,
}

impl Worker {
    pub(super) async fn make_sandbox(&mut self, pod: &Arc<core::Pod>, attempt: u32) -> Result<(), Refusal> {
        let failed = |message: String| ("FailedCreatePodSandBox", message);
        if let Some(reason) = self.shared.withheld_reason(pod).filter(|_| self.memory.attempts.is_empty()) {
            return Err(("FailedMount", reason));
        }
        self.fetch_tokens(pod).await.map_err(|message| ("FailedMount", message))?;
        self.files(pod, volumes::prepare).await.map_err(|message| ("FailedMount", message))?;
        let (bridge_name, address) = if podspec::host_network(pod) {
            (String::new(), None)
        } else {
            let bridge = self
                .shared
                .settled_bridge()
                .await
                .map_err(|why| ("NetworkNotReady", format!("network is not ready: {why}")))?;
            if let Some(had) = self.record.address.filter(|had| bridge.subnet.contains(had)) {
                self.shared.hold_address(&self.uid, had);
            }
            let address = self.shared.take_address(&self.uid, bridge.subnet).ok_or_else(|| {
                failed(format!(
                    "Failed to create pod sandbox: no IP addresses available in the node's pod CIDR {}; the pod starts when another pod on this node ends",
                    bridge.subnet
                ))
            })?;
            (bridge.name, Some(address))
        };
        if self.record.address != address {
            self.record.address = address;
            self.shared.set_record(&self.uid, self.record.clone());
        }
        self.shared.proxy.announce(pod, &self.record);
        let shared = self.shared.clone();
        let source = shared.source(podspec::namespace(pod));
        let mut spec = podspec::sandbox(&shared.hash, pod, &bridge_name, address, attempt, &source).map_err(failed)?;
        spec.volumes = claims::of_engine(pod, &source).map_err(|message| ("FailedMount", message))?;
        let runtime = &shared.runtime;
        let _slot = shared.operations.acquire(podspec::namespace(pod)).await;
        spec.image_id = Some(images::load(runtime.as_ref(), &spec.image).await.map_err(|e| failed(e.to_string()))?);
        let made = runtime.create(&spec).await;
        let id = made.map_err(|error| {
            self.bridge_lost(&error);
            failed(format!("failed to create a sandbox for pod: {error}"))
        })?;
        self.may_start(&id).await.map_err(failed)?;
        if let Err(error) = runtime.start(&id).await {
            // It would only stand in the way of the next attempt, which the plan makes anyway.
            let _ = runtime.remove(&id).await;
            self.bridge_lost(&error);
            if let Some(address) = address.filter(|_| error.to_string().contains(ADDRESS_IN_USE)) {
                self.address_in_use(&bridge_name, address).await;
            }
            return Err(failed(format!("failed to start sandbox for pod: {error}")));
        }
        shared.proxy.sandbox_started(pod);
        Ok(())
    }

    /// Has the bridge made again when the engine knows it no more.
    fn bridge_lost(&self, error: &Error) {
        if matches!(error, Error::NotFound(message) if message.contains("network")) {
            self.shared.bridge_missed.notify_one();
        }
    }

    /// An engine that crashed may count an address as used by a container that is gone, and anybody may put a container of theirs
    /// on the bridge: in both cases the next attempt must not fail as this one did.
    async fn address_in_use(&mut self, bridge: &str, address: std::net::Ipv4Addr) {
        match self.shared.runtime.free_address(bridge, address).await {
            Ok(true) => tracing::info!(%address, "a stale endpoint held the address; freed"),
            Ok(false) => {
                tracing::warn!(%address, "the address is used by something else; this node skips it");
                self.shared.avoid_address(address);
                self.record.address = None;
                self.shared.set_record(&self.uid, self.record.clone());
            }
            Err(error) => tracing::warn!(%address, %error, "cannot find out who uses the address"),
        }
    }

    pub(super) async fn make_container(
        &mut self,
        pod: &Arc<core::Pod>,
        wanted: &core::Container,
        begun: Begun<'_>,
    ) -> Result<(), Refusal> {
        if self.guarded {
            self.shared.grants.check_reach(begun.sandbox_id).await.map_err(|why| ("CreateContainerError", why))?;
        }
        self.shared.proxy.police(pod, &self.record).await.map_err(|why| ("NetworkNotReady", why))?;
        self.record.policed = true;
        let spec = self.configure(pod, wanted, begun).await?;
        let runtime = &self.shared.runtime;
        let _slot = self.shared.operations.acquire(podspec::namespace(pod)).await;
        let id = match runtime.create(&spec).await {
            Ok(id) => id,
            // Made by an earlier call whose answer was lost: the next look finds it.
            Err(Error::Conflict(message)) if message.contains("already in use") => return Ok(()),
            Err(error) => return Err(("CreateContainerError", error.to_string())),
        };
        self.shared.recorder.pod(pod, Some(&wanted.name), "Normal", "Created", "Container created");
        self.may_start(&id).await.map_err(|why| ("RunContainerError", why))?;
        match runtime.start(&id).await {
            Ok(()) => {
                self.shared.recorder.pod(pod, Some(&wanted.name), "Normal", "Started", "Container started");
                Ok(())
            }
            // The engine is away: the container that was made is found, and started anew, when it is back.
            Err(error @ Error::Down(_)) => Err(("RunContainerError", error.to_string())),
            // It stays as an ended container with its error, so that the restart back-off counts it.
            Err(error) => {
                let text = format!("Error: failed to start container {:?}: {error}", wanted.name);
                self.shared.recorder.pod(pod, Some(&wanted.name), "Warning", "Failed", &text);
                Ok(())
            }
        }
    }
}
