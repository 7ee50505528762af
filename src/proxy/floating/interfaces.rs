//! Reads the addresses and the counters of this machine's network interfaces, and joins multicast groups on them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use nix::sys::socket::{LinkAddr, SockaddrStorage};
use socket2::{Domain, Socket, Type};

use super::ndp;

/// An IP address of this machine on an Ethernet interface.
#[derive(Clone)]
pub struct Network {
    /// The address with its prefix length.
    pub address: IpNet,
    /// The name of the interface.
    pub interface: String,
    /// The index and the hardware address of the interface.
    pub link: LinkAddr,
}

/// Returns the machine's networks. Blocks while the kernel adds or removes any interface.
pub fn networks() -> nix::Result<Vec<Network>> {
    let all = Vec::from_iter(nix::ifaddrs::getifaddrs()?);
    let networks = all.iter().filter_map(|one| {
        let address = IpNet::with_netmask(ip_address(&one.address?)?, ip_address(&one.netmask?)?).ok()?;
        let mut same = all.iter().filter(|other| other.interface_name == one.interface_name);
        let link = same.find_map(|other| other.address?.as_link_addr().copied())?;
        (link.hatype() == libc::ARPHRD_ETHER).then(|| Network { address, interface: one.interface_name.clone(), link })
    });
    Ok(networks.collect())
}

fn ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(address) => Some(address.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// Returns the network on which `address` is announced.
pub fn network_of(networks: &[Network], address: IpAddr) -> Option<&Network> {
    networks.iter().find(|network| network.address.contains(&address))
}

/// The memberships without which switches and network cards drop the solicitations for IPv6 addresses, by address and
/// index of the interface. Each has its own socket, because `net.core.optmem_max` limits those of one.
#[derive(Default)]
pub struct Memberships(BTreeMap<(Ipv6Addr, usize), Socket>);

impl Memberships {
    /// Returns whether no group is joined.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Joins the groups of `addresses`, and leaves all others. Blocks like [`networks`].
    pub fn updated(mut self, addresses: &[IpAddr], networks: &[Network]) -> Self {
        let mut current = BTreeMap::new();
        for address in addresses {
            let Some(network) = network_of(networks, *address) else { continue };
            let IpAddr::V6(address) = *address else { continue };
            let index = network.link.ifindex();
            match self.0.remove(&(address, index)).map_or_else(|| join(address, index), Ok) {
                Ok(socket) => {
                    current.insert((address, index), socket);
                }
                Err(error) => tracing::warn!(%address, %error, "failed to join a floating address's multicast group"),
            }
        }
        Self(current)
    }
}

fn join(address: Ipv6Addr, index: usize) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.join_multicast_v6(&ndp::solicited_node_group(address), index as u32)?;
    Ok(socket)
}

/// Returns the number of bytes that `interface` has received, if it is known. The kernel responds without sleeping.
pub fn received_bytes(interface: &str) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
    counters.split_whitespace().next()?.parse().ok()
}
