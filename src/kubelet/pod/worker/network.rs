//! Allocates and releases a pod's addresses, and gives it its IPv6 address on a dual-stack node.
//!
//! **Invariant:** a sandbox gets the IPv6 address after the proxy's rules cover it and before its first container is
//! created, or never. A crash in between is harmless, because the steps are repeated until there is a container.

use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1 as core;

use super::PodWorkerContext;
use super::error::{ContainerStartFailure, SANDBOX_FAILED, reported_as};
use super::facts::PodFacts;
use crate::plan;
use crate::runtime::{Error, RuntimeContainer, SandboxNetwork, SecondaryNetwork, label, network};
use crate::spec::podspec;
use crate::store::Store;
use crate::store::checkpoint::PodCheckpoint;

const NOT_READY: &str = "NetworkNotReady";

/// The last sandbox whose addresses are final.
#[derive(Default)]
enum Sandbox {
    /// There is none yet.
    #[default]
    None,
    /// It already had containers when it was found, and may have an IPv6 address that the checkpoint lacks.
    Adopted { id: String },
    /// The checkpoint says whether it has an IPv6 address.
    Known { id: String },
}

/// An address that an adopted sandbox may have.
pub struct AddressQuery {
    /// ID of the sandbox.
    pub sandbox_id: String,
    /// The address that it would have been given.
    pub address: Ipv6Addr,
}

/// The progress of setting up the network of a pod's sandbox.
#[derive(Default)]
pub struct Network {
    sandbox: Sandbox,
}

impl Network {
    /// Takes a running sandbox that already has containers as it is. Returns what to ask the container runtime if the
    /// checkpoint may lack its IPv6 address.
    pub fn adopt(
        &mut self,
        store: &Store,
        checkpoint: &PodCheckpoint,
        containers: &[RuntimeContainer],
    ) -> Option<AddressQuery> {
        match self.sandbox {
            Sandbox::None | Sandbox::Adopted { .. } => {}
            Sandbox::Known { .. } => return None,
        }
        let sandbox = plan::latest(containers).remove(label::SANDBOX)?;
        let is_used = containers.iter().any(|container| container.label(label::SANDBOX_ID) == sandbox.id);
        if !is_used || !sandbox.is_running() {
            return None;
        }
        if checkpoint.secondary_address.is_some() {
            self.sandbox = Sandbox::Known { id: sandbox.id.clone() };
            return None;
        }

        self.sandbox = Sandbox::Adopted { id: sandbox.id.clone() };
        // A lost checkpoint takes the range with it, so a later sync may be the first to have it.
        let network = secondary_network(store, checkpoint)?;
        Some(AddressQuery { sandbox_id: sandbox.id.clone(), address: network.address.addr() })
    }

    /// Records whether the adopted sandbox has the address.
    pub fn record_answer(&mut self, checkpoint: &mut PodCheckpoint, query: AddressQuery, is_present: bool) {
        checkpoint.secondary_address = if is_present { Some(query.address) } else { None };
        self.sandbox = Sandbox::Known { id: query.sandbox_id };
    }

    /// Waits until the pod's NetworkPolicies are enforced, and adds the IPv6 address to a new sandbox.
    pub async fn prepare(
        &mut self,
        context: &PodWorkerContext,
        facts: &mut PodFacts,
        pod: &core::Pod,
        sandbox_id: &str,
    ) -> Result<(), ContainerStartFailure> {
        facts.checkpoint.is_sandbox_running = true;
        context.proxy.wait_for_policies(pod, &facts.checkpoint).await.map_err(reported_as(NOT_READY))?;
        let is_new = match &self.sandbox {
            Sandbox::None => true,
            Sandbox::Adopted { id } | Sandbox::Known { id } => id != sandbox_id,
        };
        if is_new {
            add_secondary_address(context, facts, pod, sandbox_id).await.map_err(reported_as(NOT_READY))?;
            self.sandbox = Sandbox::Known { id: sandbox_id.to_owned() };
        }
        facts.checkpoint.policies_enforced = true;
        Ok(())
    }
}

/// Returns the pod's addresses, the primary one first.
pub fn pod_ips(context: &PodWorkerContext, checkpoint: &PodCheckpoint, pod: &core::Pod) -> Vec<IpAddr> {
    if podspec::host_network(pod) { context.host_ips() } else { checkpoint.addresses() }
}

/// Chooses the addresses of a new sandbox and announces them. Returns `None` for a pod on the host network.
pub async fn assign_addresses(
    context: &PodWorkerContext,
    facts: &mut PodFacts,
    pod: &core::Pod,
) -> Result<Option<SandboxNetwork>, ContainerStartFailure> {
    let network = if podspec::host_network(pod) { None } else { Some(allocate(context, facts).await?) };
    let address = network.as_ref().map(|network| network.address);
    if facts.checkpoint.address != address {
        facts.checkpoint.address = address;
        facts.save(&context.store);
    }

    // Announced now, so that the proxy writes the rules of both families while the sandbox starts.
    let secondary = secondary_network(&context.store, &facts.checkpoint);
    facts.checkpoint.secondary_address = secondary.map(|network| network.address.addr());
    context.proxy.announce(pod, &facts.checkpoint);
    Ok(network)
}

/// Waits for the pod bridge and allocates the pod's address on it. The pod keeps a previous address if possible.
async fn allocate(context: &PodWorkerContext, facts: &PodFacts) -> Result<SandboxNetwork, ContainerStartFailure> {
    let not_ready = |reason| ContainerStartFailure::new(NOT_READY, format!("network is not ready: {reason}"));
    let bridge = context.bridge.wait().await.map_err(not_ready)?;
    if let Some(previous) = facts.checkpoint.address.filter(|previous| bridge.subnet.contains(previous)) {
        context.store.reserve_address(&facts.uid, previous);
    }
    let address = context.store.allocate_address(&facts.uid, bridge.subnet).ok_or_else(|| {
        let message = format!(
            "Failed to create pod sandbox: no IP addresses available in the node's pod CIDR {}; the pod starts \
             when another pod on this node ends",
            bridge.subnet
        );
        ContainerStartFailure::new(SANDBOX_FAILED, message)
    })?;
    Ok(SandboxNetwork { bridge: bridge.name, address })
}

/// Frees or avoids an address that is in use, so that the next attempt succeeds. After a crash the runtime may hold
/// it for a removed container, or a foreign container may be attached to the bridge.
pub async fn handle_address_conflict(context: &PodWorkerContext, facts: &mut PodFacts, network: &SandboxNetwork) {
    let address = network.address;
    match context.network.free_address(&network.bridge, address).await {
        Ok(true) => tracing::info!(%address, "freed a pod IP address held by a stale endpoint"),
        Ok(false) => {
            tracing::warn!(%address, "pod IP address is used by another container; skipping it");
            context.store.avoid_address(address);
            facts.checkpoint.address = None;
            facts.save(&context.store);
        }
        Err(error) => tracing::warn!(%address, %error, "failed to find the container that uses a pod IP address"),
    }
}

/// Takes the address from the sandbox's label if the checkpoint lacks it.
pub fn recover_address(store: &Store, facts: &mut PodFacts, containers: &[RuntimeContainer]) {
    if facts.checkpoint.address.is_none()
        && let Some(sandbox) = plan::latest(containers).get(label::SANDBOX)
        && (sandbox.is_running() || !facts.checkpoint.finished)
        && let Ok(address) = sandbox.label(label::ADDRESS).parse()
        && store.reserve_address(&facts.uid, address)
    {
        facts.checkpoint.address = Some(address);
    }
}

/// Releases the address of a pod that has finished and stopped.
pub fn release_address(context: &PodWorkerContext, facts: &mut PodFacts) {
    facts.checkpoint.address = None;
    // Save the checkpoint first, so that it never shows two pods with the same address.
    facts.save(&context.store);
    context.proxy.withdraw(&facts.uid);
    context.store.release_address(&facts.uid);
}

/// Returns the IPv6 configuration that matches the pod's IPv4 address, if the node has an IPv6 pod CIDR.
fn secondary_network(store: &Store, checkpoint: &PodCheckpoint) -> Option<SecondaryNetwork> {
    let primary = checkpoint.address?;
    store.read_checkpoint(|node| {
        let secondary_subnet = node.secondary_pod_cidr.parse().ok()?;
        network::secondary_network(primary, node.pod_cidr.parse().ok()?, secondary_subnet)
    })
}

/// Fails only if the container runtime is unavailable. After any other failure the pod runs without IPv6.
async fn add_secondary_address(
    context: &PodWorkerContext,
    facts: &mut PodFacts,
    pod: &core::Pod,
    sandbox_id: &str,
) -> Result<(), Error> {
    let Some(network) = secondary_network(&context.store, &facts.checkpoint) else { return Ok(()) };
    facts.checkpoint.secondary_address = Some(network.address.addr());
    if let Err(error) = context.proxy.wait_for_secondary_policies(pod, &facts.checkpoint).await {
        drop_secondary_address(context, facts, pod, &error.to_string());
        return Ok(());
    }

    match context.network.add_secondary_address(sandbox_id, network).await {
        Ok(()) => {}
        Err(error @ Error::Unavailable(_)) => return Err(error),
        Err(error) => drop_secondary_address(context, facts, pod, &error.to_string()),
    }
    Ok(())
}

fn drop_secondary_address(context: &PodWorkerContext, facts: &mut PodFacts, pod: &core::Pod, cause: &str) {
    facts.checkpoint.secondary_address = None;
    facts.save(&context.store);
    context.proxy.announce(pod, &facts.checkpoint);
    let message = format!("The pod starts without an IPv6 address: {cause}");
    context.recorder.record_pod_event(pod, None, "Warning", "IPv6Unavailable", &message);
}
