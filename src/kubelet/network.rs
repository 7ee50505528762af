//! The node's pod network: addresses for pods, and the bridge.
//!
//! Not here: routes between machines, Services, policies (the proxy). Invariant: an address is held by one pod at a time and stays
//! with it over restarts.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use rpc::link::interface_prefix;

use crate::runtime::Bridge;

fn interface(cluster_id: &str, hash: &str) -> String {
    format!("{}n{}", interface_prefix(cluster_id), &hash[..hash.len().min(7)])
}

/// The name that the kernel knows this node's bridge by.
pub fn bridge_interface(cluster_id: &str, node_uid: &str) -> String {
    interface(cluster_id, &crate::podspec::short_hash(cluster_id, node_uid))
}

/// The node's bridge on its pod CIDR; the first address is the host's.
pub fn bridge(cluster_id: &str, hash: &str, subnet: Ipv4Net) -> Bridge {
    let subnet = subnet.trunc();
    Bridge {
        name: format!("{hash}-pods"),
        interface: interface(cluster_id, hash),
        mtu: None,
        subnet,
        gateway: Ipv4Addr::from(u32::from(subnet.network()).saturating_add(1)),
    }
}

/// Completes when the interface is removed, as `docker network prune` does to the bridge of a node without pods. It never completes
/// for an interface that does not exist in this network namespace, such as the bridge of a hollow node.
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

/// Returns how many pods a subnet has addresses for: all but the network, gateway and broadcast addresses and the last host
/// address, which the node's network probe uses.
pub fn pod_addresses(subnet: Ipv4Net) -> u32 {
    1_u32.checked_shl(u32::from(32 - subnet.prefix_len())).unwrap_or(u32::MAX).saturating_sub(4)
}

/// Which pod has which address.
#[derive(Debug, Default)]
pub struct Addresses {
    held: BTreeMap<Ipv4Addr, String>,
    next: u32,
}

impl Addresses {
    /// Takes the address that the pod had.
    pub fn hold(&mut self, address: Ipv4Addr, uid: &str) -> bool {
        let owner = self.held.entry(address).or_insert_with(|| uid.to_owned());
        owner == uid
    }

    /// The pod's address, or the next free one of the network; released addresses are used again last.
    pub fn take(&mut self, subnet: Ipv4Net, uid: &str) -> Option<Ipv4Addr> {
        if let Some((address, _)) = self.held.iter().find(|(address, owner)| *owner == uid && subnet.contains(*address))
        {
            return Some(*address);
        }
        self.held.retain(|_, owner| owner != uid);
        let first = u32::from(subnet.network());
        let usable = pod_addresses(subnet);
        for _ in 0..usable {
            let address = Ipv4Addr::from(first + 2 + self.next % usable);
            self.next = self.next.wrapping_add(1);
            if let Entry::Vacant(free) = self.held.entry(address) {
                free.insert(uid.to_owned());
                return Some(address);
            }
        }
        // The avoided addresses may be free by now. The next attempt tries them.
        self.held.retain(|_, owner| !owner.is_empty());
        None
    }

    /// Skips the address until no other is free.
    pub fn avoid(&mut self, address: Ipv4Addr) {
        self.held.insert(address, String::new());
    }

    pub fn release(&mut self, uid: &str) {
        self.held.retain(|_, owner| owner != uid);
    }
}

/// A route of this machine that the pod network would shadow: (interface, network).
pub fn overlap(routes: &str, own_prefix: &str, subnet: Ipv4Net) -> Option<(String, Ipv4Net)> {
    // /proc/net/route: Iface Destination Gateway Flags RefCnt Use Metric Mask …, addresses in hex, little endian.
    routes.lines().skip(1).find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let address =
            |at: usize| u32::from_str_radix(words.get(at)?, 16).ok().map(|raw| Ipv4Addr::from(raw.swap_bytes()));
        let (interface, network, mask) = (*words.first()?, address(1)?, address(7)?);
        let network = Ipv4Net::with_netmask(network, mask).ok()?;
        let ours = interface.starts_with(own_prefix);
        // A default route, which VPNs split in two, and a wider route through a gateway yield to the bridge's own.
        let is_wider_via_gateway = network.prefix_len() < subnet.prefix_len() && !address(2)?.is_unspecified();
        let wide = network.prefix_len() <= 1 || is_wider_via_gateway;
        let meets = network.contains(&subnet) || subnet.contains(&network);
        (!ours && !wide && meets).then(|| (interface.to_owned(), network))
    })
}

/// Refuses a pod network that this machine already uses for something else.
pub fn check_overlap(cluster_id: &str, subnet: Ipv4Net) -> Result<(), String> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    match overlap(&routes, &interface_prefix(cluster_id), subnet) {
        Some((interface, network)) => Err(format!(
            "the pod network {subnet} overlaps with {network} on interface {interface} of this machine: create the cluster with another --cluster-cidr, or remove that network"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_unique_and_kept() {
        let subnet: Ipv4Net = "10.1.0.0/29".parse().expect("a network");
        let mut addresses = Addresses::default();
        assert!(addresses.hold(Ipv4Addr::new(10, 1, 0, 3), "kept"));
        assert!(!addresses.hold(Ipv4Addr::new(10, 1, 0, 3), "other"));
        let taken: Vec<_> = ["a", "b", "c", "d"].map(|uid| addresses.take(subnet, uid)).to_vec();
        let at = |last| Some(Ipv4Addr::new(10, 1, 0, last));
        assert_eq!(taken, [at(2), at(4), at(5), None]);
        assert_eq!(addresses.take(subnet, "a"), at(2));
        assert_eq!(addresses.take(subnet, "kept"), at(3));
        assert_eq!(addresses.take(subnet, "e"), None);
        addresses.release("b");
        assert_eq!(addresses.take(subnet, "e"), at(4));
        addresses.avoid(Ipv4Addr::new(10, 1, 0, 4));
        assert_eq!(addresses.take(subnet, "e"), None, "its address is another's, and no other is free");
        assert_eq!(addresses.take(subnet, "e"), at(4), "an avoided address is tried again as the last resort");
        assert_eq!(addresses.take("10.2.0.0/31".parse().expect("a network"), "x"), None);
    }

    #[test]
    fn overlaps() {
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
            let found = overlap(routes, "h123456n", subnet.parse().expect("a network"));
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
