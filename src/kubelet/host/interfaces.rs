//! The machine's IP addresses, and which of them other machines can reach. Kubernetes' counterpart is
//! `ChooseHostInterface`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use ipnet::IpNet;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use objects::ip::IpFamily;

/// The name prefixes of bridges and tunnels that serve only local containers and VMs.
const CONTAINER_INTERFACES: [&str; 8] = ["docker", "br-", "veth", "virbr", "cni", "flannel", "lxcbr", "podman"];
/// The flags of IPv6 addresses that do not work yet, or will soon be gone.
const UNSTABLE_FLAGS: u32 = libc::IFA_F_TEMPORARY | libc::IFA_F_DEPRECATED | libc::IFA_F_TENTATIVE;

/// The addresses of all interfaces that are up, each with its interface's name. Primary addresses come before secondary
/// ones. Link-local, temporary, deprecated and tentative IPv6 addresses are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InterfaceAddresses(pub Vec<(String, IpNet)>);

impl InterfaceAddresses {
    /// Reads the interface addresses from the kernel. Blocks briefly.
    ///
    /// # Errors
    /// Fails if `getifaddrs` fails or `/proc` cannot be read.
    pub fn read() -> io::Result<Self> {
        let up = nix::ifaddrs::getifaddrs()?.filter(|one| one.flags.contains(InterfaceFlags::IFF_UP));
        let addresses = up.filter_map(|one| {
            let address = ip_of(&one.address?)?;
            let netmask = ip_of(&one.netmask?)?;
            // An alias such as `eth0:1` is an address of `eth0`.
            let name = one.interface_name.split(':').next()?.to_owned();
            Some((name, IpNet::with_netmask(address, netmask).ok()?))
        });
        let (ipv4, mut ipv6): (Vec<_>, Vec<_>) = addresses.partition(|(_, network)| network.addr().is_ipv4());
        ipv6.retain(|(_, network)| !is_link_local(network.addr()));
        if ipv6.iter().any(|(_, network)| !network.addr().is_loopback()) {
            let table = std::fs::read_to_string("/proc/thread-self/net/if_inet6")?;
            let unstable = Vec::from_iter(table.lines().filter_map(unstable_address));
            ipv6.retain(|(_, network)| !unstable.contains(&network.addr()));
        }
        // The kernel lists an interface's newest IPv6 address first. A private one outlasts the provider's prefix.
        for interface in ipv6.chunk_by_mut(|one, next| one.0 == next.0) {
            interface.reverse();
            interface.sort_by_key(|(_, network)| !is_private(network.addr()));
        }
        Ok(Self([ipv4, ipv6].concat()))
    }

    /// Returns the name of the interface that has `address`.
    pub fn name_of(&self, address: IpAddr) -> Option<&str> {
        self.0.iter().find(|(_, network)| network.addr() == address).map(|(name, _)| name.as_str())
    }

    /// Whether `address` is on this machine, and neither loopback, link-local nor part of hactl's pod network.
    pub fn is_usable(&self, address: IpAddr) -> bool {
        let is_routable = !address.is_loopback() && !is_link_local(address);
        is_routable && self.name_of(address).is_some_and(|name| !is_pod_network(name))
    }

    /// Whether `address` is that of a bridge for local containers.
    pub fn is_container_bridge(&self, address: IpAddr) -> bool {
        self.name_of(address).is_some_and(|name| CONTAINER_INTERFACES.iter().any(|prefix| name.starts_with(prefix)))
    }

    /// Returns the first usable address of an interface. Floating addresses, such as keepalived's, come after it.
    pub fn primary(&self, interface: &str, family: IpFamily) -> Option<IpAddr> {
        let addresses = self.of_family(family).filter(|(name, _)| name == interface).map(|(_, network)| network.addr());
        addresses.filter(|address| self.is_usable(*address)).min_by_key(|address| self.has_no_subnet(*address))
    }

    /// Whether `address` is a /32 or /128 of this machine, like floating addresses and some clouds' primary ones.
    pub fn has_no_subnet(&self, address: IpAddr) -> bool {
        self.0.iter().any(|(_, network)| network.addr() == address && network.prefix_len() == network.max_prefix_len())
    }

    /// Returns this machine's first address in a subnet that contains `address`.
    pub fn on_link_with(&self, address: IpAddr) -> Option<IpAddr> {
        self.0.iter().find(|(_, network)| network.contains(&address)).map(|(_, network)| network.addr())
    }

    /// Whether `address`, which is not on this machine, can be its public address behind NAT.
    pub fn may_be_nat(&self, address: IpAddr) -> bool {
        let is_inside = |(_, network): &(String, IpNet)| {
            is_private(network.addr()) && self.is_usable(network.addr()) && !self.is_container_bridge(network.addr())
        };
        let has_private_address = self.of_family(IpFamily::of(address)).any(is_inside);
        !is_private(address) && self.on_link_with(address).is_none() && has_private_address
    }

    /// Returns the source address of the default route, or without one the first address that other machines may reach.
    pub fn default_address(&self, family: IpFamily) -> Option<IpAddr> {
        // As a rule, only the default route leads to a documentation address.
        let peer = match family {
            IpFamily::V4 => IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
            IpFamily::V6 => IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
        };
        let routed = self.stable_source_towards(peer).filter(|address| self.is_usable(*address));
        routed.or_else(|| self.first_external(family))
    }

    /// Like [`source_towards`], but returns the first stable address in the subnet of an IPv6 source. The kernel itself
    /// prefers temporary addresses and new ones, which may be floating.
    pub fn stable_source_towards(&self, peer: IpAddr) -> Option<IpAddr> {
        let source = source_towards(peer)?;
        if source.is_ipv4() { Some(source) } else { self.on_link_with(source) }
    }

    fn of_family(&self, family: IpFamily) -> impl Iterator<Item = &(String, IpNet)> {
        self.0.iter().filter(move |(_, network)| IpFamily::of(network.addr()) == family)
    }

    /// Returns the first usable address that is not a container bridge's.
    pub fn first_external(&self, family: IpFamily) -> Option<IpAddr> {
        let mut addresses = self.of_family(family).map(|(_, network)| network.addr());
        addresses.find(|address| self.is_usable(*address) && !self.is_container_bridge(*address))
    }
}

fn ip_of(address: &SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(ipv4) => Some(ipv4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

/// Returns the address of a line of `/proc/net/if_inet6` if it has one of the `UNSTABLE_FLAGS`.
fn unstable_address(line: &str) -> Option<IpAddr> {
    let mut columns = line.split_whitespace();
    let address = Ipv6Addr::from_bits(u128::from_str_radix(columns.next()?, 16).ok()?);
    let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
    (flags & UNSTABLE_FLAGS != 0).then_some(IpAddr::V6(address))
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Whether an interface's name starts with an [`rpc::link::interface_prefix`], of any cluster.
fn is_pod_network(name: &str) -> bool {
    let digest = name.strip_prefix('h').and_then(|rest| rest.get(..6));
    name.len() > 7 && digest.is_some_and(|digest| digest.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns the source address of the route to `peer`, if there is a route. Sends nothing.
pub fn source_towards(peer: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((IpFamily::of(peer).unspecified(), 0)).ok()?;
    socket.connect(SocketAddr::from((peer, 9))).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_stable_ipv6_addresses_are_selected() {
        let test = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this test needs root");
            let script = "ip link add eth0 up type veth peer name eth1; ip link set eth1 up
                          cd /proc/sys/net/ipv6/conf/eth0; echo 2 > use_tempaddr; echo 1000 > dad_transmits
                          ip address add 2001:db8::2/64 dev eth0
                          ip address add 2001:db8::3/64 dev eth0 nodad preferred_lft 0
                          ip address add 2001:db8::5/64 dev eth0 nodad mngtmpaddr
                          ip address add 2001:db8::4/128 dev eth0 nodad";
            assert!(std::process::Command::new("sh").args(["-ec", script]).status().expect("sh").success());
            let interfaces = InterfaceAddresses::read().expect("addresses");
            let stable: Option<IpAddr> = "2001:db8::5".parse().ok();
            assert_eq!(interfaces.0.len(), 2, "{interfaces:?}");
            assert_eq!(interfaces.primary("eth0", IpFamily::V6), stable);
            assert_eq!(interfaces.default_address(IpFamily::V6), stable);
            assert_eq!(interfaces.default_address(IpFamily::V4), None);
        };
        std::thread::spawn(test).join().expect("no panic");
    }
}
