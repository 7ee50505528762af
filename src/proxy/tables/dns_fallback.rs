//! Sends DNS queries to other nodes while this node's server is dead and no `hactl run` is there to start another.
//!
//! The kernel detects that by itself: when it refuses a query because the socket is closed, the Service's address
//! enters the set `dns-down`, and the client's retry goes elsewhere. Closed sockets only come back with a new `hactl
//! run`, which replaces the table and so empties the set.
//!
//! A connection is translated only once per kernel. A node on the same machine therefore cannot be reached at its port
//! 53; its table takes over the queries that this one has marked.

use std::net::{IpAddr, SocketAddr};

use objects::ip::IpFamily;
use rpc::pb::{self, Builtin};

use super::base::{MASQUERADE, SERVICE};
use super::table::NftablesFragment;
use super::{DataplanePorts, NftablesRuleInputs, family_keyword, services};
use crate::feed::network_state::{NetworkState, node_subnet, parse_valid};
use crate::network::{NodeNetworkConfig, gateway};

/// The Service that the dataplane's DNS server serves.
pub const DNS_SERVICE: &str = "kube-system/kube-dns";
/// The connection mark of a query whose own node's server is dead.
pub const FALLBACK_MARK: &str = "0x10000";
const MAX_PEERS: usize = 3;
/// The local server is tried again after this time, in case a firewall refused the query and not a closed socket.
const DOWN_TIMEOUT: &str = "10m";
/// Any conntrack zone but the default one.
const FALLBACK_ZONE: u16 = 53;

/// Returns a script that changes nothing, and fails on a kernel without conntrack zones.
pub fn zone_probe(family: IpFamily, table: &str) -> String {
    let ip = family_keyword(family);
    let chain = format!("{ip} {table} zone-probe");
    format!(
        "add table {ip} {table}\nadd chain {chain}\nadd rule {chain} ct original zone set {FALLBACK_ZONE}\n\
         flush chain {chain}\ndelete chain {chain}"
    )
}

/// Returns the gateway addresses of the next Ready nodes by name on other machines, so that nodes choose different
/// peers. Suspects are chosen only if there is no other node.
fn peers(network: &NodeNetworkConfig, inputs: &NftablesRuleInputs) -> Vec<IpAddr> {
    let view = &inputs.view;
    let dataplane_ports = network.node.as_str();
    let others =
        view.nodes_after(dataplane_ports).chain(view.nodes("").take_while(|(name, _)| *name < dataplane_ports));
    let ready = others.filter(|(name, node)| node.ready && !node.hollow && !view.share_machine(name, dataplane_ports));
    let gateways = ready.filter_map(|(name, node)| Some((name, gateway(node_subnet(node, network.family())?))));
    let mut candidates = Vec::from_iter(gateways.take(MAX_PEERS + inputs.suspects.iter().count()));
    inputs.suspects.avoid(&mut candidates, |(name, _)| name);

    candidates.into_iter().map(|(_, address)| address).take(MAX_PEERS).collect()
}

/// Returns the DNS Service, if the dataplane serves it or stands in for its pods.
pub fn dns_service(view: &NetworkState) -> Option<&pb::Service> {
    view.service(DNS_SERVICE).filter(|service| service.builtin() == Builtin::Dns || service.has_dns_fallback)
}

/// Returns the ClusterIP of [`dns_service`], unless another proxy serves it.
pub fn cluster_ip(network: &NodeNetworkConfig, view: &NetworkState) -> Option<IpAddr> {
    let service = dns_service(view).filter(|service| !service.foreign)?;
    parse_valid(&service.cluster_ips).find(|ip| network.is_same_family(*ip))
}

/// Returns the rules for both roles: falling back to other nodes, and serving them. There are none while pods serve the
/// DNS Service for this node.
pub fn fragment(
    network: &NodeNetworkConfig,
    dataplane_ports: DataplanePorts,
    inputs: &NftablesRuleInputs,
    conntrack_zones: bool,
) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let Some(cluster_ip) = cluster_ip(network, &inputs.view) else { return out };
    let NodeNetworkConfig { bridge, prefix, subnet, pods, .. } = network;
    let (ip, address) = network.family_keywords();
    let server = gateway(*subnet);
    let icmp = if ip == "ip" { "icmp" } else { "icmpv6" };
    let frontends = services::frontends(network, dataplane_ports, inputs, DNS_SERVICE);
    if !frontends.iter().flat_map(|frontend| &frontend.backends).any(|backend| backend.ip() == server) {
        return out;
    }

    out.set("dns-down", &format!("type {address}; flags dynamic, timeout; timeout {DOWN_TIMEOUT}"));
    let refused = |protocol: &str, port: u16| {
        format!(
            "ct direction reply ct protocol {protocol} ct reply {ip} saddr {server} ct reply proto-src {port} \
             ct original {ip} daddr {cluster_ip} update @dns-down {{ ct original {ip} daddr }}"
        )
    };
    // Only the reset that refuses a SYN has the sequence number 0.
    let detect = format!(
        "type filter hook output priority -2
         {icmp} type destination-unreachable {icmp} code port-unreachable {}
         tcp flags & rst == rst tcp sequence 0 {}",
        refused("udp", dataplane_ports.dns_udp),
        refused("tcp", dataplane_ports.dns_tcp)
    );
    out.chain("dns-detect", &detect);

    let mut fallback = format!("ct mark set ct mark | {FALLBACK_MARK}\n");
    let peers = peers(network, inputs);
    if !peers.is_empty() {
        let entries = Vec::from_iter(peers.iter().enumerate().map(|(index, peer)| format!("{index} : {peer}")));
        // In turn, so that the retry after a dead peer reaches another.
        fallback += &format!(
            "{ip} saddr != {subnet} ct mark set ct mark | {MASQUERADE}
             ct mark set ct mark | {SERVICE} dnat {ip} to numgen inc mod {} map {{ {} }}",
            peers.len(),
            entries.join(", ")
        );
    }
    out.chain("dns-fallback", &fallback);
    let serve = format!(
        "udp dport 53 dnat to {}\ntcp dport 53 dnat to {}",
        SocketAddr::new(server, dataplane_ports.dns_udp),
        SocketAddr::new(server, dataplane_ports.dns_tcp)
    );
    out.chain("dns-serve", &serve);

    let take_over = format!("ct mark & {FALLBACK_MARK} != 0 {ip} daddr != @dns-down goto dns-serve");
    let for_gateway = format!(r#"iifname != "{bridge}" {ip} daddr {server}"#);
    let serve_arriving = format!(
        r#"iifname "{prefix}n*" {take_over}
           {for_gateway} {ip} saddr {pods} goto dns-serve
           {for_gateway} {ip} saddr @node-addresses goto dns-serve"#
    );
    let from_pods = format!(r#"iifname "{bridge}" "#);
    for (hook, from, serve) in [("prerouting", from_pods.as_str(), serve_arriving), ("output", "", take_over)] {
        let down = format!("{from}{ip} daddr @dns-down");
        // Both come before the Services of every table on this machine.
        out.chain(
            &format!("dns-fallback-{hook}"),
            &format!(
                "type nat hook {hook} priority -151\n{down} meta l4proto {{ tcp, udp }} th dport 53 goto dns-fallback"
            ),
        );
        out.chain(&format!("dns-serve-{hook}"), &format!("type nat hook {hook} priority -150\n{serve}"));
        // musl and nginx retry from the same port, and conntrack would keep that flow on the dead server. In another
        // zone it is new.
        if conntrack_zones {
            out.chain(
                &format!("dns-zone-{hook}"),
                &format!(
                    "type filter hook {hook} priority -300\n{down} udp dport 53 ct original zone set {FALLBACK_ZONE}"
                ),
            );
        }
    }
    out
}
