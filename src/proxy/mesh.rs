//! Decides how this node reaches the pods of other machines: by a direct route or through a tunnel. Pure;
//! `kernel::links` applies the result.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use objects::ip::{IpFamily, PerFamily};
use problem::{Code, Problem};

use crate::digest::digest;
use crate::feed::network_state::{NetworkState, node_subnet};
use crate::network::{NodeNetworkConfig, PodNetworkMode};

/// UDP port of VXLAN tunnels. It is the Linux default, which flannel also uses; Docker's overlay networks use 4789.
pub const VXLAN_PORT: u16 = 8472;
/// UDP port of WireGuard tunnels.
pub const WIREGUARD_PORT: u16 = 51871;

/// A node that the tunnel reaches, and that may share a link with this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// Its address on the link, or `None` if this machine has no direct route to it.
    pub address: Option<IpAddr>,
    /// This machine's end of the tunnel.
    pub tunnel_source: IpAddr,
    /// The neighbour's end of the tunnel.
    pub tunnel_endpoint: IpAddr,
    /// Whether its route uses the tunnel.
    pub is_tunnelled: bool,
}

/// The neighbours, by the first address of their pod CIDR.
pub type Neighbours = BTreeMap<IpAddr, Neighbour>;

/// Returns the UDP port on which nodes may receive tunnelled packets with this value of the setting `pod-network`.
pub fn tunnel_port(pod_network: &str) -> Option<u16> {
    match PodNetworkMode::from_name(pod_network)? {
        PodNetworkMode::Auto | PodNetworkMode::Vxlan => Some(VXLAN_PORT),
        PodNetworkMode::WireGuard => Some(WIREGUARD_PORT),
        PodNetworkMode::Routes | PodNetworkMode::None => None,
    }
}

/// Returns the cluster's VXLAN network identifier, derived from its interface name prefix.
pub fn vni(prefix: &str) -> u32 {
    let [a, b, c, ..] = digest(prefix);
    u32::from_be_bytes([0, a, b, c])
}

/// Returns the MAC address of a machine's VXLAN interface. It is derived from the machine's IP address, so nodes need
/// not exchange it.
pub fn hardware_address(machine: IpAddr) -> [u8; 6] {
    let [a, b, c, d, e, ..] = digest(&machine.to_string());
    [2, a, b, c, d, e]
}

/// Returns the next hop for a machine's pod CIDR on a VXLAN interface. It only selects a static neighbour entry.
pub fn next_hop(subnet: IpNet, machine: IpAddr) -> IpAddr {
    if subnet.addr().is_ipv4() {
        return subnet.addr();
    }
    // The kernel may reject a global next hop that a route of another interface covers.
    let [a, b, c, d, e, f] = hardware_address(machine);
    IpAddr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f])
}

/// The addresses at which a machine is reached.
#[derive(Clone, Copy, Debug)]
pub struct Machine {
    /// The family of the Node's first InternalIP.
    pub primary: IpFamily,
    /// The Node's InternalIPs.
    pub addresses: PerFamily<IpAddr>,
}

impl Machine {
    /// Combines a node's addresses. `secondary` is the text from the feed, which is empty if there is none.
    pub fn new(primary: IpAddr, secondary: &str) -> Self {
        let addresses = std::iter::once(primary).chain(secondary.parse::<IpAddr>()).collect();
        Self { primary: IpFamily::of(primary), addresses }
    }

    /// Returns the machine's address in a family.
    pub fn address(&self, family: IpFamily) -> Option<IpAddr> {
        self.addresses.get(family).copied()
    }

    /// Returns the address of `peer` at which the tunnel ends. Both machines choose the same family.
    fn tunnel_endpoint(&self, peer: &Self) -> Option<IpAddr> {
        if self.primary == peer.primary {
            return peer.address(self.primary);
        }
        self.addresses.iter().find_map(|(family, _)| peer.address(family))
    }

    /// Returns the address of `peer` in `family` if it is on this machine's link.
    fn neighbour(&self, peer: &Self, family: IpFamily, networks: &[IpNet]) -> Option<IpAddr> {
        let own = self.address(family)?;
        let address = peer.address(family)?;
        networks.iter().any(|network| network.addr() == own && network.contains(&address)).then_some(address)
    }
}

/// Another machine whose pods this node can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodNetworkPeer {
    /// IP address of the peer machine. With a tunnel, its family may differ from that of the pods.
    pub machine: IpAddr,
    /// Whether traffic to the peer goes through a tunnel instead of a direct route.
    pub tunnelled: bool,
    /// The peer's public WireGuard key; empty if it has none.
    pub wireguard_key: String,
    /// The peer's pod CIDRs in all families, because WireGuard takes them as one list.
    pub subnets: Vec<IpNet>,
}

/// The routes that this node needs to reach the pods of other machines.
#[derive(Debug, Default)]
pub struct PodRoutePlan {
    /// The reachable machines, by their pod CIDR.
    pub peers: BTreeMap<IpNet, PodNetworkPeer>,
    /// One message for each node whose pods cannot be reached, with the reason.
    pub unreachable: Vec<String>,
    /// The peers with which this node agrees on the direct route or the tunnel.
    pub neighbours: Neighbours,
}

impl PodRoutePlan {
    /// Routes through the tunnel to the neighbours for which `is_needed` holds, given their key.
    pub fn fall_back(&mut self, is_needed: impl Fn(IpAddr) -> bool) {
        for (subnet, peer) in &mut self.peers {
            if let Some(neighbour) = self.neighbours.get_mut(&subnet.network())
                && is_needed(subnet.network())
            {
                neighbour.is_tunnelled = true;
                peer.tunnelled = true;
                peer.machine = neighbour.tunnel_endpoint;
            }
        }
    }
}

/// Computes the routes to other machines' pods in the family of `config`. `networks` holds this machine's addresses
/// with their prefix lengths, without those of the cluster's own interfaces.
pub fn plan(config: &NodeNetworkConfig, view: &NetworkState, own: &Machine, networks: &[IpNet]) -> PodRoutePlan {
    let mut plan = PodRoutePlan::default();
    let family = config.family();
    for (name, node) in view.nodes("").filter(|(name, _)| config.mode != PodNetworkMode::None && *name != config.node) {
        let Ok(primary) = node.address.parse::<IpAddr>() else { continue };
        let Some(subnet) = node_subnet(node, family) else { continue };
        let keyless = config.mode == PodNetworkMode::WireGuard && node.wireguard_key.is_empty();
        let is_own = own.address(IpFamily::of(primary)) == Some(primary);
        if keyless || is_own || networks.iter().any(|network| network.addr() == primary) {
            continue;
        }

        let peer = Machine::new(primary, &node.secondary_address);
        let always_tunnels = matches!(config.mode, PodNetworkMode::Vxlan | PodNetworkMode::WireGuard);
        let direct = if always_tunnels { None } else { own.neighbour(&peer, family, networks) };
        let clash = networks.iter().find(|network| network.contains(&subnet) || subnet.contains(*network));

        let why = if let Some(network) = clash {
            format!("their range {subnet} overlaps with {network} of this machine")
        } else if !config.pods.contains(&subnet) {
            format!("their range {subnet} is outside of cluster-cidr {}", config.pods)
        } else if config.mode == PodNetworkMode::Routes && direct.is_none() {
            match own.address(family).and(peer.address(family)) {
                Some(machine) => format!("{machine} is on another link, and pod-network is routes"),
                None => format!("both nodes need an {family} address in node-ip, because pod-network is routes"),
            }
        } else if let Some(machine) = direct.or_else(|| own.tunnel_endpoint(&peer)) {
            let subnets = IpFamily::ALL.into_iter().filter_map(|family| node_subnet(node, family)).collect();
            let wireguard_key = node.wireguard_key.clone();
            let tunnelled = direct.is_none();
            if config.mode == PodNetworkMode::Auto
                && !node.hollow
                && !primary.is_loopback()
                && let Some(tunnel_endpoint) = own.tunnel_endpoint(&peer)
                && let Some(tunnel_source) = own.address(IpFamily::of(tunnel_endpoint))
            {
                let neighbour = Neighbour { address: direct, tunnel_source, tunnel_endpoint, is_tunnelled: tunnelled };
                plan.neighbours.insert(subnet.network(), neighbour);
            }
            plan.peers.insert(subnet.trunc(), PodNetworkPeer { machine, tunnelled, wireguard_key, subnets });
            continue;
        } else {
            "both nodes need an address of the same IP family in node-ip".to_owned()
        };
        plan.unreachable.push(format!("the pods of node {name} cannot be reached: {why}"));
    }
    plan
}

/// Describes the first of the machine's other routes, given as interface and destination, that lies in a range of the
/// cluster. A Docker network or a VPN may add one at any time. A wider route does no harm, because the cluster's own
/// take precedence.
pub fn overlap<'a>(config: &NodeNetworkConfig, mut routes: impl Iterator<Item = (&'a str, IpNet)>) -> Option<Problem> {
    routes.find_map(|(interface, network)| {
        let (setting, range) = if config.services.contains(&network) {
            ("service-cluster-ip-range", config.services)
        } else if config.mode != PodNetworkMode::None && config.pods.contains(&network) {
            ("cluster-cidr", config.pods)
        } else {
            return None;
        };
        let message = format!(
            "{network} on the interface {interface} lies in {setting} {range}, so traffic for those addresses may go \
             to the wrong place"
        );
        Some(Problem::new(Code::NetworkOverlap, message, "Remove that network or route, or move it to another range"))
    })
}

#[cfg(test)]
mod tests {
    use rpc::pb::{self, feed_item::Item};

    use super::*;

    #[test]
    fn only_routes_within_a_range_of_the_cluster_overlap() {
        let range = |text: &str| text.parse::<IpNet>().expect("a network");
        for (mode, network, expected) in [
            (PodNetworkMode::Auto, "10.96.3.0/24", true),
            (PodNetworkMode::Auto, "10.244.9.0/24", true),
            (PodNetworkMode::None, "10.244.9.0/24", false),
            (PodNetworkMode::Auto, "10.0.0.0/8", false),
        ] {
            let pods = range("10.244.0.0/16");
            let services = range("10.96.0.0/16");
            let config = NodeNetworkConfig { mode, pods, services, ..crate::bench::test_network_config() };
            let code = overlap(&config, [("eth1", range(network))].into_iter()).map(|problem| problem.code);
            assert_eq!(code, expected.then_some(Code::NetworkOverlap), "{network}");
        }
    }

    #[test]
    fn each_mode_selects_routes_or_tunnels_and_never_shadows_a_host_network() {
        let mut view = NetworkState::default();
        for (at, address) in ["192.0.2.1", "192.0.2.2", "198.51.100.1", "192.0.2.3"].into_iter().enumerate() {
            let node =
                pb::NodeNetwork { address: address.into(), subnet: format!("10.244.{at}.0/24"), ..Default::default() };
            view.set(&format!("node/{at}"), Some(Item::Node(node)));
        }
        let networks: [IpNet; 2] = ["192.0.2.1/24", "10.244.3.9/25"].map(|network| network.parse().expect("a network"));
        for (mode, tunnelled, unreachable) in [
            (PodNetworkMode::Auto, &[false, true][..], 1),
            (PodNetworkMode::Vxlan, &[true, true], 1),
            (PodNetworkMode::Routes, &[false], 2),
            (PodNetworkMode::WireGuard, &[], 0),
            (PodNetworkMode::None, &[], 0),
        ] {
            let plan = plan(
                &NodeNetworkConfig { mode, ..crate::bench::test_network_config() },
                &view,
                &Machine::new(networks[0].addr(), ""),
                &networks,
            );
            assert_eq!(Vec::from_iter(plan.peers.values().map(|peer| peer.tunnelled)), tunnelled, "{mode:?}");
            assert_eq!(plan.unreachable.len(), unreachable, "{plan:?}");
            if mode == PodNetworkMode::Auto {
                assert_eq!(Vec::from_iter(plan.neighbours.values().map(|one| one.address.is_none())), tunnelled);
            }
        }
    }

    #[test]
    fn each_pod_family_takes_a_shared_link_or_a_tunnel_in_a_shared_family() {
        let networks: [IpNet; 2] = ["192.0.2.1/24", "fd01::1/64"].map(|network| network.parse().expect("a network"));
        for (own, peer, expected) in [
            (["192.0.2.1", "fd01::1"], ["192.0.2.2", "fd01::2"], ["via 192.0.2.2", "via fd01::2"]),
            (["192.0.2.1", "fd01::1"], ["192.0.2.2", ""], ["via 192.0.2.2", "tunnel 192.0.2.2"]),
            (["192.0.2.1", "fd01::1"], ["fd01::2", ""], ["tunnel fd01::2", "via fd01::2"]),
            (["fd01::1", "192.0.2.1"], ["fd02::2", "192.0.3.2"], ["tunnel fd02::2"; 2]),
            (["fd01::1", "192.0.2.1"], ["192.0.3.2", "fd02::2"], ["tunnel 192.0.3.2"; 2]),
            (["192.0.2.1", "fd01::1"], ["fd02::2", "192.0.3.2"], ["tunnel 192.0.3.2"; 2]),
            (["192.0.2.1", ""], ["fd01::2", ""], ["1 unreachable"; 2]),
        ] {
            let node = pb::NodeNetwork {
                address: peer[0].into(),
                secondary_address: peer[1].into(),
                subnet: "10.244.1.0/24".into(),
                secondary_subnet: "fd00:244:0:1::/64".into(),
                ..Default::default()
            };
            let mut view = NetworkState::default();
            view.set("node/there", Some(Item::Node(node)));
            let machine = Machine::new(own[0].parse().expect("an address"), own[1]);

            let paths = IpFamily::ALL.map(|family| {
                let plan = plan(&crate::bench::test_network(family), &view, &machine, &networks);
                match plan.peers.values().next() {
                    Some(peer) if peer.tunnelled => format!("tunnel {}", peer.machine),
                    Some(peer) => format!("via {}", peer.machine),
                    None => format!("{} unreachable", plan.unreachable.len()),
                }
            });
            assert_eq!(paths, expected, "from {own:?} to {peer:?}");
        }
    }
}
