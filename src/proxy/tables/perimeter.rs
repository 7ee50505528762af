//! Keeps other machines out of the pod network, whatever the host's firewall does (moby/moby#14041).
//!
//! **Invariant:** a connection enters the pod network only from a pod, from a node, or through a published port.

use std::net::IpAddr;

use objects::ip::IpFamily;

use super::base::MASQUERADE;
use super::table::NftablesFragment;
use crate::feed::network_state::{NetworkState, node_address};
use crate::network::{NodeNetworkConfig, PodNetworkMode, gateway};

/// Returns the chain `perimeter`, for packets to the pod network that arrive on no interface of the cluster, and the
/// chain that gives this node's connections a source address that the other nodes accept.
pub fn fragment(network: &NodeNetworkConfig, view: &NetworkState) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    out.chain("perimeter", &filter_rules(network));

    let own = view.node(&network.node).and_then(|node| node_address(node, network.family()));
    let source = own.unwrap_or_else(|| gateway(network.subnet));
    if !source.is_loopback() {
        out.chain("nat-node-source", &source_rules(network, source));
    }
    out
}

fn filter_rules(network: &NodeNetworkConfig) -> String {
    let NodeNetworkConfig { subnet, pods, .. } = network;
    let (ip, _) = network.family_keywords();
    let from_node = format!("{ip} saddr @node-addresses");
    // The set has the first address of each node's range.
    let from_pod = format!("{ip} saddr {pods} {ip} saddr & {} @node-addresses", subnet.netmask());
    let members = match network.mode {
        PodNetworkMode::Vxlan | PodNetworkMode::WireGuard => format!("{from_pod} drop"),
        PodNetworkMode::Auto | PodNetworkMode::Routes => format!("{from_pod} return\n{from_node} return"),
        // The network may have a route to a node before this one knows it.
        PodNetworkMode::None => format!("{ip} saddr {pods} return\n{from_node} return"),
    };
    // Docker before 28 translates a neighbour's packets for a host port on loopback (moby/moby#45610).
    let loopback = if network.family() == IpFamily::V4 { "127.0.0.0/8" } else { "::1" };
    format!(
        "ct direction reply return
         ct state related return
         {ip} saddr {subnet} drop
         ct original {ip} daddr {loopback} drop
         {members}
         ct status dnat ct original {ip} daddr != {subnet} return
         drop"
    )
}

/// On a direct route, the kernel and `masquerade` may choose any address of the interface. In the tunnel,
/// `masquerade` would end its connections when their route moves to another interface.
fn source_rules(network: &NodeNetworkConfig, source: IpAddr) -> String {
    let NodeNetworkConfig { prefix, subnet, pods, .. } = network;
    let (ip, _) = network.family_keywords();
    let direct = format!(r#"{ip} daddr {pods} oifname != "{prefix}*" oifname != "lo""#);
    let tunnelled = format!(r#"{ip} daddr {pods} oifname "{prefix}t*""#);
    let tunnel_address = subnet.network();
    format!(
        "type nat hook postrouting priority 98
         {tunnelled} ct mark & {MASQUERADE} != 0 snat to {tunnel_address} fully-random
         {direct} ct mark & {MASQUERADE} != 0 snat to {source} fully-random
         {direct} {ip} saddr != {pods} {ip} saddr != {source} fib saddr type local snat to {source} fully-random"
    )
}
