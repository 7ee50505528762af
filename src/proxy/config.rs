//! The configuration of the proxy, and the node's network configuration that follows from it and the feed.

use objects::ip::IpFamily;
use rpc::link::interface_prefix;

use crate::feed::network_state::{NetworkState, node_subnet};
use crate::network::{NodeNetworkConfig, PodNetworkMode};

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

/// Derives this node's network configuration for one family. Returns `None` until the feed holds the cluster's ranges
/// and the node's pod CIDR in that family.
pub fn network_config(config: &Config, view: &NetworkState, family: IpFamily) -> Option<NodeNetworkConfig> {
    let cluster = view.cluster()?;
    let (pods, services) = match family {
        IpFamily::V4 => (&cluster.pods, &cluster.services),
        IpFamily::V6 => (&cluster.secondary_pods, &cluster.secondary_services),
    };
    Some(NodeNetworkConfig {
        node: config.node_name.clone(),
        bridge: config.bridge.clone(),
        prefix: interface_prefix(&config.cluster_id),
        subnet: node_subnet(view.node(&config.node_name)?, family)?,
        pods: pods.parse().ok()?,
        services: services.parse().ok()?,
        mode: PodNetworkMode::from_name(&cluster.mode)?,
    })
}
