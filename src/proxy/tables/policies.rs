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

use super::dns_fallback::FALLBACK_MARK;
use super::table::Fragment;
use super::{Given, OwnPorts, Place, gateway, protocol_word};
use crate::view::parsed;

fn group_set(id: u64) -> String {
    format!("group-{id:016x}")
}

/// For one pod and way. Each is a step for every packet, and time of `nft` that all Services wait for.
const RULES_MAX: usize = 1000;

struct Writer<'a> {
    place: &'a Place,
    out: Fragment,
    groups: BTreeSet<u64>,
}

/// Ranges of numbers, both ends included, as a literal set: in one none may overlap.
fn literal(mut ranges: Vec<(u128, u128)>, word: impl Fn(u128) -> String) -> Option<String> {
    ranges.sort_unstable();
    ranges.dedup_by(|next, kept| {
        let meets = next.0 <= kept.1;
        kept.1 = if meets { kept.1.max(next.1) } else { kept.1 };
        meets
    });
    let words = ranges
        .iter()
        .map(|&(first, last)| if first == last { word(first) } else { format!("{}-{}", word(first), word(last)) });
    (!ranges.is_empty()).then(|| format!("{{ {} }}", Vec::from_iter(words).join(", ")))
}

/// What the exceptions leave of a block, numbered as IPv6 numbers both families.
fn remainder(place: &Place, block: &pb::Block) -> Vec<(u128, u128)> {
    let number = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    };
    let ends = |range: IpNet| place.speaks(range.addr()).then(|| (number(range.network()), number(range.broadcast())));
    let Some((mut first, last)) = block.range.parse().ok().and_then(ends) else { return Vec::new() };
    let mut left = Vec::new();
    for (from, to) in BTreeSet::from_iter(parsed(&block.except).filter_map(ends)) {
        left.extend((first < from).then(|| (first, last.min(from - 1))));
        if to >= last {
            return left;
        }
        first = first.max(to + 1);
    }
    left.push((first, last));
    left
}

/// With the groups that it names. `complaints` gets what was left out.
pub fn fragment(
    place: &Place,
    own: OwnPorts,
    Given { view, pods, .. }: &Given,
    complaints: &mut BTreeSet<String>,
) -> (Fragment, BTreeSet<u64>) {
    let mut writer = Writer { place, out: Fragment::default(), groups: BTreeSet::new() };
    let mut api = view.masters();
    api.push(SocketAddr::new(gateway(place.services), 443));
    for pod in pods.values().filter(|pod| place.speaks(pod.address)) {
        let (mut ingress, mut egress) = (None::<Vec<_>>, None::<Vec<_>>);
        for (_, policy) in view.policies(&format!("{}/", pod.namespace)) {
            if LabelSelector::parse(&policy.selector).is_ok_and(|selector| !selector.matches(&pod.labels)) {
                continue;
            }
            for (all, way) in [(&mut ingress, &policy.ingress), (&mut egress, &policy.egress)] {
                if let Some(way) = way {
                    all.get_or_insert_default().extend(&way.rules);
                }
            }
        }
        for (way, direction, rules) in [("ingress", "original", ingress), ("egress", "reply", egress)] {
            let Some(rules) = rules else { continue };
            let to_own = BTreeSet::from_iter(
                rules.iter().filter(|_| way == "egress").flat_map(|rule| allow_own(place, own, &api, rule)),
            );
            let mut lines = to_own.into_iter().chain(rules.iter().flat_map(|rule| writer.allow(rule, direction)));
            let allowed = String::from_iter(lines.by_ref().take(RULES_MAX));
            complaints.extend(lines.next().map(|_| {
                format!(
                    "the {way} policies of a pod in {} make more than {RULES_MAX} rules; the last allow nothing",
                    pod.namespace
                )
            }));
            let chain = writer.out.shared_chain("allowed", &format!("{allowed}drop"));
            writer.out.entry(&format!("{way}-policies"), pod.address, format!("jump {chain}"));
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
    fn allow(&mut self, rule: &pb::PolicyRule, direction: &str) -> Vec<String> {
        let (place, (ip, _)) = (self.place, self.place.words());
        let peer = format!("ct {direction} {ip} saddr");
        let mut peers =
            Vec::from_iter(rule.groups.iter().take(RULES_MAX + 1).map(|id| format!("{peer} @{}", self.group(*id, ""))));
        peers.extend(rule.anyone.then(String::new));
        peers.extend((rule.ingress && direction == "original").then(|| format!("{peer} @gateways")));
        let blocks = rule.blocks.iter().flat_map(|block| remainder(place, block)).collect();
        let blocks = literal(blocks, |number| std::net::Ipv6Addr::from_bits(number).to_canonical().to_string());
        peers.extend(blocks.map(|blocks| format!("{peer} {blocks}")));

        let mut ports = Vec::from_iter(rule.ports.is_empty().then(String::new));
        for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
            let all = || rule.ports.iter().filter(move |port| port.protocol() == protocol);
            let numbers = all().filter(|port| port.group.is_none()).map(|port| (port.first.into(), port.last.into()));
            let numbers =
                literal(numbers.collect(), |number| number.to_string()).map(|all| format!("ct reply proto-src {all}"));
            let named = all().filter_map(|port| port.group).take(RULES_MAX + 1);
            let named = named
                .map(|id| format!("ct reply {ip} saddr . ct reply proto-src @{}", self.group(id, " . inet_service")));
            ports.extend(named.chain(numbers).map(|port| format!("meta l4proto {} {port}", protocol_word(protocol))));
        }
        ports
            .iter()
            .flat_map(|port| peers.iter().map(move |peer| format!("{port} {peer} return\n")))
            .take(RULES_MAX + 1)
            .collect()
    }
}

/// What this process answers is no pod, so rules that were written for Kubernetes are read for what they mean: DNS is allowed by one
/// that allows port 53 to anybody at all, the API by one that allows a master or the Service's address.
fn allow_own(place: &Place, own: OwnPorts, api: &[SocketAddr], rule: &pb::PolicyRule) -> Vec<String> {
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
    let dns = [Protocol::Udp, Protocol::Tcp].into_iter().filter(|protocol| has_port(*protocol, 53)).map(protocol_word);
    rules
        .map(|(protocol, port, _)| format!("meta l4proto {protocol} {server} ct reply proto-src {port} return\n"))
        .chain(dns.map(|protocol| format!("meta l4proto {protocol} ct mark & {FALLBACK_MARK} != 0 return\n")))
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
