//! Network settings, the names of hactl's built-in Services, and helpers for Services and Ingresses.
//!
//! `master::network` sends the network state to nodes, and the `proxy` crate applies it.

pub mod api_endpoints;
pub(crate) mod backends;
pub mod claims;
pub mod dns_records;
pub mod gateway;
pub mod hosts;
pub mod ingress;
pub mod traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::{IpAddrRange, IpNet, Ipv4AddrRange, Ipv6AddrRange};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use objects::ip::{self, DualCidr, IpFamily};
use objects::typed::{self, items, text};
use serde_json::Value;
use state::{Key, State};

use crate::object::{conditions, json, record};

/// The API group of Ingresses, IngressClasses and NetworkPolicies.
pub const GROUP: &str = "networking.k8s.io";
/// The namespace of the built-in DNS and Ingress Services.
pub const SYSTEM_NAMESPACE: &str = "kube-system";
/// Name of the Service for cluster DNS.
pub const DNS_SERVICE: &str = "kube-dns";
/// Name of the Service for hactl's built-in Ingress proxy.
pub const INGRESS_SERVICE: &str = "hactl-ingress";
/// The `spec.controller` of the IngressClasses that hactl implements.
pub const INGRESS_CONTROLLER: &str = "hactl.io/ingress";
/// The annotation of an Ingress or Gateway that asks for automatic certificates, with the value `true`.
pub const ACME_ANNOTATION: &str = "hactl.io/acme";

/// Cluster-wide settings for the pod network, load balancer addresses and DNS forwarding.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterNetworkSettings {
    /// How pod traffic travels between machines: `auto`, `routes`, `vxlan`, `wireguard`, `cloud` or `none`.
    pub mode: String,
    /// The addresses that are allocated to Services of type LoadBalancer.
    pub load_balancer_pool: IpRanges,
    /// The addresses that Services may use in `spec.externalIPs`.
    pub external_ips: IpRanges,
    /// The floating IP address of the API server, if one is configured.
    pub virtual_ip: Option<IpAddr>,
    /// The upstream name servers to which cluster DNS forwards queries, by domain.
    pub dns_forwarders: DnsUpstreams,
    /// The load balancers in front of the Ingress proxy, which may state a client's address.
    pub trusted_proxies: Cidrs,
    /// Whether their connections begin with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Whether the Ingress proxy logs every request.
    pub access_log: bool,
}

impl Default for ClusterNetworkSettings {
    fn default() -> Self {
        Self {
            mode: "auto".into(),
            load_balancer_pool: IpRanges::default(),
            external_ips: IpRanges::default(),
            virtual_ip: None,
            dns_forwarders: DnsUpstreams::default(),
            trusted_proxies: Cidrs::default(),
            proxy_protocol: false,
            access_log: false,
        }
    }
}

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

/// Returns the name of an Ingress's class.
pub(crate) fn ingress_class(ingress: &Ingress) -> Option<&str> {
    typed::annotation(&ingress.metadata, "kubernetes.io/ingress.class")
        .or_else(|| ingress.spec.as_ref()?.ingress_class_name.as_deref())
}

/// Returns whether hactl's own proxy serves this Ingress. An IngressClass that cannot be read names no controller.
pub fn is_builtin_ingress(state: &State, ingress: &Ingress) -> bool {
    let is_builtin = |class: IngressClass| class.spec.is_some_and(|spec| text(&spec.controller) == INGRESS_CONTROLLER);
    ingress_class(ingress)
        .and_then(|class| state.get(&Key::new(GROUP, "ingressclasses", "", class)))
        .is_some_and(|class| record::decode(class).is_ok_and(is_builtin))
}

/// Returns the names of the backend Services of an Ingress.
pub fn ingress_backends(ingress: &Ingress) -> impl Iterator<Item = &str> {
    let backends = ingress.spec.iter().flat_map(|spec| {
        let paths = items(&spec.rules).iter().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
        paths.map(|path| &path.backend).chain(&spec.default_backend)
    });
    backends.filter_map(|backend| Some(backend.service.as_ref()?.name.as_str()))
}

/// Returns whether hactl allocates the Service's load balancer address, from the address pool or from the cloud.
pub fn uses_builtin_load_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|spec| text(&spec.type_) == "LoadBalancer" && text(&spec.load_balancer_class).is_empty())
}

/// Returns a Service's `spec.loadBalancerIP`, or an empty string if it requests no address.
pub(crate) fn requested_address(service: &Service) -> &str {
    service.spec.as_ref().map_or("", |spec| text(&spec.load_balancer_ip))
}

/// Returns the addresses of a Service's load balancer, from `status.loadBalancer.ingress`.
pub(crate) fn load_balancer_ingress(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status.map(|status| items(&status.ingress)).unwrap_or_default()
}

/// Builds the entry of `status.loadBalancer.ingress` for an IP address or a host name.
pub(crate) fn ingress_point(address: &str) -> LoadBalancerIngress {
    if address.parse::<IpAddr>().is_ok() {
        LoadBalancerIngress { ip: Some(address.into()), ip_mode: Some("VIP".into()), ..Default::default() }
    } else {
        LoadBalancerIngress { hostname: Some(address.into()), ..Default::default() }
    }
}

/// Publishes the IP address or host name of a Service's load balancer in its status.
pub(crate) fn set_load_balancer_address(service: &mut Service, address: &str) {
    let status = service.status.get_or_insert_default().load_balancer.get_or_insert_default();
    status.ingress = Some(vec![ingress_point(address)]);
}

/// Removes the addresses of a Service's load balancer from its status, with the condition of type `condition`.
pub(crate) fn clear_load_balancer_status(service: &mut Service, condition: &str) {
    let Some(status) = &mut service.status else { return };
    if let Some(load_balancer) = &mut status.load_balancer {
        load_balancer.ingress = None;
    }
    conditions::remove(&mut status.conditions, condition);
}

/// Returns the InternalIP addresses of a Node in JSON form, as admission has it. The first is the primary one.
pub fn internal_ips(node: &Value) -> impl Iterator<Item = &str> {
    let internal = json::items(node, "status.addresses").iter().filter(|one| one["type"] == "InternalIP");
    internal.map(|one| json::text(one, "address"))
}

/// Returns the first of a Node's [`internal_ips`], or an empty string if it has none.
pub fn internal_ip(node: &Value) -> &str {
    internal_ips(node).next().unwrap_or_default()
}

/// Returns the family of an address, or `None` if the text is not an IP address.
pub fn address_family(address: &str) -> Option<IpFamily> {
    address.parse().ok().map(IpFamily::of)
}

/// Returns a Service's `spec.ipFamilies`, the primary one first, or IPv4 if it names none.
pub(crate) fn service_families(service: &Service) -> Vec<IpFamily> {
    let names = service.spec.iter().flat_map(|spec| items(&spec.ip_families));
    let families = Vec::from_iter(names.filter_map(|name| IpFamily::from_name(name)));
    if families.is_empty() { vec![IpFamily::V4] } else { families }
}

/// Makes a Service that the nodes serve themselves ask for both families, if the cluster has them.
pub(crate) fn prefer_dual_stack(service: &mut Service, service_cidr: DualCidr) {
    let spec = service.spec.get_or_insert_default();
    if service_cidr.secondary.is_some() && matches!(text(&spec.ip_family_policy), "" | "SingleStack") {
        spec.ip_family_policy = Some("PreferDualStack".into());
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
