//! Reads the addresses and the counters of this machine's network interfaces.

use ipnet::Ipv4Net;
use nix::sys::socket::LinkAddr;

/// An IPv4 address of this machine on an Ethernet interface.
#[derive(Clone)]
pub struct Network {
    /// The address with its prefix length.
    pub address: Ipv4Net,
    /// The name of the interface.
    pub interface: String,
    /// The index and the hardware address of the interface.
    pub link: LinkAddr,
}

/// Returns the machine's networks. Blocks while the kernel adds or removes any interface.
pub fn networks() -> nix::Result<Vec<Network>> {
    let all = Vec::from_iter(nix::ifaddrs::getifaddrs()?);
    let networks = all.iter().filter_map(|one| {
        let address =
            Ipv4Net::with_netmask(one.address?.as_sockaddr_in()?.ip(), one.netmask?.as_sockaddr_in()?.ip()).ok()?;
        let mut same = all.iter().filter(|other| other.interface_name == one.interface_name);
        let link = same.find_map(|other| other.address?.as_link_addr().copied())?;
        (link.hatype() == libc::ARPHRD_ETHER).then(|| Network { address, interface: one.interface_name.clone(), link })
    });
    Ok(networks.collect())
}

/// Returns the number of bytes that `interface` has received, if it is known. The kernel responds without sleeping.
pub fn received_bytes(interface: &str) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let counters = table.lines().find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'))?;
    counters.split_whitespace().next()?.parse().ok()
}
