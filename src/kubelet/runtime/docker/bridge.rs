//! Implements the pod network as one Docker bridge network per node.

use std::collections::HashMap;
use std::net::Ipv4Addr;

use async_trait::async_trait;
use bollard::models::{Ipam, IpamConfig, NetworkCreateRequest, NetworkDisconnectRequest};
use bollard::query_parameters as query;

use super::{DockerRuntime, chains};
use crate::runtime::processes::is_in_container;
use crate::runtime::{Error, PodBridgeConfig, PodNetwork, Result, SecondaryNetwork, netns, network};

#[async_trait]
impl PodNetwork for DockerRuntime {
    async fn ensure_bridge(&self, bridge: &PodBridgeConfig) -> Result<()> {
        let client = self.client().await?;
        let options = [
            ("bridge.name", Some(bridge.interface.clone())),
            ("driver.mtu", bridge.mtu.map(|mtu| mtu.to_string())),
            // Docker 28 and later drop packets that are routed to a container from outside its bridge.
            (
                "bridge.gateway_mode_ipv4",
                (client.client_version().minor_version >= 48).then(|| "nat-unprotected".into()),
            ),
        ];
        let options: HashMap<String, String> = options
            .into_iter()
            .filter_map(|(name, value)| Some((format!("com.docker.network.{name}"), value?)))
            .collect();
        match client.inspect_network(&bridge.name, None).await.map_err(|e| self.error(e)) {
            Ok(current) => {
                let labels = current.labels.clone().unwrap_or_default();
                if self.own_labels().iter().any(|(name, value)| labels.get(name) != Some(value)) {
                    return Err(Error::Conflict(format!(
                        "the Docker network {} exists and belongs to something else: remove it (docker network rm {})",
                        bridge.name, bridge.name
                    )));
                }
                let config = current.ipam.and_then(|ipam| ipam.config).and_then(|all| all.into_iter().next());
                let has_subnet = config.and_then(|config| config.subnet).as_deref() == Some(&bridge.subnet.to_string());
                let present_options = current.options.unwrap_or_default();
                let has_options = options.iter().all(|(name, value)| present_options.get(name) == Some(value));
                // Options cannot be changed, and are not worth a restart of pods. They are updated when none runs, as
                // after a reboot.
                let is_in_use = current.containers.is_some_and(|attached| !attached.is_empty());
                let is_replaceable = || !is_in_use && network::check_overlap(&self.cluster_id, bridge.subnet).is_ok();
                if has_subnet && (has_options || !is_replaceable()) {
                    return Ok(());
                }
                match client.remove_network(&bridge.name).await.map_err(|e| self.error(e)) {
                    Err(error) if has_subnet => {
                        tracing::info!(%error, "keeping the pod network with its old options");
                        return Ok(());
                    }
                    removed => removed?,
                }
            }
            Err(Error::NotFound(_)) => {}
            Err(error) => return Err(error),
        }
        network::check_overlap(&self.cluster_id, bridge.subnet)
            .map_err(|overlap| Error::Rejected(overlap.to_string()))?;
        let config = IpamConfig {
            subnet: Some(bridge.subnet.to_string()),
            gateway: Some(bridge.gateway.to_string()),
            ..Default::default()
        };
        let request = NetworkCreateRequest {
            name: bridge.name.clone(),
            driver: Some("bridge".to_owned()),
            ipam: Some(Ipam { config: Some(vec![config]), ..Default::default() }),
            options: Some(options),
            labels: Some(self.own_labels()),
            ..Default::default()
        };
        match client.create_network(request).await.map_err(|e| self.error(e)) {
            Ok(_) => Ok(()),
            Err(Error::Rejected(message)) if message.contains("overlap") => Err(Error::Rejected(format!(
                "the pod network {} overlaps with another network of this Docker Engine ({message}): remove that network, or create the cluster with another --cluster-cidr",
                bridge.subnet
            ))),
            Err(error) => {
                chains::restore(&error).await;
                Err(error)
            }
        }
    }

    // Docker's network stays IPv4-only, because it cannot be changed while pods are attached.
    async fn add_secondary_address(&self, sandbox_id: &str, network: SecondaryNetwork) -> Result<()> {
        let (pid, id) = self.main_process(self.client().await?, sandbox_id).await?;
        if !is_in_container(pid, &id) {
            return Err(Error::Conflict(format!("sandbox {id} has no process on this machine")));
        }
        let added = netns::add_secondary_address(pid, network).await;
        added.map_err(|error| Error::Rejected(format!("failed to add {} to the sandbox: {error}", network.address)))
    }

    async fn free_address(&self, bridge: &str, address: Ipv4Addr) -> Result<bool> {
        let client = self.client().await?;
        let network = client.inspect_network(bridge, None).await.map_err(|e| self.error(e))?;
        let holds = |endpoint: &bollard::models::EndpointResource| {
            let held = endpoint.ipv4_address.as_deref().and_then(|text| text.split('/').next());
            held == Some(&address.to_string())
        };
        let mut freed = false;
        for (id, endpoint) in network.containers.unwrap_or_default() {
            if !holds(&endpoint) {
                continue;
            }
            // An endpoint whose container is unknown has a synthetic ID, so both its ID and its name are tried.
            let alive = match client.inspect_container(&id, None).await.map_err(|e| self.error(e)) {
                Ok(inspect) => inspect.state.and_then(|state| state.running).unwrap_or_default(),
                Err(Error::NotFound(_)) => false,
                Err(error) => return Err(error),
            };
            if alive {
                return Ok(false);
            }
            for container in [Some(id), endpoint.name].into_iter().flatten() {
                let request = NetworkDisconnectRequest { container, force: Some(true) };
                match client.disconnect_network(bridge, request).await.map_err(|e| self.error(e)) {
                    Ok(()) => {
                        freed = true;
                        break;
                    }
                    Err(Error::NotFound(_) | Error::Rejected(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(freed)
    }

    async fn remove_networks(&self) -> Result<()> {
        let client = self.client().await?;
        let options = query::ListNetworksOptions { filters: Some(self.own_filter(None)) };
        for network in client.list_networks(Some(options)).await.map_err(|e| self.error(e))? {
            let id = network.id.unwrap_or_default();
            match client.remove_network(&id).await.map_err(|e| self.error(e)) {
                Ok(()) | Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }

        Ok(())
    }
}
