//! The node's pod network: pod IP allocation and the bridge.
//!
//! The proxy handles routes between machines, Services and network policies. **Invariant:** an address belongs to one
//! pod at a time, and the pod keeps it across restarts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use objects::ip;
use rpc::link::interface_prefix;

use crate::runtime::{PodBridgeConfig, SecondaryNetwork};

/// Pod subnet for benchmarks, from the range that RFC 2544 reserves for them.
pub const BENCHMARK_SUBNET: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 24);

fn interface(cluster_id: &str, hash: &str) -> String {
    format!("{}n{}", interface_prefix(cluster_id), &hash[..hash.len().min(7)])
}

/// Returns the name of the network interface of this node's pod bridge.
pub fn bridge_interface(cluster_id: &str, node_uid: &str) -> String {
    interface(cluster_id, &crate::runtime::short_hash(cluster_id, node_uid))
}

/// Returns the bridge configuration for the node's pod CIDR. The first address of the subnet is the gateway.
pub fn bridge(cluster_id: &str, hash: &str, subnet: Ipv4Net) -> PodBridgeConfig {
    let subnet = subnet.trunc();
    PodBridgeConfig {
        name: format!("{hash}-pods"),
        interface: interface(cluster_id, hash),
        mtu: None,
        subnet,
        gateway: Ipv4Addr::from(u32::from(subnet.network()).saturating_add(1)),
    }
}

/// Completes when the interface is removed, as a prune of the runtime does to the bridge of a node without pods. It
/// never completes for an interface that does not exist in this network namespace, such as the bridge of a hollow node.
pub async fn interface_removed(interface: &str) {
    const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
    // Unlike /sys/class/net, this directory follows the network namespace of the reader. Reading it does not block.
    let path = std::path::Path::new("/proc/sys/net/ipv4/conf").join(interface);
    if !path.exists() {
        return std::future::pending().await;
    }
    while path.exists() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns how many pods a subnet has addresses for: all but the network, gateway and broadcast addresses and the last
/// host address, which the node's network probe uses.
pub fn pod_addresses(subnet: Ipv4Net) -> u32 {
    1_u32.checked_shl(u32::from(32 - subnet.prefix_len())).unwrap_or(u32::MAX).saturating_sub(4)
}

/// Allocates pod IP addresses from the node's pod CIDR.
#[derive(Debug, Default)]
pub struct PodIpAllocator {
    owners: BTreeMap<Ipv4Addr, String>,
    next: u32,
}

impl PodIpAllocator {
    /// Reserves the address that a pod had before. Returns false if another pod has it.
    pub fn reserve(&mut self, address: Ipv4Addr, uid: &str) -> bool {
        let owner = self.owners.entry(address).or_insert_with(|| uid.to_owned());
        owner == uid
    }

    /// Returns the pod's address, allocating the next free one if it has none. Released addresses are reused last.
    pub fn allocate(&mut self, subnet: Ipv4Net, uid: &str) -> Option<Ipv4Addr> {
        if let Some((address, _)) =
            self.owners.iter().find(|(address, owner)| *owner == uid && subnet.contains(*address))
        {
            return Some(*address);
        }
        self.owners.retain(|_, owner| owner != uid);
        let first = u32::from(subnet.network());
        let usable = pod_addresses(subnet);
        for _ in 0..usable {
            let address = Ipv4Addr::from(first + 2 + self.next % usable);
            self.next = self.next.wrapping_add(1);
            if let Entry::Vacant(free) = self.owners.entry(address) {
                free.insert(uid.to_owned());
                return Some(address);
            }
        }
        // The avoided addresses may be free by now. The next attempt tries them.
        self.owners.retain(|_, owner| !owner.is_empty());
        None
    }

    /// Skips the address until no other is free.
    pub fn avoid(&mut self, address: Ipv4Addr) {
        self.owners.insert(address, String::new());
    }

    /// Releases the address of the pod with this UID.
    pub fn release(&mut self, uid: &str) {
        self.owners.retain(|_, owner| owner != uid);
    }
}

/// Returns the interface and network of a host route that the pod network would shadow, if there is one.
pub fn overlapping_route(routes: &str, own_prefix: &str, subnet: Ipv4Net) -> Option<(String, Ipv4Net)> {
    // /proc/net/route: Iface Destination Gateway Flags RefCnt Use Metric Mask …, addresses in hex, little endian.
    routes.lines().skip(1).find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let address =
            |at: usize| u32::from_str_radix(words.get(at)?, 16).ok().map(|raw| Ipv4Addr::from(raw.swap_bytes()));
        let interface = *words.first()?;
        let network = address(1)?;
        let mask = address(7)?;
        let network = Ipv4Net::with_netmask(network, mask).ok()?;
        let ours = interface.starts_with(own_prefix);
        // A default route, which VPNs split in two, and a wider route through a gateway yield to the bridge's own.
        let is_wider_via_gateway = network.prefix_len() < subnet.prefix_len() && !address(2)?.is_unspecified();
        let wide = network.prefix_len() <= 1 || is_wider_via_gateway;
        let meets = network.contains(&subnet) || subnet.contains(&network);
        (!ours && !wide && meets).then(|| (interface.to_owned(), network))
    })
}

/// The error for a pod network that overlaps with a network of this machine.
#[derive(Debug, thiserror::Error)]
#[error(
    "the pod network {subnet} overlaps with {network} on interface {interface} of this machine: create the cluster \
     with another --cluster-cidr, or remove that network"
)]
pub struct SubnetOverlap {
    subnet: Ipv4Net,
    network: Ipv4Net,
    interface: String,
}

/// Checks that the pod network does not overlap with a network of this machine.
///
/// # Errors
/// Returns the conflicting network and interface.
pub fn check_overlap(cluster_id: &str, subnet: Ipv4Net) -> Result<(), SubnetOverlap> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    match overlapping_route(&routes, &interface_prefix(cluster_id), subnet) {
        Some((interface, network)) => Err(SubnetOverlap { subnet, network, interface }),
        None => Ok(()),
    }
}

/// Returns the IPv6 configuration of the pod that has `primary` in `subnet`. Its addresses have the same offset in
/// both of the node's ranges, so IPv6 needs no allocator. Returns `None` if the offset is outside either range.
pub fn secondary_network(primary: Ipv4Addr, subnet: Ipv4Net, secondary_subnet: Ipv6Net) -> Option<SecondaryNetwork> {
    let nth = |offset| match ip::nth(secondary_subnet.into(), offset)? {
        IpAddr::V6(address) => Some(address),
        IpAddr::V4(_) => None,
    };
    let offset = ip::offset(subnet.into(), primary.into())?;
    // The link is as large as in IPv4, because a scan of a /64 would fill the neighbour table that all pods share.
    let host_bits = subnet.max_prefix_len() - subnet.prefix_len();
    let prefix_len = secondary_subnet.prefix_len().max(secondary_subnet.max_prefix_len() - host_bits);
    let address = Ipv6Net::new(nth(offset)?, prefix_len).ok()?;
    Some(SecondaryNetwork { primary, address, subnet: secondary_subnet, gateway: nth(1)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_unique_and_kept() {
        let subnet: Ipv4Net = "10.1.0.0/29".parse().expect("a network");
        let mut addresses = PodIpAllocator::default();
        assert!(addresses.reserve(Ipv4Addr::new(10, 1, 0, 3), "kept"));
        assert!(!addresses.reserve(Ipv4Addr::new(10, 1, 0, 3), "other"));
        let taken: Vec<_> = ["a", "b", "c", "d"].map(|uid| addresses.allocate(subnet, uid)).to_vec();
        let at = |last| Some(Ipv4Addr::new(10, 1, 0, last));
        assert_eq!(taken, [at(2), at(4), at(5), None]);
        assert_eq!(addresses.allocate(subnet, "a"), at(2));
        assert_eq!(addresses.allocate(subnet, "kept"), at(3));
        assert_eq!(addresses.allocate(subnet, "e"), None);
        addresses.release("b");
        assert_eq!(addresses.allocate(subnet, "e"), at(4));
        addresses.avoid(Ipv4Addr::new(10, 1, 0, 4));
        assert_eq!(addresses.allocate(subnet, "e"), None, "its address is another's, and no other is free");
        assert_eq!(addresses.allocate(subnet, "e"), at(4), "an avoided address is tried again as the last resort");
        assert_eq!(addresses.allocate("10.2.0.0/31".parse().expect("a network"), "x"), None);
    }

    #[test]
    fn overlapping_host_routes_are_detected() {
        let routes = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
            eth0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
            eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
            eth0\t0000000A\t0100000A\t0003\t0\t0\t0\t000000FF\t0\t0\t0\n\
            tun0\t00000080\t00000000\t0001\t0\t0\t0\t00000080\t0\t0\t0\n\
            h123456n1\t0001010A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        for (subnet, expect) in [
            ("10.0.0.0/16", Some("eth0")),
            ("10.0.0.128/25", Some("eth0")),
            ("10.1.1.0/24", None),
            ("192.168.0.0/24", None),
        ] {
            let found = overlapping_route(routes, "h123456n", subnet.parse().expect("a network"));
            assert_eq!(found.as_ref().map(|(interface, _)| interface.as_str()), expect, "{subnet}");
        }
    }

    #[test]
    fn interface_names_fit_the_kernel() {
        let bridge = bridge("some-cluster", "0123abcd", "10.1.2.0/24".parse().expect("a network"));
        assert!(bridge.interface.len() <= 15, "{}", bridge.interface);
        assert_eq!(bridge.gateway, Ipv4Addr::new(10, 1, 2, 1));
    }
}
