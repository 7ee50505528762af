//! The addresses under which the Service `kubernetes` lists the masters.
//!
//! Pods cannot reach a master on loopback, as those of `hactl local up` are. Such a master is listed with its own port
//! at the Service's ClusterIP, which the nodes forward to it. That address is in every master's certificate, does not
//! depend on the machine's network, and is not reachable from other machines.

use std::net::{IpAddr, Ipv4Addr};

use objects::ip::DualCidr;

/// Returns the address that the endpoints list for a master at `address`.
pub(crate) fn published_address(service_cidr: DualCidr, address: IpAddr) -> IpAddr {
    if address != Ipv4Addr::LOCALHOST {
        return address;
    }
    service_cidr.primary.hosts().next().unwrap_or(address)
}

/// Returns the address of the master that the endpoints list as `published`.
pub fn master_address(service_cidr: DualCidr, published: IpAddr) -> IpAddr {
    let is_cluster_ip = service_cidr.primary.hosts().next() == Some(published);
    if is_cluster_ip { Ipv4Addr::LOCALHOST.into() } else { published }
}
