//! A node's place in the pod network: its address ranges, its interfaces and how its traffic reaches other machines.

use std::net::IpAddr;

use ipnet::IpNet;
use objects::ip::{IpFamily, nth};

/// The network configuration of one node. The address family of `subnet` is that of its nftables table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeNetworkConfig {
    /// Name of the Node object.
    pub node: String,
    /// Name of the node's pod bridge.
    pub bridge: String,
    /// The name prefix of all network interfaces of the cluster.
    pub prefix: String,
    /// The node's pod CIDR.
    pub subnet: IpNet,
    /// The pod CIDR of the whole cluster.
    pub pods: IpNet,
    /// The cluster's Service CIDR.
    pub services: IpNet,
    /// The way pod traffic travels between machines.
    pub mode: PodNetworkMode,
}

impl NodeNetworkConfig {
    /// Returns the family of the ranges.
    pub fn family(&self) -> IpFamily {
        IpFamily::of(self.subnet.addr())
    }

    /// Returns true if `address` has the same IP family as the node's pod CIDR.
    pub fn is_same_family(&self, address: IpAddr) -> bool {
        IpFamily::of(address) == self.family()
    }
}

/// The way pod traffic travels between machines, chosen by the setting `pod-network`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PodNetworkMode {
    /// Uses direct routes to machines on the same link if it carries pod addresses, and VXLAN otherwise.
    Auto,
    /// Uses direct routes only, so all machines must share a link.
    Routes,
    /// Sends all pod traffic between machines through VXLAN.
    Vxlan,
    /// Sends all pod traffic between machines through encrypted WireGuard tunnels.
    WireGuard,
    /// Sets up no routes; the operator or the cloud routes pod traffic.
    None,
}

impl PodNetworkMode {
    /// Parses a value of the setting `pod-network`.
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [
            ("auto", Self::Auto),
            ("routes", Self::Routes),
            ("vxlan", Self::Vxlan),
            ("wireguard", Self::WireGuard),
            ("cloud", Self::None),
            ("none", Self::None),
        ];
        all.into_iter().find(|(known, _)| *known == name).map(|(_, mode)| mode)
    }

    /// Returns the tunnel overhead per packet, in bytes. `Auto` always reserves it, because pods keep their MTU and a
    /// machine on another link may join later. `underlay` is the family of the outer packets.
    pub fn overhead(self, underlay: IpFamily) -> u32 {
        match self {
            Self::Auto | Self::Vxlan if underlay == IpFamily::V6 => 70,
            Self::Auto | Self::Vxlan => 50,
            Self::WireGuard => 80,
            Self::Routes | Self::None => 0,
        }
    }
}

/// Returns a node's own address in its pod CIDR, which is the pods' default gateway.
pub fn gateway(subnet: IpNet) -> IpAddr {
    nth(subnet, 1).unwrap_or(subnet.network())
}
