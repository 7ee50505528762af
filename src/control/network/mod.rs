//! Network settings, the names of hactl's built-in Services, and helpers for Services and Ingresses.
//!
//! `master::network` sends the network state to nodes, and the `proxy` crate applies it.

pub(crate) mod backends;
pub mod ingress_claims;
pub mod traffic;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::{Ipv4AddrRange, Ipv4Net};
use serde_json::Value;
use state::{Key, State};

use crate::object::{json, record};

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

/// Cluster-wide settings for the pod network, load balancer addresses and DNS forwarding.
#[derive(Clone, Debug)]
pub struct NetworkSettings {
    /// How pod traffic travels between machines: `auto`, `routes`, `vxlan`, `wireguard`, `cloud` or `none`.
    pub mode: String,
    /// The addresses that are allocated to Services of type LoadBalancer.
    pub load_balancer_pool: Ipv4Ranges,
    /// The addresses that Services may use in `spec.externalIPs`.
    pub external_ips: Ipv4Ranges,
    /// The floating IP address of the API server, if one is configured.
    pub virtual_ip: Option<Ipv4Addr>,
    /// The upstream name servers to which cluster DNS forwards queries, by domain.
    pub dns_forwarders: DnsForwarders,
}

impl Default for NetworkSettings {
    fn default() -> Self {
        let (pool, external_ips, forwardings) = Default::default();
        Self {
            mode: "auto".into(),
            load_balancer_pool: pool,
            external_ips,
            virtual_ip: None,
            dns_forwarders: forwardings,
        }
    }
}

/// A set of IPv4 address ranges, parsed from a comma-separated list of items such as `192.0.2.7`, `192.0.2.10-20`,
/// `192.0.2.10-192.0.3.20` or `192.0.2.16/28`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ipv4Ranges(Vec<(Ipv4Addr, Ipv4Addr)>);

impl Ipv4Ranges {
    /// Returns whether the set has no address ranges.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any range overlaps the given network.
    pub fn overlaps(&self, network: Ipv4Net) -> bool {
        self.0.iter().any(|(first, last)| *first <= network.broadcast() && network.network() <= *last)
    }

    /// Returns whether `address` is an IPv4 address within one of the ranges.
    pub fn contains(&self, address: &str) -> bool {
        address.parse::<Ipv4Addr>().is_ok_and(|address| self.overlaps(address.into()))
    }

    /// Iterates over all addresses of all ranges, in the configured order.
    pub fn iter(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.0.iter().flat_map(|(first, last)| Ipv4AddrRange::new(*first, *last))
    }
}

impl FromStr for Ipv4Ranges {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |text: &str| {
            if let Ok(network) = text.parse::<Ipv4Net>() {
                return Some((network.hosts().next()?, network.hosts().next_back()?));
            }
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            let first: Ipv4Addr = first.parse().ok()?;
            let [a, b, c, _] = first.octets();
            let last = last.parse().ok().or_else(|| Some(Ipv4Addr::new(a, b, c, last.parse().ok()?)))?;
            (first <= last).then_some((first, last))
        };
        let parts = text.split_terminator(',').map(str::trim);
        let ranges = parts
            .map(|part| range(part).ok_or_else(|| format!("{part:?} is not an IPv4 address or an ascending range")));
        ranges.collect::<Result<_, _>>().map(Self)
    }
}

impl std::fmt::Display for Ipv4Ranges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|(first, last)| format!("{first}-{last}"))).join(","))
    }
}

/// Upstream DNS servers by domain, parsed from a list such as `corp.example=10.0.0.53,consul=127.0.0.1:8600,9.9.9.9`.
/// An entry without a domain applies to the root domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsForwarders(pub BTreeMap<String, Vec<SocketAddr>>);

impl FromStr for DnsForwarders {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = Self::default();
        for part in text.split_terminator(',').map(str::trim) {
            let (domain, server) = part.split_once('=').unwrap_or((".", part));
            let domain = domain.trim_end_matches('.');
            if !domain.is_empty() && !objects::names::subdomain(domain).is_empty() {
                return Err(format!("{domain:?} is not a valid domain"));
            }
            let address = server.parse().or_else(|_| server.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53)));
            let address = address.map_err(|_| format!("{server:?} is not a valid name server address"))?;
            all.0.entry(format!("{domain}.")).or_default().push(address);
        }
        Ok(all)
    }
}

impl std::fmt::Display for DnsForwarders {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pairs = self.0.iter().flat_map(|(domain, all)| all.iter().map(move |server| format!("{domain}={server}")));
        f.write_str(&Vec::from_iter(pairs).join(","))
    }
}

/// Whether hactl's own proxy serves this Ingress.
pub fn is_builtin_ingress(state: &State, ingress: &Value) -> bool {
    let class = json::entry(ingress, "metadata.annotations", "kubernetes.io/ingress.class");
    let class = class.unwrap_or(json::text(ingress, "spec.ingressClassName"));
    state
        .get(&Key::new(GROUP, "ingressclasses", "", class))
        .is_some_and(|class| json::text(&record::parse(class), "spec.controller") == INGRESS_CONTROLLER)
}

/// Returns the names of the backend Services of an Ingress.
pub fn ingress_backends(ingress: &Value) -> impl Iterator<Item = &str> {
    let paths = json::items(ingress, "spec.rules").iter().flat_map(|rule| json::items(rule, "http.paths"));
    let all = paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]);
    all.filter_map(|backend| backend["service"]["name"].as_str())
}

/// Returns whether hactl allocates the Service's load balancer address, from the address pool or from the cloud.
pub fn uses_builtin_load_balancer(service: &Value) -> bool {
    json::text(service, "spec.type") == "LoadBalancer" && json::text(service, "spec.loadBalancerClass").is_empty()
}

/// Returns a Node's InternalIP address, or an empty string if it has none.
pub fn internal_ip(node: &Value) -> &str {
    let internal = json::items(node, "status.addresses").iter().find(|one| one["type"] == "InternalIP");
    internal.map_or("", |one| json::text(one, "address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_round_trip_through_text() {
        let ranges: Ipv4Ranges = "192.0.2.7, 192.0.2.10-11,192.0.2.16/30".parse().expect("ranges");
        assert_eq!(Vec::from_iter(ranges.iter().map(|address| address.octets()[3])), [7, 10, 11, 17, 18]);
        assert_eq!(ranges.to_string().parse(), Ok(ranges));
        for wrong in ["192.0.2.20-10", "192.0.2.1-300", "pool", "::1"] {
            assert!(wrong.parse::<Ipv4Ranges>().is_err_and(|why| why.contains(wrong)));
        }
        let servers: DnsForwarders = "consul=127.0.0.1:8600,9.9.9.9".parse().expect("servers");
        assert_eq!(servers.to_string(), ".=9.9.9.9:53,consul.=127.0.0.1:8600");
        assert_eq!(servers.to_string().parse(), Ok(servers));
        assert!("a b=1.1.1.1".parse::<DnsForwarders>().is_err() && "a=b".parse::<DnsForwarders>().is_err());
    }
}
