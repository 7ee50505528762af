//! Validation of IP addresses and CIDRs in objects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::{FieldErrors, JsonFieldPathAndValue};

const INVALID_IP_MESSAGE: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";

/// Validates that the field is an IP address.
pub(crate) fn validate_ip(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    if at.text().parse::<IpAddr>().is_err() {
        errors.push(at.invalid(INVALID_IP_MESSAGE));
    }
}

/// Validates an endpoint IP address, which must not be unspecified, loopback, link-local or IPv4-mapped.
pub(crate) fn validate_endpoint_ip(at: &JsonFieldPathAndValue<'_>, errors: &mut FieldErrors) {
    let Ok(ip) = at.text().parse::<IpAddr>() else {
        errors.push(at.invalid(INVALID_IP_MESSAGE));
        return;
    };
    if is_ipv4_mapped(ip) {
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

/// Returns whether the API accepts `text` as the IP address of an endpoint.
pub fn is_endpoint_address(text: &str) -> bool {
    let mut errors = FieldErrors::default();
    validate_endpoint_ip(&JsonFieldPathAndValue::root(&text.into()), &mut errors);
    errors.is_empty()
}

fn is_link_local_multicast(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

/// Returns whether `ip` is an IPv4-mapped IPv6 address. Programs disagree about which family such an address has.
fn is_ipv4_mapped(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_ipv4_mapped().is_some())
}

/// Parses a CIDR field. Reports an error if it is malformed or has host bits set, unless it is in `known`, the values
/// of the old object.
pub(crate) fn validate_cidr(
    at: &JsonFieldPathAndValue<'_>,
    known: &BTreeSet<&str>,
    errors: &mut FieldErrors,
) -> Option<IpNet> {
    let parsed = at.text().parse::<IpNet>().ok();
    let wrong = match parsed {
        None => Some("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"),
        Some(network) if is_ipv4_mapped(network.addr()) => Some("must not have an IPv4-mapped IPv6 address"),
        Some(network) if network.addr() != network.network() => Some("must not have bits set beyond the prefix length"),
        Some(_) => None,
    };
    if !known.contains(at.text()) {
        errors.extend(wrong.map(|why| at.invalid(why)));
    }
    parsed
}
