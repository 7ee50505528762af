//! IP families as values, so that one code path serves IPv4 and IPv6.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// An IP family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Both families, IPv4 first.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Returns the family of an address. An IPv4-mapped address is IPv6, so canonicalize a socket's address first.
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns `IPv4` or `IPv6`, as in a Service's `spec.ipFamilies` and an EndpointSlice's `addressType`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// Returns the family with this [name](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.name() == name)
    }

    /// Returns `0.0.0.0` or `::`.
    pub const fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        }
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

/// At most one value for each family. Iteration yields IPv4 first. Collecting keeps the first value of each family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerFamily<T>([Option<T>; 2]);

impl<T> Default for PerFamily<T> {
    fn default() -> Self {
        Self([None, None])
    }
}

impl<T> PerFamily<T> {
    /// Returns the family's value.
    pub fn get(&self, family: IpFamily) -> Option<&T> {
        self.0[family as usize].as_ref()
    }

    /// Returns the place of the family's value, to set, change or remove it.
    pub fn slot(&mut self, family: IpFamily) -> &mut Option<T> {
        &mut self.0[family as usize]
    }

    /// Returns the values with their families.
    pub fn iter(&self) -> impl Iterator<Item = (IpFamily, &T)> {
        IpFamily::ALL.into_iter().filter_map(|family| Some((family, self.get(family)?)))
    }

    /// Returns the values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.0.iter().flatten()
    }

    /// Returns the values, to change them.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.0.iter_mut().flatten()
    }
}

impl<T> FromIterator<(IpFamily, T)> for PerFamily<T> {
    fn from_iter<I: IntoIterator<Item = (IpFamily, T)>>(values: I) -> Self {
        let mut collected = Self::default();
        for (family, value) in values {
            collected.slot(family).get_or_insert(value);
        }
        collected
    }
}

impl FromIterator<IpAddr> for PerFamily<IpAddr> {
    fn from_iter<I: IntoIterator<Item = IpAddr>>(addresses: I) -> Self {
        addresses.into_iter().map(|address| (IpFamily::of(address), address)).collect()
    }
}

/// The ranges of a cluster's pods, of its Services or of one node's pods: one of IPv4, and optionally one of IPv6.
///
/// Its text is that of Kubernetes' `--cluster-cidr`, such as `10.244.0.0/16,fd00:10:244::/56`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DualCidr {
    /// The IPv4 range.
    pub primary: IpNet,
    /// The IPv6 range.
    pub secondary: Option<IpNet>,
}

impl DualCidr {
    /// Returns the ranges, the primary one first.
    pub fn iter(self) -> impl Iterator<Item = IpNet> {
        std::iter::once(self.primary).chain(self.secondary)
    }

    /// Returns the address of the cluster's DNS in this range of Services: the tenth, if there are that many.
    pub fn dns_address(self) -> Option<IpAddr> {
        self.primary.hosts().nth(9)
    }

    /// Returns the families that have a range, the primary one first.
    pub fn families(self) -> impl Iterator<Item = IpFamily> {
        self.iter().map(|range| IpFamily::of(range.addr()))
    }

    /// Returns the family's range.
    pub fn get(self, family: IpFamily) -> Option<IpNet> {
        self.iter().find(|range| IpFamily::of(range.addr()) == family)
    }

    /// Returns whether one of the ranges contains the address.
    pub fn contains(self, address: IpAddr) -> bool {
        self.iter().any(|range| range.contains(&address))
    }
}

impl From<IpNet> for DualCidr {
    fn from(primary: IpNet) -> Self {
        Self { primary, secondary: None }
    }
}

/// The reason why a text is not a [`DualCidr`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DualCidrError {
    /// This part of the text is not a CIDR range.
    #[error("{0:?} is not a CIDR range such as 10.244.0.0/16 or fd00:10:244::/56")]
    Malformed(String),
    /// The number or order of the ranges is wrong.
    #[error(
        "give one IPv4 range, optionally followed by a comma and one IPv6 range; IPv6 cannot be the only or the \
         primary family"
    )]
    Families,
}

impl FromStr for DualCidr {
    type Err = DualCidrError;

    /// Parses the ranges and clears their host bits.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut ranges = Vec::new();
        for part in text.split(',').map(str::trim) {
            let range: IpNet = part.parse().map_err(|_| DualCidrError::Malformed(part.to_owned()))?;
            ranges.push(range.trunc());
        }
        match ranges[..] {
            [primary @ IpNet::V4(_)] => Ok(primary.into()),
            [primary @ IpNet::V4(_), secondary @ IpNet::V6(_)] => Ok(Self { primary, secondary: Some(secondary) }),
            _ => Err(DualCidrError::Families),
        }
    }
}

impl fmt::Display for DualCidr {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.secondary {
            Some(secondary) => write!(formatter, "{},{secondary}", self.primary),
            None => write!(formatter, "{}", self.primary),
        }
    }
}

/// Returns the key of a client in limits per address: its IPv4 address, or its IPv6 /64, all of which one host can use.
pub fn client_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

/// Returns an address as a number.
pub fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns the address at `offset` from the start of the range, or `None` beyond its end. Unlike `IpNet::hosts`, it
/// counts alike in both families: offset 0 is the network address.
pub fn nth(range: IpNet, offset: u128) -> Option<IpAddr> {
    let bits = to_bits(range.network()).checked_add(offset)?;
    let address = match range {
        IpNet::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(bits.try_into().ok()?)),
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(bits)),
    };
    range.contains(&address).then_some(address)
}

/// Returns the offset of an address from the start of the range, or `None` if it is outside. The inverse of [`nth`].
pub fn offset(range: IpNet, address: IpAddr) -> Option<u128> {
    range.contains(&address).then(|| to_bits(address) - to_bits(range.network()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_normalized_and_begin_with_ipv4() {
        let parse = |text: &str| text.parse::<DualCidr>().map(|ranges| ranges.to_string());
        assert_eq!(parse("10.1.2.3/16").as_deref(), Ok("10.1.0.0/16"));
        assert_eq!(parse("10.1.0.0/16, FD00:0::1/56").as_deref(), Ok("10.1.0.0/16,fd00::/56"));
        assert_eq!(parse("10.1.0.0/16,"), Err(DualCidrError::Malformed(String::new())));
        for text in ["fd00::/56", "fd00::/56,10.1.0.0/16", "10.1.0.0/16,10.2.0.0/16"] {
            assert_eq!(parse(text), Err(DualCidrError::Families), "{text}");
        }
    }

    #[test]
    fn offsets_count_alike_in_both_families() {
        for (range, tenth) in [("10.96.0.0/24", "10.96.0.10"), ("fd00::/120", "fd00::a")] {
            let range: IpNet = range.parse().expect("a range");
            let tenth: IpAddr = tenth.parse().expect("an address");
            assert_eq!(nth(range, 10), Some(tenth));
            assert_eq!(offset(range, tenth), Some(10));
            assert_eq!([nth(range, 256), nth(range, u128::MAX)], [None, None]);
            assert_eq!(offset(range, IpFamily::V6.unspecified()), None);
        }
    }
}
