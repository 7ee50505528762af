//! The values of network settings: address ranges and upstream DNS servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use objects::ip::{self, IpFamily};

/// The item of a network setting that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NetworkSettingError {
    /// An item of [`IpRanges`] is malformed.
    #[error("{0:?} is not an IP address or an ascending range")]
    Range(String),
    /// An item of [`Cidrs`] is malformed.
    #[error("{0:?} is not an address or a CIDR range")]
    Cidr(String),
    /// A domain of [`DnsUpstreams`] is malformed.
    #[error("{0:?} is not a valid domain")]
    Domain(String),
    /// A server of [`DnsUpstreams`] is malformed.
    #[error("{0:?} is not a valid name server address")]
    NameServer(String),
}

/// A set of address ranges of both families, parsed from a comma-separated list of items such as `192.0.2.7`,
/// `192.0.2.10-20`, `192.0.2.16/28`, `2001:db8::10-2001:db8::1f` or `2001:db8::/112`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IpRanges(Vec<(IpAddr, IpAddr)>);

impl IpRanges {
    /// Returns whether the set has no address ranges.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the set has an address of the family.
    pub fn has_family(&self, family: IpFamily) -> bool {
        self.addresses(family).next().is_some()
    }

    /// Returns whether any range overlaps the given network.
    pub fn overlaps(&self, network: IpNet) -> bool {
        // Every IPv4 address sorts before every IPv6 address.
        self.0.iter().any(|(first, last)| *first <= network.broadcast() && network.network() <= *last)
    }

    /// Returns whether `address` is an IP address within one of the ranges.
    pub fn contains(&self, address: &str) -> bool {
        address.parse::<IpAddr>().is_ok_and(|address| self.overlaps(address.into()))
    }

    /// Iterates over the family's addresses in the configured order. IPv6 ranges are too long to iterate to the end.
    pub fn addresses(&self, family: IpFamily) -> impl Iterator<Item = IpAddr> {
        let ranges = self.0.iter().filter(move |(first, _)| IpFamily::of(*first) == family);
        ranges.filter_map(|(first, last)| address_range(*first, *last)).flatten()
    }
}

/// Returns the addresses from `first` to `last`, or `None` if their families differ.
fn address_range(first: IpAddr, last: IpAddr) -> Option<IpAddrRange> {
    match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => Some(Ipv4AddrRange::new(first, last).into()),
        (IpAddr::V6(first), IpAddr::V6(last)) => Some(Ipv6AddrRange::new(first, last).into()),
        _ => None,
    }
}

/// Parses an item of [`IpRanges`] into its first and last address.
fn parse_range(text: &str) -> Option<(IpAddr, IpAddr)> {
    if let Ok(network) = text.parse::<IpNet>() {
        // The first of more than two addresses names the network or, in IPv6, its routers (RFC 4291, section 2.6.1).
        let skips_first = network.max_prefix_len() - network.prefix_len() > 1;
        return Some((ip::nth(network, skips_first.into())?, network.hosts().next_back()?));
    }

    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: IpAddr = first.parse().ok()?;
    let last: IpAddr = match (first, last.parse::<u8>()) {
        (IpAddr::V4(first), Ok(octet)) => {
            let [a, b, c, _] = first.octets();
            Ipv4Addr::new(a, b, c, octet).into()
        }
        _ => last.parse().ok()?,
    };
    (first <= last && IpFamily::of(first) == IpFamily::of(last)).then_some((first, last))
}

impl FromStr for IpRanges {
    type Err = NetworkSettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_terminator(',').map(str::trim);
        let ranges = parts.map(|part| parse_range(part).ok_or_else(|| NetworkSettingError::Range(part.to_owned())));
        ranges.collect::<Result<_, _>>().map(Self)
    }
}

impl std::fmt::Display for IpRanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|(first, last)| format!("{first}-{last}"))).join(","))
    }
}

/// Address ranges of either family, parsed from a comma-separated list of CIDR ranges and addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cidrs(pub Vec<IpNet>);

impl FromStr for Cidrs {
    type Err = NetworkSettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = |item: &str| {
            let range = item.parse().or_else(|_| item.parse::<IpAddr>().map(IpNet::from));
            range.map_err(|_| NetworkSettingError::Cidr(format!("{item:.64}")))
        };
        text.split_terminator(',').map(str::trim).map(range).collect::<Result<_, _>>().map(Self)
    }
}

impl std::fmt::Display for Cidrs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(ToString::to_string)).join(","))
    }
}

/// Upstream DNS servers by domain, parsed from a list such as `corp.example=10.0.0.53,consul=127.0.0.1:8600,9.9.9.9`.
/// An entry without a domain applies to the root domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsUpstreams(pub BTreeMap<String, Vec<SocketAddr>>);

impl FromStr for DnsUpstreams {
    type Err = NetworkSettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = Self::default();
        for part in text.split_terminator(',').map(str::trim) {
            let (domain, server) = part.split_once('=').unwrap_or((".", part));
            let domain = domain.trim_end_matches('.');
            if !domain.is_empty() && !objects::names::subdomain(domain).is_empty() {
                return Err(NetworkSettingError::Domain(domain.to_owned()));
            }
            let address = server.parse().or_else(|_| server.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53)));
            let address = address.map_err(|_| NetworkSettingError::NameServer(server.to_owned()))?;
            all.0.entry(format!("{domain}.")).or_default().push(address);
        }
        Ok(all)
    }
}

impl std::fmt::Display for DnsUpstreams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pairs = self.0.iter().flat_map(|(domain, all)| all.iter().map(move |server| format!("{domain}={server}")));
        f.write_str(&Vec::from_iter(pairs).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_through_text() {
        let ranges: IpRanges = "192.0.2.7, 192.0.2.10-11,192.0.2.16/30".parse().expect("ranges");
        let last_octets = ranges.addresses(IpFamily::V4).map(|address| ip::to_bits(address) % 256);
        assert_eq!(Vec::from_iter(last_octets), [7, 10, 11, 17, 18]);
        assert_eq!(ranges.to_string().parse(), Ok(ranges));
        for wrong in ["192.0.2.20-10", "192.0.2.1-300", "pool", "192.0.2.1-::1", "fd00::2-fd00::1", "fd00::1-9"] {
            assert!(wrong.parse::<IpRanges>().is_err_and(|why| why.to_string().contains(wrong)));
        }
        let servers: DnsUpstreams = "consul=127.0.0.1:8600,9.9.9.9".parse().expect("servers");
        assert_eq!(servers.to_string(), ".=9.9.9.9:53,consul.=127.0.0.1:8600");
        assert_eq!(servers.to_string().parse(), Ok(servers));
        assert!("a b=1.1.1.1".parse::<DnsUpstreams>().is_err() && "a=b".parse::<DnsUpstreams>().is_err());
    }

    #[test]
    fn ranges_keep_their_families_apart() {
        let ranges: IpRanges = "2001:DB8::/32,192.0.2.7".parse().expect("ranges");
        assert_eq!(ranges.addresses(IpFamily::V4).next(), "192.0.2.7".parse().ok());
        assert_eq!(ranges.addresses(IpFamily::V6).next(), "2001:db8::1".parse().ok());
        assert!(ranges.contains("2001:db8:0::7"));
        assert!(!ranges.contains("::ffff:192.0.2.7"));
        assert!(!ranges.overlaps("::/8".parse().expect("a range")));
        assert_eq!(ranges.to_string().parse(), Ok(ranges));
    }
}
