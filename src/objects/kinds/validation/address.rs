//! Validation of IP addresses and CIDRs in objects.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::{FieldErrors, FieldRef};

const INVALID_IP_MESSAGE: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";

/// Parses an IP address, in which the numbers of an IPv4 address may have leading zeros. Upstream: `ParseIPSloppy`.
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let mut numbers = text.split('.').map(parse_number);
        let octets = [numbers.next()??, numbers.next()??, numbers.next()??, numbers.next()??];
        numbers.next().is_none().then(|| IpAddr::from(octets))
    })
}

/// Parses a CIDR, whose numbers may have leading zeros. Upstream: `ParseCIDRSloppy`.
pub(crate) fn parse_cidr(text: &str) -> Option<IpNet> {
    let (ip, length) = text.split_once('/')?;
    IpNet::new(parse_ip(ip)?, parse_number(length)?).ok()
}

fn parse_number(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

/// Validates that the field is an unambiguous IP address. Upstream: `IsValidIPForLegacyField`.
pub(crate) fn validate_ip(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    errors.extend(ip_problem(at.text()).map(|message| at.invalid_value(at.text(), message)));
}

/// Returns why `text` is not an unambiguous IP address, or `None` if it is one.
pub(crate) fn ip_problem(text: &str) -> Option<&'static str> {
    match text.parse::<IpAddr>() {
        Ok(ip) => is_ipv4_mapped(ip).then_some("must not be an IPv4-mapped IPv6 address"),
        Err(_) if parse_ip(text).is_some() => Some("must not have leading 0s"),
        Err(_) => Some(INVALID_IP_MESSAGE),
    }
}

/// Validates an endpoint's IP address, which must not be unspecified, loopback or link-local. Upstream:
/// `ValidateEndpointIP`.
pub(crate) fn validate_endpoint_ip(at: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_ip(at, errors);
    let Ok(ip) = at.text().parse::<IpAddr>() else { return };
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    if ip.is_unspecified() {
        errors.push(at.invalid(format!("may not be unspecified ({})", at.text())));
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

/// Returns the warning for an IP address that is not in its standard form. Upstream: `GetWarningsForIP`.
pub(crate) fn ip_warning(at: &FieldRef<'_>) -> Option<String> {
    let path = &at.path;
    let text = at.text();
    let standard = parse_ip(text)?.to_canonical().to_string();
    if ip_problem(text).is_some() {
        let future = "will be considered invalid in a future Kubernetes release";
        return Some(format!("{path}: non-standard IP address {text:?} {future}: use {standard:?}"));
    }
    (standard != text)
        .then(|| format!("{path}: IPv6 address {text:?} should be in RFC 5952 canonical format ({standard:?})"))
}

/// Returns the warning for a CIDR that is not in its standard form. Upstream: `GetWarningsForCIDR`.
pub(crate) fn cidr_warning(at: &FieldRef<'_>) -> Option<String> {
    let path = &at.path;
    let text = at.text();
    let network = parse_cidr(text)?;
    let standard = network.trunc().to_string();
    if network.addr() != network.network() {
        let single = IpNet::from(network.addr()).to_string();
        let choices = format!("should be {standard:?} or {single:?}?");
        return Some(format!("{path}: CIDR value {text:?} is ambiguous in this context ({choices})"));
    }
    (standard != text && network.addr().is_ipv6())
        .then(|| format!("{path}: IPv6 CIDR value {text:?} should be in RFC 5952 canonical format ({standard:?})"))
}

/// Returns whether the API accepts `text` as the IP address of an endpoint.
pub fn is_endpoint_address(text: &str) -> bool {
    let mut errors = FieldErrors::default();
    validate_endpoint_ip(&FieldRef::root(&text.into()), &mut errors);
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
pub(crate) fn validate_cidr(at: &FieldRef<'_>, known: &BTreeSet<&str>, errors: &mut FieldErrors) -> Option<IpNet> {
    let parsed = parse_cidr(at.text());
    let has_leading_zeros =
        |(ip, length): (&str, &str)| ip.parse::<IpAddr>().is_err() || (length.len() > 1 && length.starts_with('0'));
    let wrong = match parsed {
        None => Some("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"),
        Some(_) if at.text().split_once('/').is_some_and(has_leading_zeros) => {
            Some("must not have leading 0s in IP or prefix length")
        }
        Some(network) if is_ipv4_mapped(network.addr()) => Some("must not have an IPv4-mapped IPv6 address"),
        Some(network) if network.addr() != network.network() => Some("must not have bits set beyond the prefix length"),
        Some(_) => None,
    };
    if !known.contains(at.text()) {
        errors.extend(wrong.map(|why| at.invalid(why)));
    }
    parsed
}
