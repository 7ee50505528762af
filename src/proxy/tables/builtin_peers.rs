//! Decides which servers of the dataplane an egress rule allows. Policies are written for Kubernetes, so DNS and the
//! Ingress count as pods in `kube-system` at the node's gateway address, and the API forwarder counts as the masters.
//! Gateways count as further ports of the Ingress.
//!
//! **Invariant:** these servers get a verdict before the other rules of a policy, which would match the random ports
//! on which they really listen.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use rpc::pb::{self, Protocol};

use super::dns_fallback::{self, FALLBACK_MARK};
use super::{DataplanePorts, protocol_name};
use crate::digest::digest;
use crate::feed::network_state::{NetworkState, parse_valid};
use crate::forward::{self, API_SERVICE_PORT};
use crate::network::{NodeNetworkConfig, gateway};

/// One port of the dataplane, as a peer of egress rules.
pub struct BuiltinPeer {
    /// The nftables expressions that match its connections.
    matches: Vec<String>,
    protocol: Protocol,
    /// The group of its port's name, if it counts as a pod.
    named_port: Option<u64>,
    /// Returns whether the selectors of a rule select it.
    is_selected: fn(&pb::PolicyRule) -> bool,
    /// The endpoints that it stands for.
    endpoints: Vec<SocketAddr>,
    /// The ClusterIP and port of its Service, which a rule may name instead.
    service: Option<SocketAddr>,
    /// The addresses whose exception from an `ipBlock` also excludes `endpoints`.
    aliases: Vec<IpAddr>,
}

/// Returns the ID that masters of every version give to the group of a named port in an egress rule.
fn named_port_group(name: &str, protocol: Protocol) -> u64 {
    u64::from_le_bytes(digest(&format!("\0||{name}/{}", protocol.as_str_name())))
}

/// Returns the nftables expression that matches the connections to one socket of the dataplane.
pub fn listener(network: &NodeNetworkConfig, protocol: Protocol, port: u16) -> String {
    let address = gateway(network.subnet);
    let (ip, _) = network.family_keywords();
    format!("meta l4proto {} ct reply {ip} saddr {address} ct reply proto-src {port}", protocol_name(protocol))
}

/// Returns the first and last port of each range in which an egress rule allows Gateways. Their listeners share one
/// socket, so these apply to a connection's original destination.
pub fn gateway_ports(network: &NodeNetworkConfig, rule: &pb::PolicyRule) -> Vec<(u32, u32)> {
    let address = gateway(network.subnet);
    if !(rule.anyone || rule.ingress || rule.blocks.iter().any(|block| covers(block, address, &[]))) {
        return Vec::new();
    }
    if rule.ports.is_empty() {
        return vec![(0, u16::MAX.into())];
    }

    let [http, https] = ["http", "https"].map(|name| named_port_group(name, Protocol::Tcp));
    let range = |port: &pb::PolicyPort| match port.group {
        Some(group) if group == http => Some((80, 80)),
        Some(group) if group == https => Some((443, 443)),
        None if port.protocol() == Protocol::Tcp => Some((port.first, port.last)),
        _ => None,
    };
    rule.ports.iter().filter_map(range).collect()
}

/// Returns DNS over UDP and TCP, the API, and the Ingress over HTTP and HTTPS.
pub fn all(network: &NodeNetworkConfig, ports: DataplanePorts, view: &NetworkState) -> [BuiltinPeer; 5] {
    let address = gateway(network.subnet);
    let listener = |protocol, port| listener(network, protocol, port);
    let fallback = |protocol| format!("meta l4proto {} ct mark & {FALLBACK_MARK} != 0", protocol_name(protocol));

    let dns_address = dns_fallback::cluster_ip(network, view);
    let dns = |name, protocol, port| BuiltinPeer {
        matches: vec![listener(protocol, port), fallback(protocol)],
        protocol,
        named_port: Some(named_port_group(name, protocol)),
        is_selected: |rule| rule.dns,
        endpoints: vec![SocketAddr::new(address, 53)],
        service: dns_address.map(|address| SocketAddr::new(address, 53)),
        aliases: Vec::from_iter(dns_address),
    };
    let ingress = |name, number, port| BuiltinPeer {
        matches: vec![listener(Protocol::Tcp, port)],
        protocol: Protocol::Tcp,
        named_port: Some(named_port_group(name, Protocol::Tcp)),
        is_selected: |rule| rule.ingress,
        endpoints: vec![SocketAddr::new(address, number)],
        service: None,
        aliases: Vec::new(),
    };
    let api_address = gateway(network.services);
    let published = |master| forward::published_address(master, api_address).unwrap_or(master);
    let api = BuiltinPeer {
        matches: vec![listener(Protocol::Tcp, ports.api)],
        protocol: Protocol::Tcp,
        named_port: None,
        is_selected: |_| false,
        endpoints: view.masters().into_iter().map(published).collect(),
        service: Some(SocketAddr::new(api_address, API_SERVICE_PORT)),
        // A pod that may connect to a master needs no Service to do so.
        aliases: Vec::new(),
    };

    [
        dns("dns", Protocol::Udp, ports.dns_udp),
        dns("dns-tcp", Protocol::Tcp, ports.dns_tcp),
        api,
        ingress("http", 80, ports.http),
        ingress("https", 443, ports.https),
    ]
}

/// Returns whether `block` contains `address`, and excepts neither it nor one of its `aliases`.
fn covers(block: &pb::Block, address: IpAddr, aliases: &[IpAddr]) -> bool {
    let excepts = |range: IpNet| range.contains(&address) || aliases.iter().any(|alias| range.contains(alias));
    block.range.parse().is_ok_and(|range: IpNet| range.contains(&address)) && !parse_valid(&block.except).any(excepts)
}

impl BuiltinPeer {
    /// Returns whether an egress rule covers both this peer and its port.
    pub fn is_allowed_by(&self, rule: &pb::PolicyRule) -> bool {
        let is_selected = rule.anyone || (self.is_selected)(rule);
        let allows = |target: SocketAddr, aliases: &[IpAddr]| {
            self.has_port(rule, target.port())
                && (is_selected || rule.blocks.iter().any(|block| covers(block, target.ip(), aliases)))
        };

        // The Service must not lead to endpoints that the block excepts.
        let behind_service = Vec::from_iter(self.endpoints.iter().map(SocketAddr::ip));
        self.endpoints.iter().any(|endpoint| allows(*endpoint, &self.aliases))
            || self.service.is_some_and(|service| allows(service, &behind_service))
    }

    fn has_port(&self, rule: &pb::PolicyRule, number: u16) -> bool {
        let matches = |port: &pb::PolicyPort| match port.group {
            Some(group) => self.named_port == Some(group),
            None => port.protocol() == self.protocol && (port.first..=port.last).contains(&number.into()),
        };
        rule.ports.is_empty() || rule.ports.iter().any(matches)
    }

    /// Returns the lines of a pod's egress chain that allow or drop the connections to this peer.
    pub fn rules(&self, is_allowed: bool) -> String {
        let verdict = if is_allowed { "return" } else { "drop" };
        String::from_iter(self.matches.iter().map(|connection| format!("{connection} {verdict}\n")))
    }
}

#[cfg(test)]
mod tests {
    use rpc::pb::feed_item::Item;

    use super::*;
    use crate::bench::{service, slice, test_network_config};

    /// Returns the names of the peers that `rule` allows in a cluster whose master is at port 6443 of `master`.
    fn allowed(master: &str, rule: &pb::PolicyRule) -> String {
        let dns = pb::Service { builtin: pb::Builtin::Dns.into(), ..service("10.96.0.10") };
        let ports = vec![pb::Port { name: "https".into(), port: 6443, ..Default::default() }];
        let masters = pb::Slice { ports, ..slice([master.to_owned()].into_iter()) };
        let mut view = NetworkState::default();
        view.set("service/kube-system/kube-dns", Some(Item::Service(dns)));
        view.set("slice/default/kubernetes/1", Some(Item::Slice(masters)));

        let peers = all(&test_network_config(), DataplanePorts::default(), &view);
        let ranges = gateway_ports(&test_network_config(), rule);
        for (ingress, port) in [(&peers[3], 80), (&peers[4], 443)] {
            let allows_gateways = ranges.iter().any(|(first, last)| (*first..=*last).contains(&port));
            assert_eq!(allows_gateways, ingress.is_allowed_by(rule), "Gateways differ from the Ingress: {rule:?}");
        }

        let named = ["udp", "tcp", "api", "http", "https"].into_iter().zip(peers);
        Vec::from_iter(named.filter(|(_, peer)| peer.is_allowed_by(rule)).map(|(name, _)| name)).join(" ")
    }

    #[test]
    fn ports_match_by_protocol_range_and_name() {
        use Protocol::{Sctp, Tcp, Udp};
        let range =
            |protocol: Protocol, first, last| pb::PolicyPort { protocol: protocol.into(), first, last, group: None };
        let group = |id, protocol| pb::PolicyPort { group: Some(id), ..range(protocol, 0, 65535) };
        let named = |name, protocol| group(named_port_group(name, protocol), protocol);
        for (port, expected) in [
            (range(Udp, 53, 53), "udp"),
            (range(Tcp, 50, 80), "tcp http"),
            (range(Udp, 54, 65535), ""),
            (range(Sctp, 0, 65535), ""),
            (range(Tcp, 6443, 6443), "api"),
            (group(0xfafc_cc20_be3a_abbc, Udp), "udp"),
            (named("dns-tcp", Tcp), "tcp"),
            (named("dns", Tcp), ""),
            (named("https", Tcp), "https"),
        ] {
            let rule = pb::PolicyRule { anyone: true, ports: vec![port], ..Default::default() };
            assert_eq!(allowed("192.0.2.2", &rule), expected, "{port:?}");
        }
    }

    #[test]
    fn selectors_allow_dns_only_if_the_master_says_that_they_select_it() {
        for (dns, expected) in [(true, "udp tcp"), (false, "")] {
            let rule = pb::PolicyRule { groups: vec![1], dns, ..Default::default() };
            assert_eq!(allowed("192.0.2.2", &rule), expected, "{dns:?}");
        }
    }

    #[test]
    fn blocks_match_a_service_or_its_endpoints() {
        for (master, range, except, expected) in [
            ("192.0.2.2", "0.0.0.0/0", "169.254.0.0/16", "udp tcp api http https"),
            ("192.0.2.2", "0.0.0.0/0", "10.0.0.0/8", "api"),
            ("192.0.2.2", "0.0.0.0/0", "10.240.0.0/12", "api"),
            ("192.0.2.2", "0.0.0.0/0", "10.96.0.10/32", "api http https"),
            ("192.0.2.2", "0.0.0.0/0", "192.0.2.0/24", "udp tcp http https"),
            ("192.0.2.2", "10.96.0.10/32", "", "udp tcp"),
            ("192.0.2.2", "10.96.0.1/32", "", "api"),
            ("192.0.2.2", "203.0.113.53/32", "", ""),
            ("127.0.0.1", "0.0.0.0/0", "10.0.0.0/8", ""),
        ] {
            let block = pb::Block { range: range.into(), except: except.split_whitespace().map(Into::into).collect() };
            let rule = pb::PolicyRule { blocks: vec![block], ..Default::default() };
            assert_eq!(allowed(master, &rule), expected, "{range} except {except}");
        }
    }
}
