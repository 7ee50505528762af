//! Compares the ranges of pods and Services with the routes of this machine.

use std::net::Ipv4Addr;

use ipnet::Ipv4Net;
use kubelet::node::interfaces::InterfaceAddresses;

use crate::error::{AddressError, ErrorContextExt, Result};
use crate::setting;
use crate::settings::Settings;

const ROUTE_TABLE: &str = "/proc/net/route";
/// A route with a shorter prefix is a default route in effect. VPN clients add `0.0.0.0/1` and `128.0.0.0/1`.
const MIN_PREFIX_LENGTH: u8 = 8;

/// An IPv4 route of the main table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRoute {
    pub interface: String,
    pub network: Ipv4Net,
    /// Whether the network is directly attached to this machine, rather than behind a gateway or a VPN.
    pub is_on_link: bool,
}

/// Returns this machine's routes, without default routes.
///
/// # Errors
/// Fails if the kernel's routing table cannot be read.
pub fn read() -> Result<Vec<HostRoute>> {
    let table = std::fs::read_to_string(ROUTE_TABLE).with_context(|| format!("cannot read {ROUTE_TABLE}"))?;
    Ok(parse(&table, &InterfaceAddresses::read().context("failed to read this machine's addresses")?))
}

fn parse(table: &str, interfaces: &InterfaceAddresses) -> Vec<HostRoute> {
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let address =
            |index: usize| Some(Ipv4Addr::from(u32::from_str_radix(fields.get(index)?, 16).ok()?.to_ne_bytes()));
        let network = Ipv4Net::with_netmask(address(1)?, address(7)?).ok()?;
        // The routes into a VPN have no gateway either.
        let is_on_link = address(2)?.is_unspecified() && interfaces.0.iter().any(|(_, own)| own.trunc() == network);
        Some(HostRoute { interface: (*fields.first()?).to_owned(), network, is_on_link })
    };
    table.lines().filter_map(route).filter(|route| route.network.prefix_len() >= MIN_PREFIX_LENGTH).collect()
}

/// Returns whether two CIDR ranges have an address in common.
pub fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// Checks that the pod and Service CIDRs are disjoint.
///
/// # Errors
/// Fails if they overlap.
pub fn check_disjoint(settings: &Settings) -> Result<()> {
    let pods = settings.cluster_cidr;
    let services = settings.service_cluster_ip_range;
    if overlap(pods, services) { Err(AddressError::RangesOverlap { pods, services }.into()) } else { Ok(()) }
}

/// Returns an error for each range of a new cluster that overlaps a route of this machine.
///
/// # Errors
/// Fails if the routes cannot be read.
pub fn conflicts_of_new_cluster(settings: &Settings) -> Result<Vec<AddressError>> {
    let routes = read()?;
    let ranges = [
        (setting!(cluster_cidr).name, settings.cluster_cidr),
        (setting!(service_cluster_ip_range).name, settings.service_cluster_ip_range),
    ];
    let conflicts = ranges.into_iter().filter_map(|(setting, range)| {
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
