//! What the operator chose for the network, and the names of what hactl itself serves in it.
//!
//! Not here: what nodes are told (`master::network`), and what they make of it (`proxy`).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use ipnet::{Ipv4AddrRange, Ipv4Net};
use serde_json::Value;
use state::{Key, State};

use crate::{json, record};

pub const GROUP: &str = "networking.k8s.io";
/// The namespace of the two Services below.
pub const SYSTEM: &str = "kube-system";
pub const DNS_SERVICE: &str = "kube-dns";
pub const INGRESS_SERVICE: &str = "hactl-ingress";
/// `spec.controller` of the IngressClasses that are ours.
pub const INGRESS_CONTROLLER: &str = "hactl.io/ingress";

#[derive(Clone, Debug)]
pub struct Settings {
    /// How machines are connected: `auto`, `routes`, `vxlan`, `wireguard`, `cloud` or `none`.
    pub mode: String,
    /// For Services of type LoadBalancer.
    pub pool: Ranges,
    /// What `spec.externalIPs` may name.
    pub external_ips: Ranges,
    pub virtual_ip: Option<Ipv4Addr>,
    pub forwardings: Forwardings,
}

impl Default for Settings {
    fn default() -> Self {
        let (pool, external_ips, forwardings) = Default::default();
        Self { mode: "auto".into(), pool, external_ips, virtual_ip: None, forwardings }
    }
}

/// Addresses, written between commas as `192.0.2.7`, `192.0.2.10-20`, `192.0.2.10-192.0.3.20` or `192.0.2.16/28`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<(Ipv4Addr, Ipv4Addr)>);

impl Ranges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn overlaps(&self, network: Ipv4Net) -> bool {
        self.0.iter().any(|(first, last)| *first <= network.broadcast() && network.network() <= *last)
    }

    pub fn contains(&self, address: &str) -> bool {
        address.parse::<Ipv4Addr>().is_ok_and(|address| self.overlaps(address.into()))
    }

    pub fn iter(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.0.iter().flat_map(|(first, last)| Ipv4AddrRange::new(*first, *last))
    }
}

impl FromStr for Ranges {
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
        let ranges =
            parts.map(|part| range(part).ok_or_else(|| format!("{part:?} is no IPv4 address or rising range")));
        ranges.collect::<Result<_, _>>().map(Self)
    }
}

impl std::fmt::Display for Ranges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|(first, last)| format!("{first}-{last}"))).join(","))
    }
}

/// Name servers by domain, written as `corp.example=10.0.0.53,consul=127.0.0.1:8600,9.9.9.9`; without a domain, for `.`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forwardings(pub BTreeMap<String, Vec<SocketAddr>>);

impl FromStr for Forwardings {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = Self::default();
        for part in text.split_terminator(',').map(str::trim) {
            let (domain, server) = part.split_once('=').unwrap_or((".", part));
            let domain = domain.trim_end_matches('.');
            if !domain.is_empty() && !objects::names::subdomain(domain).is_empty() {
                return Err(format!("{domain:?} is no domain"));
            }
            let address = server.parse().or_else(|_| server.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, 53)));
            let address = address.map_err(|_| format!("{server:?} is no address of a name server"))?;
            all.0.entry(format!("{domain}.")).or_default().push(address);
        }
        Ok(all)
    }
}

impl std::fmt::Display for Forwardings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pairs = self.0.iter().flat_map(|(domain, all)| all.iter().map(move |server| format!("{domain}={server}")));
        f.write_str(&Vec::from_iter(pairs).join(","))
    }
}

/// Whether hactl's own proxy serves this Ingress.
pub fn serves(root: &State, ingress: &Value) -> bool {
    let class = json::entry(ingress, "metadata.annotations", "kubernetes.io/ingress.class");
    let class = class.unwrap_or(json::text(ingress, "spec.ingressClassName"));
    root.get(&Key::new(GROUP, "ingressclasses", "", class))
        .is_some_and(|class| json::text(&record::parse(class), "spec.controller") == INGRESS_CONTROLLER)
}

/// The names of the Services that an Ingress leads to.
pub fn backends(ingress: &Value) -> impl Iterator<Item = &str> {
    let paths = json::items(ingress, "spec.rules").iter().flat_map(|rule| json::items(rule, "http.paths"));
    let all = paths.map(|path| &path["backend"]).chain([&ingress["spec"]["defaultBackend"]]);
    all.filter_map(|backend| backend["service"]["name"].as_str())
}

/// Whether the Service gets its address from hactl: out of the pool, or of the cloud.
pub fn is_balanced_here(service: &Value) -> bool {
    json::text(service, "spec.type") == "LoadBalancer" && json::text(service, "spec.loadBalancerClass").is_empty()
}

/// The InternalIP of a Node; "" while it has none.
pub fn address_of(node: &Value) -> &str {
    let internal = json::items(node, "status.addresses").iter().find(|one| one["type"] == "InternalIP");
    internal.map_or("", |one| json::text(one, "address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_as_they_are_written() {
        let ranges: Ranges = "192.0.2.7, 192.0.2.10-11,192.0.2.16/30".parse().expect("ranges");
        assert_eq!(Vec::from_iter(ranges.iter().map(|address| address.octets()[3])), [7, 10, 11, 17, 18]);
        assert_eq!(ranges.to_string().parse(), Ok(ranges));
        for wrong in ["192.0.2.20-10", "192.0.2.1-300", "pool", "::1"] {
            assert!(wrong.parse::<Ranges>().is_err_and(|why| why.contains(wrong)));
        }
        let servers: Forwardings = "consul=127.0.0.1:8600,9.9.9.9".parse().expect("servers");
        assert_eq!(servers.to_string(), ".=9.9.9.9:53,consul.=127.0.0.1:8600");
        assert_eq!(servers.to_string().parse(), Ok(servers));
        assert!("a b=1.1.1.1".parse::<Forwardings>().is_err() && "a=b".parse::<Forwardings>().is_err());
    }
}
