//! The machine's IPv4 addresses, and which of them other machines can reach. Kubernetes' counterpart is
//! `ChooseHostInterface`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use ipnet::Ipv4Net;
use nix::net::if_::InterfaceFlags;

/// The name prefixes of bridges and tunnels that serve only local containers and VMs.
const CONTAINER_INTERFACES: [&str; 8] = ["docker", "br-", "veth", "virbr", "cni", "flannel", "lxcbr", "podman"];
/// A documentation address, which as a rule only the default route leads to.
const DEFAULT_ROUTE_PROBE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

/// The IPv4 addresses of all interfaces that are up, each with its interface's name. Primary addresses come before
/// secondary ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceAddresses(pub Vec<(String, Ipv4Net)>);

impl InterfaceAddresses {
    /// Reads the interface addresses from the kernel. Blocks briefly.
    ///
    /// # Errors
    /// Fails if `getifaddrs` fails.
    pub fn read() -> io::Result<Self> {
        let up = nix::ifaddrs::getifaddrs()?.filter(|one| one.flags.contains(InterfaceFlags::IFF_UP));
        let addresses = up.filter_map(|one| {
            let address = one.address?.as_sockaddr_in()?.ip();
            let netmask = one.netmask?.as_sockaddr_in()?.ip();
            // An alias such as `eth0:1` is an address of `eth0`.
            let name = one.interface_name.split(':').next()?.to_owned();
            Some((name, Ipv4Net::with_netmask(address, netmask).ok()?))
        });
        Ok(Self(addresses.collect()))
    }

    /// Returns the name of the interface that has `address`.
    pub fn name_of(&self, address: Ipv4Addr) -> Option<&str> {
        self.0.iter().find(|(_, network)| network.addr() == address).map(|(name, _)| name.as_str())
    }

    /// Whether `address` is on this machine, and neither loopback, link-local nor part of hactl's pod network.
    pub fn is_usable(&self, address: Ipv4Addr) -> bool {
        let is_routable = !address.is_loopback() && !address.is_link_local();
        is_routable && self.name_of(address).is_some_and(|name| !is_pod_network(name))
    }

    /// Whether `address` is that of a bridge for local containers.
    pub fn is_container_bridge(&self, address: Ipv4Addr) -> bool {
        self.name_of(address).is_some_and(|name| CONTAINER_INTERFACES.iter().any(|prefix| name.starts_with(prefix)))
    }

    /// Returns the first usable address of an interface. Floating addresses, such as keepalived's, come after it.
    pub fn primary(&self, interface: &str) -> Option<Ipv4Addr> {
        let addresses = self.0.iter().filter(|(name, _)| name == interface).map(|(_, network)| network.addr());
        addresses.filter(|address| self.is_usable(*address)).min_by_key(|address| self.has_no_subnet(*address))
    }

    /// Whether `address` is on this machine as a /32, as floating addresses are, and the primary ones in some clouds.
    pub fn has_no_subnet(&self, address: Ipv4Addr) -> bool {
        self.0.iter().any(|(_, network)| network.addr() == address && network.prefix_len() == 32)
    }

    /// Returns this machine's first address in a subnet that contains `address`.
    pub fn on_link_with(&self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        self.0.iter().find(|(_, network)| network.contains(&address)).map(|(_, network)| network.addr())
    }

    /// Whether `address`, which is not on this machine, can be its public address behind NAT.
    pub fn may_be_nat(&self, address: Ipv4Addr) -> bool {
        let is_private = |(_, network): &(String, Ipv4Net)| {
            network.addr().is_private() && self.is_usable(network.addr()) && !self.is_container_bridge(network.addr())
        };
        !address.is_private() && self.on_link_with(address).is_none() && self.0.iter().any(is_private)
    }

    /// Returns the source address of the default route, or without one the first address that other machines may reach.
    pub fn default_address(&self) -> Option<Ipv4Addr> {
        let routed = source_towards(DEFAULT_ROUTE_PROBE).filter(|address| self.is_usable(*address));
        routed.or_else(|| self.first_external())
    }

    /// Returns the first usable address that is not a container bridge's.
    pub fn first_external(&self) -> Option<Ipv4Addr> {
        let mut addresses = self.0.iter().map(|(_, network)| network.addr());
        addresses.find(|address| self.is_usable(*address) && !self.is_container_bridge(*address))
    }
}

/// Whether an interface's name starts with an [`rpc::link::interface_prefix`], of any cluster.
fn is_pod_network(name: &str) -> bool {
    let digest = name.strip_prefix('h').and_then(|rest| rest.get(..6));
    name.len() > 7 && digest.is_some_and(|digest| digest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns the source address of the route to `peer`, if there is a route. Sends nothing.
pub fn source_towards(peer: Ipv4Addr) -> Option<Ipv4Addr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    socket.connect(SocketAddr::from((peer, 9))).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(address) if !address.is_unspecified() => Some(address),
        _ => None,
    }
}
