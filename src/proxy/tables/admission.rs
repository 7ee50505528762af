//! Marks the connections between the host and its pods that the host's firewall must let pass; see `crate::firewall`.
//!
//! Forwarded connections are marked in `base`. A mark does not exempt a connection from NetworkPolicies.

use std::collections::BTreeSet;

use super::base::{ADMITTED, SERVICE};
use super::table::Fragment;
use super::{OwnPorts, Place, gateway};

/// Returns the chains that set [`ADMITTED`] on the input and output hooks.
///
/// From outside only the dataplane's own ports are admitted, and only through a Service. So a Service whose endpoint is a port of
/// the host does not expose that port.
pub fn fragment(place: &Place, own: OwnPorts) -> Fragment {
    let (mut out, Place { bridge, pods, .. }, (ip, _)) = (Fragment::default(), place, place.words());
    let admit = format!("ct mark set ct mark | {ADMITTED}");
    // Nodes ping a silent node's pods, or the node itself if it has only pods on the host network.
    let ping = if ip == "ip" { "icmp type echo-request" } else { "icmpv6 type echo-request" };
    let dataplane = format!("ct status dnat {ip} daddr {}", gateway(place.subnet));
    let tcp_ports = BTreeSet::from([own.api, own.dns_tcp, own.http, own.https]);
    let tcp_ports = Vec::from_iter(tcp_ports.iter().map(ToString::to_string)).join(", ");
    let input = format!(
        r#"type filter hook input priority -160
           ct mark & {ADMITTED} != 0 accept
           {dataplane} tcp dport {{ {tcp_ports} }} {admit}
           {dataplane} udp dport {} {admit}
           {ping} {ip} saddr @node-addresses {admit}
           iifname "{bridge}" ct mark & {SERVICE} != 0 {admit}"#,
        own.dns_udp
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
