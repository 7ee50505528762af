//! NetworkPolicies for the pods of this node: for each isolated pod and way a chain that returns for what is allowed, and drops
//! the rest.
//!
//! Rules speak of the connection, not the packet: its client is `ct original saddr`, its server, whichever Service led there,
//! `ct reply saddr`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use objects::selector::LabelSelector;
use rpc::pb::{self, Protocol};

use super::dns_fallback::FALLBACK_MARK;
use super::table::Fragment;
use super::{Complaints, Given, OwnPorts, Place, gateway, protocol_word};
use crate::view::parsed;

fn group_set(id: u64) -> String {
    format!("group-{id:016x}")
}

/// For one pod and way. Each is a step for every packet, and time of `nft` that all Services wait for.
const RULES_MAX: usize = 1000;
/// The size of all distinct chains of one namespace's pods on this node.
const MAX_NAMESPACE_BYTES: usize = 2 << 20;
/// Each rule costs this many bytes beside its text.
const RULE_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Ingress,
    Egress,
}

/// The part of a rule that matches a peer or a port.
struct Match {
    text: String,
    /// The group whose set it looks up.
    group: Option<u64>,
}

/// One direction of a policy. Each pair of a port and a peer of one rule becomes a rule of the kernel.
struct Allowed {
    /// The rules for what the dataplane serves.
    own: BTreeSet<String>,
    /// The ports and the peers of each rule that has both.
    rules: Vec<(Vec<Match>, Vec<Match>)>,
}

/// The chains of one namespace.
struct Writer<'a> {
    place: &'a Place,
    out: Fragment,
    groups: BTreeSet<u64>,
    remaining_bytes: usize,
}

/// The pods of this node that the same policies isolate in one direction, by the indexes of these policies.
type Isolated = BTreeMap<(Direction, Vec<usize>), Vec<IpAddr>>;

impl Direction {
    fn name(self) -> &'static str {
        if self == Self::Ingress { "ingress" } else { "egress" }
    }

    fn rules(self, policy: &pb::Policy) -> Option<&[pb::PolicyRule]> {
        let rules = if self == Self::Ingress { &policy.ingress } else { &policy.egress };
        rules.as_ref().map(|rules| rules.rules.as_slice())
    }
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

/// Returns the policies of a namespace by name, and the pods of this node that they isolate.
fn isolated<'a>(place: &Place, given: &'a Given, namespace: &str) -> (Vec<(&'a str, &'a pb::Policy)>, Isolated) {
    let pods =
        Vec::from_iter(given.pods.values().filter(|pod| pod.namespace == namespace && place.speaks(pod.address)));
    let policies = Vec::from_iter(given.view.policies(&format!("{namespace}/")).take_while(|_| !pods.is_empty()));
    // A policy whose selector cannot be read isolates every pod.
    let selectors = policies.iter().map(|(_, policy)| LabelSelector::parse(&policy.selector).unwrap_or_default());
    let (selectors, mut isolated) = (Vec::from_iter(selectors), Isolated::new());
    for pod in pods {
        let selecting = Vec::from_iter((0..policies.len()).filter(|index| selectors[*index].matches(&pod.labels)));
        for direction in [Direction::Ingress, Direction::Egress] {
            let indexes = selecting.iter().copied().filter(|index| direction.rules(policies[*index].1).is_some());
            let indexes = Vec::from_iter(indexes);
            if !indexes.is_empty() {
                isolated.entry((direction, indexes)).or_default().push(pod.address);
            }
        }
    }
    (policies, isolated)
}

fn add_chain(out: &mut Fragment, direction: Direction, pods: &[IpAddr], allowed: &str) {
    let chain = out.shared_chain("allowed", &format!("{allowed}drop"));
    for pod in pods {
        out.entry(&format!("{}-policies", direction.name()), pod, format!("jump {chain}"));
    }
}

/// Returns chains that isolate the same pods as [`fragment`] does, and allow nothing.
pub fn deny_all(place: &Place, given: &Given, namespace: &str) -> Fragment {
    let mut out = Fragment::default();
    for ((direction, _), pods) in isolated(place, given, namespace).1 {
        add_chain(&mut out, direction, &pods, "");
    }
    out
}

/// Returns the chains of one namespace's pods, and the groups that they name. Rules beyond a limit allow nothing, and
/// `complaints` gets the policy at which it was reached.
pub fn fragment(
    place: &Place,
    own: OwnPorts,
    given: &Given,
    namespace: &str,
    complaints: &mut Complaints,
) -> (Fragment, BTreeSet<u64>) {
    let (policies, isolated) = isolated(place, given, namespace);
    let mut api = given.view.masters();
    api.push(SocketAddr::new(gateway(place.services), 443));
    let (out, groups, mut compiled) = (Fragment::default(), BTreeSet::new(), BTreeMap::new());
    let mut writer = Writer { place, out, groups, remaining_bytes: MAX_NAMESPACE_BYTES };
    for ((direction, indexes), pods) in isolated {
        for index in &indexes {
            let rules = direction.rules(policies[*index].1).unwrap_or_default();
            compiled.entry((direction, *index)).or_insert_with(|| Allowed::new(place, own, &api, rules, direction));
        }
        let all = Vec::from_iter(indexes.iter().map(|index| &compiled[&(direction, *index)]));
        let own_rules = BTreeSet::from_iter(all.iter().flat_map(|allowed| &allowed.own));
        let (mut lines, mut count) = (String::from_iter(own_rules.iter().map(|rule| rule.as_str())), own_rules.len());
        for (index, allowed) in indexes.iter().zip(all) {
            if let Err(limit) = writer.allow(allowed, &mut lines, &mut count) {
                let message = format!("spec.{} allows only a part of its traffic, because {limit}", direction.name());
                complaints.insert(format!("policy/{}", policies[*index].0), ("PolicyTooLarge", message));
                break;
            }
        }
        add_chain(&mut writer.out, direction, &pods, &lines);
    }
    (writer.out, writer.groups)
}

impl Allowed {
    fn new(place: &Place, own: OwnPorts, api: &[SocketAddr], rules: &[pb::PolicyRule], direction: Direction) -> Self {
        let egress = rules.iter().filter(|_| direction == Direction::Egress);
        let matches = rules.iter().map(|rule| (port_matches(place, rule), peer_matches(place, rule, direction)));
        Self {
            own: egress.flat_map(|rule| allow_own(place, own, api, rule)).collect(),
            rules: matches
                .filter(|(ports, peers)| !ports.is_empty() && !peers.is_empty())
                .take(RULES_MAX + 1)
                .collect(),
        }
    }
}

impl From<String> for Match {
    fn from(text: String) -> Self {
        Self { text, group: None }
    }
}

fn peer_matches(place: &Place, rule: &pb::PolicyRule, direction: Direction) -> Vec<Match> {
    let side = if direction == Direction::Ingress { "original" } else { "reply" };
    let peer = format!("ct {side} {} saddr", place.words().0);
    let in_group = |id: u64| Match { text: format!("{peer} @{}", group_set(id)), group: Some(id) };
    let mut peers = Vec::from_iter(rule.groups.iter().copied().take(RULES_MAX + 1).map(in_group));
    peers.extend(rule.anyone.then(|| Match::from(String::new())));
    peers.extend((rule.ingress && direction == Direction::Ingress).then(|| Match::from(format!("{peer} @gateways"))));
    let blocks = rule.blocks.iter().flat_map(|block| remainder(place, block)).collect();
    let blocks = literal(blocks, |number| std::net::Ipv6Addr::from_bits(number).to_canonical().to_string());
    peers.extend(blocks.map(|blocks| Match::from(format!("{peer} {blocks}"))));
    peers
}

fn port_matches(place: &Place, rule: &pb::PolicyRule) -> Vec<Match> {
    let mut ports = Vec::from_iter(rule.ports.is_empty().then(|| Match::from(String::new())));
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        let (ip, word) = (place.words().0, protocol_word(protocol));
        let all = || rule.ports.iter().filter(move |port| port.protocol() == protocol);
        ports.extend(all().filter_map(|port| port.group).take(RULES_MAX + 1).map(|id| Match {
            text: format!("meta l4proto {word} ct reply {ip} saddr . ct reply proto-src @{}", group_set(id)),
            group: Some(id),
        }));
        let numbers = all().filter(|port| port.group.is_none()).map(|port| (port.first.into(), port.last.into()));
        let numbers = literal(numbers.collect(), |number| number.to_string());
        ports.extend(numbers.map(|all| Match::from(format!("meta l4proto {word} ct reply proto-src {all}"))));
    }
    ports
}

impl Writer<'_> {
    /// Appends the rules of one policy to a chain that has `count` of them.
    ///
    /// # Errors
    /// The limit at which it stopped, as the end of a sentence.
    fn allow(&mut self, allowed: &Allowed, lines: &mut String, count: &mut usize) -> Result<(), String> {
        for (ports, peers) in &allowed.rules {
            for (port, peer) in ports.iter().flat_map(|port| peers.iter().map(move |peer| (port, peer))) {
                if *count >= RULES_MAX {
                    return Err(format!("the policies of a pod make more than {RULES_MAX} rules"));
                }
                let bytes = port.text.len() + peer.text.len() + RULE_OVERHEAD_BYTES;
                self.remaining_bytes = self.remaining_bytes.checked_sub(bytes).ok_or_else(|| {
                    format!("the rules of its namespace exceed {MAX_NAMESPACE_BYTES} bytes on a node")
                })?;
                for (group, more) in [(port.group, " . inet_service"), (peer.group, "")] {
                    if let Some(id) = group.filter(|id| self.groups.insert(*id)) {
                        self.out.set(&group_set(id), &format!("type {}{more}", self.place.words().1));
                    }
                }
                *lines += &format!("{} {} return\n", port.text, peer.text);
                *count += 1;
            }
        }
        Ok(())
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
