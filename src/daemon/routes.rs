//! Compares the ranges of pods and Services with the routes of this machine.

use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use kubelet::interfaces::InterfaceAddresses;

use crate::error::{AddressError, ErrorContextExt, Result};
use crate::settings::Settings;

const ROUTE_TABLE: &str = "/proc/net/route";
const IPV6_ROUTE_TABLE: &str = "/proc/net/ipv6_route";
/// A route with a shorter prefix is a default route in effect. VPN clients add `0.0.0.0/1` and `128.0.0.0/1`.
const MIN_PREFIX_LENGTH: u8 = 8;

/// A route of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRoute {
    pub interface: String,
    pub network: IpNet,
    /// Whether the network is directly attached to this machine, rather than behind a gateway or a VPN.
    pub is_on_link: bool,
}

/// Returns this machine's routes, without default routes.
///
/// # Errors
/// Fails if the kernel's routing table cannot be read.
pub fn read() -> Result<Vec<HostRoute>> {
    let table = std::fs::read_to_string(ROUTE_TABLE).with_context(|| format!("cannot read {ROUTE_TABLE}"))?;
    let interfaces = InterfaceAddresses::read().context("failed to read this machine's addresses")?;
    let mut routes = parse(&table, &interfaces);

    match std::fs::read_to_string(IPV6_ROUTE_TABLE) {
        Ok(table) => routes.extend(table.lines().filter_map(|line| parse_ipv6_route(line, &interfaces))),
        // The kernel has no IPv6.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(|| format!("cannot read {IPV6_ROUTE_TABLE}")),
    }
    Ok(routes)
}

/// Parses a line of [`IPV6_ROUTE_TABLE`]. It skips unreachable routes, which are on `lo`: a machine has one for a
/// prefix that is delegated to it, and such a prefix is meant to be used.
fn parse_ipv6_route(line: &str, interfaces: &InterfaceAddresses) -> Option<HostRoute> {
    let fields = Vec::from_iter(line.split_whitespace());
    let [destination, length, _, _, gateway, _, _, _, _, interface] = fields[..] else { return None };
    let address = |text: &str| u128::from_str_radix(text, 16).ok().map(Ipv6Addr::from_bits);
    let network = IpNet::new(address(destination)?.into(), u8::from_str_radix(length, 16).ok()?).ok()?;
    if interface == "lo" || network.prefix_len() <= MIN_PREFIX_LENGTH {
        return None;
    }

    // An address from DHCPv6 is a /128, whatever the prefix of its link is.
    let has_address = interfaces.0.iter().any(|(name, own)| name == interface && network.contains(&own.addr()));
    let is_on_link = address(gateway)?.is_unspecified() && has_address;
    Some(HostRoute { interface: interface.to_owned(), network, is_on_link })
}

fn parse(table: &str, interfaces: &InterfaceAddresses) -> Vec<HostRoute> {
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address =
            |index: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(index)?, 16).ok()?.to_ne_bytes()));
        let network = IpNet::with_netmask(address(1)?.into(), address(7)?.into()).ok()?;
        // The routes into a VPN have no gateway either.
        let is_on_link = address(2)?.is_unspecified() && interfaces.0.iter().any(|(_, own)| own.trunc() == network);
        Some(HostRoute { interface: (*fields.first()?).to_owned(), network, is_on_link })
    };
    table.lines().filter_map(route).filter(|route| route.network.prefix_len() >= MIN_PREFIX_LENGTH).collect()
}

/// Returns whether two CIDR ranges have an address in common.
pub fn overlap(one: IpNet, other: IpNet) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// Checks that the IPv4 ranges of pods and Services are disjoint. The rules of the settings check the IPv6 ranges.
///
/// # Errors
/// Fails if they overlap.
pub fn check_disjoint(settings: &Settings) -> Result<()> {
    let pods = settings.cluster_cidr.primary;
    let services = settings.service_cluster_ip_range.primary;
    if overlap(pods, services) { Err(AddressError::RangesOverlap { pods, services }.into()) } else { Ok(()) }
}

/// Returns an error for each range of a new cluster that overlaps a route of this machine.
///
/// # Errors
/// Fails if the routes cannot be read.
pub fn conflicts_of_new_cluster(settings: &Settings) -> Result<Vec<AddressError>> {
    let routes = read()?;
    let conflicts = settings.cluster_ranges().into_iter().filter_map(|(setting, range)| {
        let HostRoute { interface, network, .. } = routes.iter().find(|route| overlap(range, route.network))?.clone();
        Some(AddressError::RangeInUse { range, setting, network, interface })
    });
    Ok(conflicts.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn default_routes_and_their_halves_are_left_out() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask\n\
                     eth0 00000000 0100A8C0 0003 0 0 0 00000000\n\
                     tun0 00000000 0100080A 0003 0 0 0 00000080\n\
                     tun0 0000000A 0100080A 0003 0 0 0 000000FF\n\
                     wg0 0000F40A 00000000 0001 0 0 0 0000FFFF\n\
                     eth0 0000A8C0 00000000 0001 0 0 0 00FFFFFF\n";
        let interfaces = InterfaceAddresses(vec![("eth0".to_owned(), "192.168.0.5/24".parse().expect("an address"))]);
        let found: Vec<String> =
            parse(table, &interfaces).iter().map(|route| format!("{} {}", route.network, route.is_on_link)).collect();
        assert_eq!(found, ["10.0.0.0/8 false", "10.244.0.0/16 false", "192.168.0.0/24 true"]);
    }

    #[test]
    fn default_and_unreachable_ipv6_routes_are_left_out() {
        let interfaces = InterfaceAddresses(vec![("eth0".to_owned(), "fd00::5/128".parse().expect("an address"))]);
        for (prefix, length, interface, expected) in [
            ("fd00", "40", "eth0", Some("fd00::/64 true")),
            ("fd01", "30", "wg0", Some("fd01::/48 false")),
            ("fd02", "38", "lo", None),
            ("2000", "03", "tun0", None),
        ] {
            let line = format!("{prefix:0<32} {length} 0 00 0 00000100 00000001 00000000 00000001 {interface}");
            let found =
                parse_ipv6_route(&line, &interfaces).map(|route| format!("{} {}", route.network, route.is_on_link));
            assert_eq!(found.as_deref(), expected);
        }
    }

    #[test]
    fn overlapping_ranges() {
        for (one, other, expected) in [
            ("10.244.0.0/16", "10.244.3.0/24", true),
            ("10.244.3.0/24", "10.244.0.0/16", true),
            ("10.244.0.0/16", "10.245.0.0/16", false),
            ("10.244.0.0/16", "10.0.0.0/8", true),
        ] {
            assert_eq!(overlap(one.parse().expect(one), other.parse().expect(other)), expected, "{one} {other}");
        }
    }
}
