//! The configuration of the proxy, and the node's network configuration that follows from it and the feed.

use rpc::link::interface_prefix;

use crate::feed::network_state::NetworkState;
use crate::mesh::PodNetworkMode;
use crate::tables::NodeNetworkConfig;

/// Configuration of the node proxy.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's data directory. The proxy keeps its files in the subdirectory `proxy`.
    pub data_dir: std::path::PathBuf,
    /// ID of the cluster, from which the names of network interfaces are derived.
    pub cluster_id: String,
    /// Name of the Node object that this proxy serves.
    pub node_name: String,
    /// Name of the node's pod bridge, which may not exist yet. The node's nftables table is named after it.
    pub bridge: String,
}

/// Derives this node's network configuration. Returns `None` until the feed holds the cluster's ranges and the node's
/// pod CIDR.
pub fn network_config(config: &Config, view: &NetworkState) -> Option<NodeNetworkConfig> {
    let cluster = view.cluster()?;
    Some(NodeNetworkConfig {
        node: config.node_name.clone(),
        bridge: config.bridge.clone(),
        prefix: interface_prefix(&config.cluster_id),
        subnet: view.node(&config.node_name)?.subnet.parse::<ipnet::IpNet>().ok()?.trunc(),
        pods: cluster.pods.parse().ok()?,
        services: cluster.services.parse().ok()?,
        mode: PodNetworkMode::from_name(&cluster.mode)?,
    })
}
