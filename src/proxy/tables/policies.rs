//! NetworkPolicies for the pods of this node: for each isolated pod and way a chain that returns for what is allowed, and drops
//! the rest.
//!
//! Rules speak of the connection, not the packet: its client is `ct original saddr`, its server, whichever Service led there,
//! `ct reply saddr`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use objects::selector::LabelSelector;
use rpc::pb::{self, Protocol};

use super::table::Fragment;
use super::{Given, OwnPorts, Place, gateway, protocol_word};
use crate::view::parsed;

fn group_set(id: u64) -> String {
    format!("group-{id:016x}")
}

struct Writer<'a> {
    place: &'a Place,
    out: Fragment,
    groups: BTreeSet<u64>,
}

/// With the groups that it names.
pub fn fragment(place: &Place, own: OwnPorts, Given { view, pods, .. }: &Given) -> (Fragment, BTreeSet<u64>) {
    let mut writer = Writer { place, out: Fragment::default(), groups: BTreeSet::new() };
    let mut api = view.masters();
    api.push(SocketAddr::new(gateway(place.services), 443));
    for pod in pods.values().filter(|pod| place.speaks(pod.address)) {
        let (mut ingress, mut egress) = (None::<String>, None::<String>);
        for (_, policy) in view.policies(&format!("{}/", pod.namespace)) {
            if LabelSelector::parse(&policy.selector).is_ok_and(|selector| !selector.matches(&pod.labels)) {
                continue;
            }
            if let Some(way) = &policy.ingress {
                ingress.get_or_insert_default().extend(way.rules.iter().map(|rule| writer.allow(rule, "original")));
            }
            if let Some(way) = &policy.egress {
                let rules =
                    way.rules.iter().map(|rule| writer.allow(rule, "reply") + &allow_own(place, own, &api, rule));
                egress.get_or_insert_default().extend(rules);
            }
        }
        for (map, rules) in [("ingress-policies", ingress), ("egress-policies", egress)] {
            if let Some(rules) = rules {
                let chain = writer.out.shared_chain("allowed", &format!("{rules}drop"));
                writer.out.entry(map, pod.address, format!("jump {chain}"));
            }
        }
    }
    (writer.out, writer.groups)
}

impl Writer<'_> {
    fn group(&mut self, id: u64, more: &str) -> String {
        self.groups.insert(id);
        self.out.set(&group_set(id), &format!("type {}{more}", self.place.words().1));
        group_set(id)
    }

    /// `direction`: the one whose source the peer is.
    fn allow(&mut self, rule: &pb::PolicyRule, direction: &str) -> String {
        let peer = format!("ct {direction} {} saddr", self.place.words().0);
        let mut peers = Vec::from_iter(rule.groups.iter().map(|id| format!("{peer} @{}", self.group(*id, ""))));
        peers.extend(rule.anyone.then(String::new));
        peers.extend((rule.ingress && direction == "original").then(|| format!("{peer} @gateways")));
        peers.extend(rule.blocks.iter().filter_map(|block| {
            let except = self.place.ranges(&block.except).map(|except| format!(" {peer} != {except}"));
            Some(format!(
                "{peer} {}{}",
                self.place.ranges(std::slice::from_ref(&block.range))?,
                except.unwrap_or_default()
            ))
        }));
        let ports: String = rule
            .ports
            .iter()
            .flat_map(|port| {
                let port = self.port(port);
                peers.iter().map(move |peer| format!("{port} {peer} return\n"))
            })
            .collect();
        if rule.ports.is_empty() { peers.iter().map(|peer| format!("{peer} return\n")).collect() } else { ports }
    }

    fn port(&mut self, port: &pb::PolicyPort) -> String {
        let matched = match port.group {
            Some(id) => format!(
                "ct reply {} saddr . ct reply proto-src @{}",
                self.place.words().0,
                self.group(id, " . inet_service")
            ),
            None if port.first == port.last => format!("ct reply proto-src {}", port.first),
            None => format!("ct reply proto-src {}-{}", port.first, port.last),
        };
        format!("meta l4proto {} {matched}", protocol_word(port.protocol()))
    }
}

/// What this process answers is no pod, so rules that were written for Kubernetes are read for what they mean: DNS is allowed by one
/// that allows port 53 to anybody at all, the API by one that allows a master or the Service's address.
fn allow_own(place: &Place, own: OwnPorts, api: &[SocketAddr], rule: &pb::PolicyRule) -> String {
    let has_port = |protocol, number: u16| {
        let covers = |port: &pb::PolicyPort| port.group.is_none() && (port.first..=port.last).contains(&number.into());
        rule.ports.is_empty() || rule.ports.iter().any(|port| port.protocol() == protocol && covers(port))
    };
    let within = |ranges: &[String], address: IpAddr| parsed(ranges).any(|range: IpNet| range.contains(&address));
    let has_address = |address| {
        let holds =
            |block: &pb::Block| within(std::slice::from_ref(&block.range), address) && !within(&block.except, address);
        rule.anyone || rule.blocks.iter().any(holds)
    };
    let web = rule.ingress || has_address(gateway(place.subnet));
    let allowed = [
        ("udp", own.dns_udp, has_port(Protocol::Udp, 53)),
        ("tcp", own.dns_tcp, has_port(Protocol::Tcp, 53)),
        ("tcp", own.api, api.iter().any(|api| has_address(api.ip()) && has_port(Protocol::Tcp, api.port()))),
        ("tcp", own.http, web && has_port(Protocol::Tcp, 80)),
        ("tcp", own.https, web && has_port(Protocol::Tcp, 443)),
    ];
    let server = format!("ct reply {} saddr {}", place.words().0, gateway(place.subnet));
    let rules = allowed.into_iter().filter(|(.., allowed)| *allowed);
    rules
        .map(|(protocol, port, _)| format!("meta l4proto {protocol} {server} ct reply proto-src {port} return\n"))
        .collect()
}

/// One pod of the cluster in those of its groups that matter here.
pub fn peer(place: &Place, peer: Option<&pb::PolicyPeer>, groups: &BTreeSet<u64>) -> Fragment {
    let mut out = Fragment::default();
    let Some(peer) = peer else { return out };
    for member in peer.groups.iter().filter(|member| groups.contains(&member.group)) {
        for address in parsed(&peer.addresses).filter(|address| place.speaks(*address)) {
            let port = if member.port == 0 { String::new() } else { format!(" . {}", member.port) };
            out.element(&group_set(member.group), format!("{address}{port}"));
        }
    }
    out
}
