//! Gives a pod its IPv6 address on a dual-stack node, and lists the pod's addresses.
//!
//! **Invariant:** a sandbox gets the address after the proxy's rules cover it and before its first container is
//! created, or never. A crash in between is harmless, because the steps are repeated until there is a container.

use std::net::IpAddr;

use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use super::error::{ContainerStartFailure, reported_as};
use crate::plan;
use crate::runtime::{Error, RuntimeContainer, RuntimeContainerState, SecondaryNetwork, label, network};
use crate::spec::podspec;

const NOT_READY: &str = "NetworkNotReady";

impl PodWorker {
    /// Returns the pod's addresses, the primary one first.
    pub(super) fn pod_ips(&self, pod: &core::Pod) -> Vec<IpAddr> {
        if podspec::host_network(pod) { self.context.host_ips() } else { self.checkpoint.addresses() }
    }

    /// Returns the IPv6 configuration that matches the pod's IPv4 address, if the node has an IPv6 pod CIDR.
    pub(super) fn secondary_network(&self) -> Option<SecondaryNetwork> {
        let primary = self.checkpoint.address?;
        self.context.store.read_checkpoint(|node| {
            let secondary_subnet = node.secondary_pod_cidr.parse().ok()?;
            network::secondary_network(primary, node.pod_cidr.parse().ok()?, secondary_subnet)
        })
    }

    /// Records whether a sandbox runs. Takes one that already has containers as it is, and recovers its IPv6 address if
    /// the checkpoint lacks it.
    pub(super) async fn adopt_network(&mut self, containers: &[RuntimeContainer]) {
        self.checkpoint.is_sandbox_running =
            containers.iter().any(|one| one.is_sandbox() && one.state == RuntimeContainerState::Running);
        if self.knows_secondary_address {
            return;
        }
        let Some(sandbox) = plan::latest(containers).get(label::SANDBOX).copied() else { return };
        let is_used = containers.iter().any(|container| container.label(label::SANDBOX_ID) == sandbox.id);
        if !is_used || sandbox.state != RuntimeContainerState::Running {
            return;
        }
        self.configured_sandbox = Some(sandbox.id.clone());
        if self.checkpoint.secondary_address.is_some() {
            self.knows_secondary_address = true;
            return;
        }

        // A lost checkpoint takes the range with it, so a later sync may be the first to have it.
        let Some(network) = self.secondary_network() else { return };
        let address = network.address.addr();
        let runtime = self.context.runtime.clone();
        match self.while_probing(runtime.has_ipv6_address(&sandbox.id, address)).await {
            Ok(is_present) => {
                self.checkpoint.secondary_address = is_present.then_some(address);
                self.knows_secondary_address = true;
            }
            Err(error) => tracing::warn!(pod = %self.uid, %error, "failed to read the pod's IPv6 address"),
        }
    }

    /// Waits until the pod's NetworkPolicies are enforced, and adds the IPv6 address to a new sandbox.
    pub(super) async fn prepare_network(
        &mut self,
        pod: &core::Pod,
        sandbox_id: &str,
    ) -> Result<(), ContainerStartFailure> {
        self.checkpoint.is_sandbox_running = true;
        self.context.proxy.wait_for_policies(pod, &self.checkpoint).await.map_err(reported_as(NOT_READY))?;
        if self.configured_sandbox.as_deref() != Some(sandbox_id) {
            self.add_secondary_address(pod, sandbox_id).await.map_err(reported_as(NOT_READY))?;
            self.configured_sandbox = Some(sandbox_id.to_owned());
            self.knows_secondary_address = true;
        }
        self.checkpoint.policies_enforced = true;
        Ok(())
    }

    /// Fails only if the container runtime is unavailable. After any other failure the pod runs without IPv6.
    async fn add_secondary_address(&mut self, pod: &core::Pod, sandbox_id: &str) -> Result<(), Error> {
        let Some(network) = self.secondary_network() else { return Ok(()) };
        self.checkpoint.secondary_address = Some(network.address.addr());
        if let Err(error) = self.context.proxy.wait_for_secondary_policies(pod, &self.checkpoint).await {
            self.drop_secondary_address(pod, &error.to_string());
            return Ok(());
        }

        match self.context.network.add_secondary_address(sandbox_id, network).await {
            Ok(()) => {}
            Err(error @ Error::Unavailable(_)) => return Err(error),
            Err(error) => self.drop_secondary_address(pod, &error.to_string()),
        }
        Ok(())
    }

    fn drop_secondary_address(&mut self, pod: &core::Pod, cause: &str) {
        self.checkpoint.secondary_address = None;
        self.save_checkpoint();
        self.context.proxy.announce(pod, &self.checkpoint);
        let message = format!("The pod starts without an IPv6 address: {cause}");
        self.context.recorder.record_pod_event(pod, None, "Warning", "IPv6Unavailable", &message);
    }
}
