//! How the pods of every other machine are reached. Pure; `kernel::links` makes it so.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::tables::Place;
use crate::view::View;

/// Linux' own default, as with flannel; Docker's overlay networks have 4789.
pub const VXLAN_PORT: u16 = 8472;
pub const WIREGUARD_PORT: u16 = 51871;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Routes on one link, VXLAN beyond.
    Auto,
    Routes,
    Vxlan,
    WireGuard,
    /// The operator routes, or the cloud.
    None,
}

impl Mode {
    pub fn named(name: &str) -> Option<Self> {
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

    /// Bytes of each packet. `Auto` leaves room from the start: pods keep their MTU, and a machine of another link may join later.
    pub fn overhead(self) -> u32 {
        match self {
            Self::Auto | Self::Vxlan => 50,
            Self::WireGuard => 80,
            Self::Routes | Self::None => 0,
        }
    }
}

/// Returns the UDP port on which nodes may receive tunnelled packets with this value of the setting `pod-network`.
pub fn tunnel_port(pod_network: &str) -> Option<u16> {
    match Mode::named(pod_network)? {
        Mode::Auto | Mode::Vxlan => Some(VXLAN_PORT),
        Mode::WireGuard => Some(WIREGUARD_PORT),
        Mode::Routes | Mode::None => None,
    }
}

/// The cluster's VXLAN network identifier.
pub fn vni(prefix: &str) -> u32 {
    let [a, b, c, ..] = crate::digest(prefix);
    u32::from_be_bytes([0, a, b, c])
}

/// Of a machine's VXLAN interface: it follows from the address, so nobody has to be told.
pub fn hardware_address(machine: IpAddr) -> [u8; 6] {
    let [a, b, c, d, e, ..] = crate::digest(&machine.to_string());
    [2, a, b, c, d, e]
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub machine: IpAddr,
    pub tunnelled: bool,
    pub wireguard_key: String,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub peers: BTreeMap<IpNet, Peer>,
    /// Why others are not reached.
    pub unreachable: Vec<String>,
}

/// `networks`: the addresses of this machine with their prefixes, but for the cluster's own interfaces.
pub fn plan(place: &Place, view: &View, own: IpAddr, networks: &[IpNet]) -> Plan {
    let mut plan = Plan::default();
    for (name, node) in view.nodes("").filter(|(name, _)| place.mode != Mode::None && *name != place.node) {
        let (Ok(machine), Ok(subnet)) = (node.address.parse::<IpAddr>(), node.subnet.parse::<IpNet>()) else {
            continue;
        };
        let keyless = place.mode == Mode::WireGuard && node.wireguard_key.is_empty();
        if keyless || machine == own || networks.iter().any(|network| network.addr() == machine) {
            continue;
        }
        let on_link = networks.iter().any(|network| network.addr() == own && network.contains(&machine));
        let clash = networks.iter().find(|network| network.contains(&subnet) || subnet.contains(*network));
        let why = match clash {
            Some(network) => format!("their range {subnet} overlaps with {network} of this machine"),
            None if !place.pods.contains(&subnet) => {
                format!("their range {subnet} is outside of cluster-cidr {}", place.pods)
            }
            None if !place.speaks(machine) || !place.speaks(own) => "both nodes need an IPv4 address as node-ip".into(),
            None if place.mode == Mode::Routes && !on_link => {
                format!("{machine} is on another link, and pod-network is routes")
            }
            None => {
                let tunnelled = !on_link || matches!(place.mode, Mode::Vxlan | Mode::WireGuard);
                plan.peers
                    .insert(subnet.trunc(), Peer { machine, tunnelled, wireguard_key: node.wireguard_key.clone() });
                continue;
            }
        };
        plan.unreachable.push(format!("the pods of node {name} cannot be reached: {why}"));
    }
    plan
}

/// Describes the first of the machine's other routes, given as interface and destination, that lies in a range of the cluster.
/// A Docker network or a VPN may add one at any time. A wider route does no harm, because the cluster's own take precedence.
pub fn overlap<'a>(place: &Place, mut routes: impl Iterator<Item = (&'a str, IpNet)>) -> Option<String> {
    routes.find_map(|(interface, network)| {
        let (setting, range) = if place.services.contains(&network) {
            ("service-cidr", place.services)
        } else if place.mode != Mode::None && place.pods.contains(&network) {
            ("cluster-cidr", place.pods)
        } else {
            return None;
        };
        Some(format!(
            "{network} on the interface {interface} lies in {setting} {range}, so traffic for those addresses may go to the wrong \
             place: remove that network or route, or move it to another range"
        ))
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
            (Mode::Auto, "10.96.3.0/24", true),
            (Mode::Auto, "10.244.9.0/24", true),
            (Mode::None, "10.244.9.0/24", false),
            (Mode::Auto, "10.0.0.0/8", false),
        ] {
            let (pods, services) = (range("10.244.0.0/16"), range("10.96.0.0/16"));
            let place = Place { mode, pods, services, ..crate::bench::place() };
            assert_eq!(overlap(&place, [("eth1", range(network))].into_iter()).is_some(), expected, "{network}");
        }
    }

    #[test]
    fn each_mode_has_its_ways_and_none_shadows_a_network_of_the_machine() {
        let mut view = View::default();
        for (at, address) in ["192.0.2.1", "192.0.2.2", "198.51.100.1", "192.0.2.3"].into_iter().enumerate() {
            let node =
                pb::NodeNetwork { address: address.into(), subnet: format!("10.244.{at}.0/24"), ..Default::default() };
            view.set(&format!("node/{at}"), Some(Item::Node(node)));
        }
        let networks: [IpNet; 2] = ["192.0.2.1/24", "10.244.3.9/25"].map(|network| network.parse().expect("a network"));
        for (mode, tunnelled, unreachable) in [
            (Mode::Auto, &[false, true][..], 1),
            (Mode::Vxlan, &[true, true], 1),
            (Mode::Routes, &[false], 2),
            (Mode::WireGuard, &[], 0),
            (Mode::None, &[], 0),
        ] {
            let plan = plan(&Place { mode, ..crate::bench::place() }, &view, networks[0].addr(), &networks);
            assert_eq!(Vec::from_iter(plan.peers.values().map(|peer| peer.tunnelled)), tunnelled, "{mode:?}");
            assert_eq!(plan.unreachable.len(), unreachable, "{plan:?}");
        }
    }
}
