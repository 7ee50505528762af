//! The base chains on the netfilter hooks, which do not depend on any Service or NetworkPolicy.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use objects::ip::IpFamily;
use rpc::link::LocalPods;
use rpc::pb;

use super::table::NftablesFragment;
use super::{MAX_POD_ADDRESSES, PROBE_PORT, family_keyword, link, pod_address, probe_address};
use crate::feed::network_state::{node_address, node_subnet};
use crate::mesh::{self, VXLAN_PORT};
use crate::network::{NodeNetworkConfig, PodNetworkMode, gateway};
use crate::reachability::{PORT as DETECTOR_PORT, TRANSLATED_PORT};

/// Connection mark for traffic of the cluster, which Docker's rules and the host firewall must let pass.
pub const ADMITTED: &str = "0x1000";
/// Connection mark for a connection to a Service.
pub const SERVICE: &str = "0x2000";
/// Connection mark for a connection that is masqueraded, so that its responses return through this node.
pub const MASQUERADE: &str = "0x4000";
/// Connection mark for a connection to a Service without endpoints, which is rejected.
const NO_ENDPOINTS: &str = "0x8000";
/// Names of the nftables sets that count new connections, received traffic and sent traffic, by Service address,
/// backend and Service port.
pub const COUNTERS: [&str; 3] = ["connections", "received", "sent"];
/// Name of the set of the other nodes that have just been sent a new Service connection. An element is the first
/// address of a pod CIDR or, for an endpoint in the host's network, the address of a machine.
pub const CONTACTED: &str = "contacted";
/// Name of the set of the nodes that have just responded to such a connection.
pub const RESPONDED: &str = "responded";
/// How long a node stays in [`CONTACTED`] and [`RESPONDED`].
const CONTACT_TIMEOUT: &str = "400ms";
/// Conntrack marks a connection as assured after its handshake, so later packets skip the chain.
const RECORD_CONTACT: &str = "ct status & (assured | dnat) == dnat jump contacts";
/// The ranges from which NAT gives machines their inner addresses.
const PRIVATE_IPV4: &str = "{ 10.0.0.0/8, 100.64.0.0/10, 172.16.0.0/12, 192.168.0.0/16 }";
/// The IPv6 addresses that the edge must not reach: loopback, link-local, and the metadata of AWS and Google Cloud.
const PRIVATE_IPV6: &str = "{ ::1, fe80::/10, fd00:ec2::254, fd20:ce::254 }";

/// Returns the node's base chains and sets. `dead_siblings` is the number of dead nodes on this machine, whose tables
/// must be evaluated later. Without `counts_bytes`, only the first packets of a connection visit the counters.
pub fn fragment(network: &NodeNetworkConfig, dead_siblings: usize, counts_bytes: bool) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let (_, address) = network.family_keywords();
    for name in ["machines", "gateways", "node-addresses", "floating"] {
        out.set(name, &format!("type {address}"));
    }
    out.set("hairpin", &format!("type {address} . {address}"));
    for host in network.subnet.hosts().take(MAX_POD_ADDRESSES) {
        out.element("hairpin", format!("{host} . {host}"));
    }
    // The NAT chains must run before Docker's, which have priority -100.
    add_nat_chains(network, 101 + dead_siblings.min(40), &mut out);
    add_outer_address_chain(network, &mut out);
    probe_service(network, &mut out);
    add_filter_chains(network, counts_bytes, &mut out);
    add_counter_chain(network, counts_bytes, &mut out);
    add_tunnel_guard(network, &mut out);
    out
}

fn add_nat_chains(network: &NodeNetworkConfig, negated_priority: usize, out: &mut NftablesFragment) {
    let NodeNetworkConfig { bridge, prefix, subnet, pods, .. } = network;
    let (ip, address) = network.family_keywords();
    // The kernel does not forward the packets of these addresses' clients.
    let unroutable = if ip == "ip" { "127.0.0.0/8" } else { "{ ::1, fe80::/10 }" };
    for side in ["inside", "outside"] {
        out.set(side, &format!("type {address} . inet_proto . inet_service : verdict"));
        out.set(&format!("{side}-ports"), "type inet_proto . inet_service : verdict");
        let rules = format!(
            "{ip} daddr . meta l4proto . th dport vmap @{side}
             {ip} daddr != {unroutable} fib daddr type local meta l4proto . th dport vmap @{side}-ports"
        );
        out.chain(side, &rules);
    }
    out.chain("no-endpoints", &format!("ct mark set ct mark | {SERVICE} ct mark set ct mark | {NO_ENDPOINTS} accept"));
    out.set("host-ports", "type inet_proto . inet_service : verdict");
    // Without a pod bridge the gateway address does not exist. The failure detectors' connections then go to another
    // address of the machine, whose refusal shows that it is alive.
    let detector = SocketAddr::new(gateway(*subnet), DETECTOR_PORT);
    let from_node = format!("{ip} daddr {} {ip} saddr @node-addresses", detector.ip());
    // Pods of another node on this machine are handled by that node's table.
    let prerouting = format!(
        r#"type nat hook prerouting priority -{negated_priority}
           iifname "{bridge}" fib daddr type local meta l4proto . th dport vmap @host-ports
           iifname "{bridge}" goto inside
           {from_node} tcp dport {TRANSLATED_PORT} fib daddr type != local redirect to :{DETECTOR_PORT}
           {from_node} meta l4proto {{ tcp, udp }} th dport {TRANSLATED_PORT} dnat to {detector}
           iifname != "{prefix}n*" goto outside"#
    );
    out.chain("nat-prerouting", &prerouting);
    // This follows Docker's translation of host ports, and stands in for it where Docker has no rules or has lost them.
    out.set("bound-host-ports", "type inet_proto . inet_service : verdict");
    // Link-local addresses are included, because Docker would relay their clients past every NetworkPolicy.
    let loopback = if ip == "ip" { "127.0.0.0/8" } else { "::1" };
    let to_host_port =
        format!("{ip} daddr != {loopback} fib daddr type local meta l4proto . th dport vmap @bound-host-ports");
    let host_ports = format!(
        r#"type nat hook prerouting priority -95
           iifname != "{prefix}n*" {to_host_port}"#
    );
    out.chain("nat-host-ports", &host_ports);
    // Docker translates the machine's own connections only for IPv4.
    if network.family() == IpFamily::V6 {
        out.chain("nat-output-host-ports", &format!("type nat hook output priority -95\n{to_host_port}"));
    }
    out.chain("nat-output", &format!("type nat hook output priority -{negated_priority}\ngoto inside"));
    // A public range needs no translation, except towards machines, which would respond through the tunnel.
    let is_public = matches!(pods.addr(), IpAddr::V6(first) if !first.is_unique_local());
    let destinations = if is_public { "ip6 daddr @machines " } else { "" };
    // A connection is translated only once. Translating pod traffic to its own source address keeps Docker from
    // masquerading it.
    let postrouting = format!(
        r#"type nat hook postrouting priority 99
           oifname "lo" return
           ct mark & {MASQUERADE} != 0 masquerade fully-random
           {ip} saddr != {subnet} return
           {ip} saddr . {ip} daddr @hairpin masquerade fully-random
           {ip} daddr {pods} snat to {ip} saddr
           oifname != "{bridge}" {destinations}masquerade"#
    );
    out.chain("nat-postrouting", &postrouting);
}

/// Keeps the machine's connections to its own public address behind NAT on the machine. The provider may not send them
/// back, and the probes of `hostNetwork` pods would fail. A private address may have passed to another machine.
fn add_outer_address_chain(network: &NodeNetworkConfig, out: &mut NftablesFragment) {
    if network.family() != IpFamily::V4 {
        return;
    }
    out.set("own-address", "type ipv4_addr");
    let rules = format!(
        "type nat hook output priority -90
         ip daddr != @own-address return
         ip daddr {PRIVATE_IPV4} return
         ip saddr != {PRIVATE_IPV4} return
         fib daddr type local return
         meta l4proto . th dport vmap @inside-ports
         meta l4proto . th dport vmap @bound-host-ports
         dnat to ip saddr"
    );
    out.chain("nat-outer-address", &rules);
}

/// Adds the ClusterIP of the health check, which leads to this node's probe. No Service can have the first address of
/// the range.
fn probe_service(network: &NodeNetworkConfig, out: &mut NftablesFragment) {
    let probe = SocketAddr::new(probe_address(network.subnet), PROBE_PORT);
    out.chain("probe-service", &format!("ct mark set ct mark | {SERVICE} meta l4proto udp dnat to {probe}"));
    out.entry("inside", format!("{} . udp . {PROBE_PORT}", network.services.network()), "goto probe-service".into());
}

fn add_filter_chains(network: &NodeNetworkConfig, counts_bytes: bool, out: &mut NftablesFragment) {
    let NodeNetworkConfig { bridge, prefix, subnet, pods, services, .. } = network;
    let (ip, address) = network.family_keywords();
    for name in ["egress-policies", "ingress-policies"] {
        out.set(name, &format!("type {address} : verdict"));
    }
    // Every packet in both directions is checked like the first one of its connection, so a new NetworkPolicy cuts the
    // connections that it forbids. Nodes may ping every pod, because that is how they tell a silent kubelet from a dead
    // machine.
    let icmp = if ip == "ip" { "icmp" } else { "icmpv6" };
    let police = format!(
        "ct state invalid drop
         ct state related return
         {icmp} type {{ echo-request, echo-reply }} ct original {ip} saddr @node-addresses return
         ct original {ip} saddr . ct reply {ip} saddr @hairpin return
         ct original {ip} saddr vmap @egress-policies
         ct reply {ip} saddr vmap @ingress-policies"
    );
    out.chain("police", &police);
    out.chain("refuse", "meta l4proto tcp reject with tcp reset\nreject");
    // `perimeter` has dropped what is not published. Docker's other networks stay isolated from the pod network.
    let admit = format!(
        r#"ct mark & {SERVICE} != 0 ct mark set ct mark | {ADMITTED}
           oifname "{prefix}*" {ip} saddr {pods} ct mark set ct mark | {ADMITTED}
           oifname "{bridge}" {ip} saddr @node-addresses ct mark set ct mark | {ADMITTED}
           iifname "{bridge}" oifname != "docker*" oifname != "br-*" ct mark set ct mark | {ADMITTED}
           oifname "{bridge}" iifname != "docker*" iifname != "br-*" ct mark set ct mark | {ADMITTED}"#
    );
    out.chain("admit", &admit);
    let link_rules = link::forward_rules(network);
    let counted = format!("{}ct mark & {SERVICE} != 0", if counts_bytes { "" } else { "ct state new " });
    // Other clients of a failure detector are dropped here, before a Service could masquerade them as this node.
    let detectors =
        format!("meta l4proto {{ tcp, udp }} th dport {{ {DETECTOR_PORT}, {TRANSLATED_PORT} }} {ip} daddr @gateways");
    // The priority puts the marks before the chains of any firewall. A pod with raw sockets can have a packet from or
    // to the host bridged to another pod; its connection would be marked here, and then pass the firewall's input
    // chain.
    let forward = format!(
        r#"type filter hook forward priority -160
           {link_rules}
           iifname "{bridge}" {ip} saddr != {subnet} drop
           iifname "{bridge}" oifname "{bridge}" ct state new fib daddr type local drop
           iifname "{bridge}" oifname "{bridge}" ct state new fib saddr type local drop
           iifname "{bridge}" jump police
           oifname "{bridge}" iifname != "{bridge}" jump police
           {RECORD_CONTACT}
           {counted} jump tally
           ct mark & {ADMITTED} != 0 accept
           iifname != "{prefix}*" oifname "{prefix}*" jump perimeter
           {detectors} {ip} saddr != @gateways drop
           iifname "{bridge}" {ip} daddr {services} goto refuse
           iifname != "{prefix}*" ct state new {ip} daddr @floating goto refuse
           goto admit"#
    );
    out.chain("filter-forward", &forward);
    // Neighbour discovery has other sources, and `link` has checked all IPv6 packets.
    let check_source =
        if ip == "ip" { format!(r#"iifname "{bridge}" ip saddr != {subnet} drop"#) } else { String::new() };
    // `crate::direct` has read its probes by now. A firewall would log them, and the kernel would reject them.
    let route_probes = format!("{ip} daddr {} udp dport {DETECTOR_PORT}", subnet.network());
    let input = format!(
        r#"type filter hook input priority -1
           {check_source}
           {route_probes} drop
           iifname "{bridge}" ct direction original jump police
           {RECORD_CONTACT}
           {counted} iifname != "lo" jump tally"#
    );
    out.chain("filter-input", &input);
    // Unlike other packets of the node itself, those of the edge are subject to NetworkPolicies. It must not reach the
    // node's private services or a cloud's metadata either.
    let edge = format!("meta skuid {}", edge::USER_ID);
    let private = if ip == "ip" { "{ 127.0.0.0/8, 169.254.0.0/16 }" } else { PRIVATE_IPV6 };
    let output = format!(
        r#"type filter hook output priority -1
           ct state new {edge} {ip} daddr {private} goto refuse
           oifname "{bridge}" {edge} ct direction original jump police
           oifname "{bridge}" ct direction reply jump police
           {RECORD_CONTACT}
           {counted} jump tally
           {ip} daddr {services} ct state new goto refuse"#
    );
    out.chain("filter-output", &output);
}

fn add_counter_chain(network: &NodeNetworkConfig, counts_bytes: bool, out: &mut NftablesFragment) {
    let (ip, address) = network.family_keywords();
    let conditions = ["ct state new ct status & confirmed == 0", "ct direction original", "ct direction reply"];
    let mut rules = String::new();
    for (set, condition) in COUNTERS.into_iter().zip(conditions) {
        out.set(set, &format!("type {address} . {address} . inet_service; flags dynamic, timeout; timeout 1m"));
        let key = format!("ct original {ip} daddr . ct reply {ip} saddr . ct original proto-dst");
        if set != COUNTERS[0] && !counts_bytes {
            continue;
        }
        for protocol in ["tcp", "udp"] {
            rules += &format!("meta l4proto {protocol} {condition} update @{set} {{ {key} counter }}\n");
        }
    }
    out.chain("tally", &format!("{rules}ct state new ct mark & {NO_ENDPOINTS} != 0 ct status & dnat == 0 goto refuse"));
}

/// Returns the chain that records which nodes respond to new connections, for `passive_hints`. It is empty
/// unless `is_needed`.
pub fn contacts(network: &NodeNetworkConfig, is_needed: bool) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    if !is_needed {
        out.chain("contacts", "");
        return out;
    }

    let NodeNetworkConfig { subnet, pods, .. } = network;
    let (ip, address) = network.family_keywords();
    let backend = format!("ct reply {ip} saddr");
    let mask = subnet.netmask();

    let mut rules = format!("{backend} {subnet} return");
    // An ICMP error has the state `related`, and so does not count as a response.
    for (set, condition) in [(CONTACTED, "ct state new"), (RESPONDED, "ct state established ct direction reply")] {
        out.set(set, &format!("type {address}; flags dynamic, timeout; timeout {CONTACT_TIMEOUT}"));
        rules += &format!("\n{condition} {backend} {pods} update @{set} {{ {backend} & {mask} }} return");
        rules += &format!("\n{condition} {backend} @machines update @{set} {{ {backend} }}");
    }
    out.chain("contacts", &rules);
    out
}

/// Adds the rules that let only nodes send through the VXLAN tunnel or, with WireGuard, drop pod traffic that bypasses
/// the tunnel. `underlay` guards VXLAN over IPv6.
fn add_tunnel_guard(network: &NodeNetworkConfig, out: &mut NftablesFragment) {
    let NodeNetworkConfig { prefix, pods, .. } = network;
    let (ip, _) = network.family_keywords();
    let hook = |hook: &str| format!("type filter hook {hook} priority 0");
    if network.mode == PodNetworkMode::WireGuard {
        let arriving = format!(r#"{ip} saddr {pods} iifname != "{prefix}*" iifname != "lo" drop"#);
        let leaving = format!(r#"{ip} daddr {pods} oifname != "{prefix}*" oifname != "lo" drop"#);
        out.chain("guard-in", &format!("{}\n{arriving}", hook("prerouting")));
        out.chain("guard-out", &format!("{}\n{leaving}", hook("postrouting")));
    } else if network.family() == IpFamily::V4 {
        add_vxlan_guard(network, IpFamily::V4, out);
    }
}

/// Adds the chain that drops the cluster's VXLAN packets of one family, unless they come from the set `machines`.
pub fn add_vxlan_guard(network: &NodeNetworkConfig, family: IpFamily, out: &mut NftablesFragment) {
    let NodeNetworkConfig { bridge, prefix, .. } = network;
    let ip = family_keyword(family);
    let tunnelled = format!("udp dport {VXLAN_PORT} @th,96,24 {}", mesh::vni(prefix));
    // The first fragment of a packet may end before the VNI. The kernel reassembles before this hook only if a rule of
    // the family uses conntrack, which no other rule of `underlay` does.
    let reassemble = if family == IpFamily::V6 { format!("{tunnelled} ct state invalid drop") } else { String::new() };
    let rules = format!(
        r#"type filter hook prerouting priority 0
           {reassemble}
           {tunnelled} iifname "{bridge}" drop
           {tunnelled} {ip} saddr != @machines drop"#
    );
    out.chain("guard-in", &rules);
}

/// Returns the rules that translate host ports. They serve the node's own pods, whose traffic Docker would relay from
/// the node's address and so past every NetworkPolicy, and other clients when Docker's rules are missing.
pub fn host_ports(network: &NodeNetworkConfig, pods: &LocalPods) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let mut chains = BTreeMap::<_, String>::new();
    let (ip, _) = network.family_keywords();
    for pod in pods.values() {
        let target = pod_address(pod, network.family());
        for port in
            pod.host_ports.iter().filter(|port| port.address.is_none_or(|address| network.is_same_family(address)))
        {
            let only = port.address.map(|address| format!("{ip} daddr {address} ")).unwrap_or_default();
            let rule = match target.map(|target| SocketAddr::new(target, port.container)) {
                Some(target) => format!("{only}meta l4proto {} dnat to {target}\n", port.protocol),
                // Docker would also relay between the families.
                None => format!("{only}goto no-endpoints\n"),
            };
            for map in std::iter::once("host-ports").chain(port.is_bound.then_some("bound-host-ports")) {
                chains.entry((map, format!("{} . {}", port.protocol, port.host))).or_default().push_str(&rule);
            }
        }
    }
    for ((map, port), rules) in chains {
        let chain = out.shared_chain("host-port", &rules);
        out.entry(map, port, format!("jump {chain}"));
    }
    out
}

/// Returns the set elements for one node's machine, gateway and tunnel addresses; none for a deleted node.
pub fn node(network: &NodeNetworkConfig, node: Option<&pb::NodeNetwork>) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let Some(node) = node else { return out };
    let subnet = node_subnet(node, network.family());
    let addresses = [node_address(node, network.family()), subnet.map(gateway)];
    for (set, address) in ["machines", "gateways"].into_iter().zip(addresses) {
        if let Some(address) = address {
            out.element(set, address);
        }
    }
    if subnet == Some(network.subnet)
        && let Some(IpAddr::V4(address)) = node_address(node, network.family())
    {
        out.element("own-address", address);
    }
    // Packets that a machine sends through the tunnel come from the first address of its range.
    let tunnel = subnet.map(|subnet| subnet.network());
    for address in addresses.into_iter().chain([tunnel]).flatten() {
        out.element("node-addresses", address);
    }
    out
}
