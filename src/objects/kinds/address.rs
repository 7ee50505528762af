//! IP addresses and networks in objects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::{At, Errors};

const NO_ADDRESS: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";

/// Any address.
pub(super) fn any(at: &At<'_>, errors: &mut Errors) {
    if at.text().parse::<IpAddr>().is_err() {
        errors.push(at.invalid(NO_ADDRESS));
    }
}

/// An address that something other than the machine itself can have.
pub(super) fn endpoint(at: &At<'_>, errors: &mut Errors) {
    let Ok(ip) = at.text().parse::<IpAddr>() else {
        errors.push(at.invalid(NO_ADDRESS));
        return;
    };
    if is_mapped(ip) {
        errors.push(at.invalid("must not be an IPv4-mapped IPv6 address"));
    }
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if ip.is_unspecified() {
        errors.push(at.invalid("may not be unspecified (0.0.0.0 or ::)"));
    }
    if ip.is_loopback() {
        errors.push(at.invalid("may not be in the loopback range (127.0.0.0/8, ::1/128)"));
    }
    if link_local {
        errors.push(at.invalid("may not be in the link-local range (169.254.0.0/16, fe80::/10)"));
    }
    if is_link_local_multicast(ip) {
        errors.push(at.invalid("may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"));
    }
}

/// Whether the API accepts `text` as the address of an endpoint.
pub fn is_endpoint_address(text: &str) -> bool {
    let mut errors = Errors::default();
    endpoint(&At::root(&text.into()), &mut errors);
    errors.is_empty()
}

fn is_link_local_multicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

/// An IPv4 address in the clothes of the other family: programs do not agree which it is of.
fn is_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some())
}

/// The network here. What is none, or says more than its network, is an error, unless it is `known`: it was there before.
pub(super) fn network(at: &At<'_>, known: &BTreeSet<&str>, errors: &mut Errors) -> Option<IpNet> {
    let parsed = at.text().parse::<IpNet>().ok();
    let wrong = match parsed {
        None => Some("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"),
        Some(network) if is_mapped(network.addr()) => Some("must not have an IPv4-mapped IPv6 address"),
        Some(network) if network.addr() != network.network() => Some("must not have bits set beyond the prefix length"),
        Some(_) => None,
    };
    if !known.contains(at.text()) {
        errors.extend(wrong.map(|why| at.invalid(why)));
    }
    parsed
}
