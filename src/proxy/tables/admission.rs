//! Marks the connections between the host and its pods that the host's firewall must let pass; see `crate::firewall`.
//!
//! Forwarded connections are marked in `base`. A mark does not exempt a connection from NetworkPolicies.

use std::collections::BTreeSet;

use objects::ip::IpFamily;

use super::DataplanePorts;
use super::base::{ADMITTED, SERVICE};
use super::table::NftablesFragment;
use crate::network::{NodeNetworkConfig, gateway};
use crate::reachability;

/// Returns the chains that set [`ADMITTED`] on the input and output hooks.
///
/// From outside only the dataplane's own ports are admitted, and only through a Service. So a Service whose endpoint is
/// a port of the host does not expose that port.
pub fn fragment(network: &NodeNetworkConfig, dataplane_ports: DataplanePorts) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let NodeNetworkConfig { bridge, prefix, subnet, pods, .. } = network;
    let (ip, _) = network.family_keywords();
    let admit = format!("ct mark set ct mark | {ADMITTED}");
    // Nodes ping a silent node's pods, or the node itself if it has only pods on the host network.
    let ping = if ip == "ip" { "icmp type echo-request" } else { "icmpv6 type echo-request" };
    let gateway = gateway(network.subnet);
    let dataplane = format!("ct status dnat {ip} daddr {gateway}");
    // Only nodes may reach the failure detector. Docker masquerades a flow that starts before the sender's table
    // exists, so every address of a node counts.
    let detector = format!("meta l4proto {{ tcp, udp }} th dport {}", reachability::PORT);
    let tcp_ports = BTreeSet::from([
        dataplane_ports.api,
        dataplane_ports.dns_tcp,
        dataplane_ports.http,
        dataplane_ports.https,
        dataplane_ports.gateway,
    ]);
    let tcp_ports = Vec::from_iter(tcp_ports.iter().map(ToString::to_string)).join(", ");
    // An IPv6 gateway may be reachable from the Internet, so its servers accept only translated connections.
    let direct = format!(r#"iifname != "lo" ip6 daddr {gateway} ct state new ct status & dnat == 0"#);
    let drop_direct = match network.family() {
        IpFamily::V4 => String::new(),
        IpFamily::V6 => {
            format!("{direct} tcp dport {{ {tcp_ports} }} drop\n{direct} udp dport {} drop", dataplane_ports.dns_udp)
        }
    };
    let input = format!(
        r#"type filter hook input priority -160
           ct mark & {ADMITTED} != 0 accept
           {ip} daddr {subnet} iifname != "{prefix}*" iifname != "lo" jump perimeter
           {drop_direct}
           {detector} ct original {ip} daddr {gateway} iifname != "{prefix}n*" {ip} saddr @node-addresses {admit} accept
           {detector} {ip} daddr {gateway} drop
           {dataplane} tcp dport {{ {tcp_ports} }} {admit}
           {dataplane} udp dport {} {admit}
           {ping} {ip} saddr @node-addresses {admit}
           iifname "{bridge}" ct mark & {SERVICE} != 0 {admit}"#,
        dataplane_ports.dns_udp
    );
    out.chain("admit-input", &input);
    // This follows the translation of Services. It covers probes and the Ingress proxy.
    let output = format!(
        "type filter hook output priority -99
         {ip} daddr {pods} ct direction original {admit}
         {ping} {ip} daddr @machines {admit}"
    );
    out.chain("admit-output", &output);
    out
}
