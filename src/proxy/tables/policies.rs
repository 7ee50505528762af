//! Computes the NetworkPolicy rules for the pods of this node. Each isolated pod has one chain per direction, which
//! returns for allowed traffic and drops the rest.
//!
//! Rules match the connection, not the packet: the client is `ct original saddr`, and the server, after any Service
//! translation, is `ct reply saddr`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use objects::ip::IpFamily;
use objects::selector::LabelSelector;
use rpc::pb::{self, Protocol};

use super::builtin_peers::{self, BuiltinPeer};
use super::table::NftablesFragment;
use super::{DataplanePorts, NftablesRuleInputs, RuleProblems, pod_address, protocol_name};
use crate::feed::network_state::parse_valid;
use crate::network::NodeNetworkConfig;

fn group_set(id: u64) -> String {
    format!("group-{id:016x}")
}

/// Maximum number of rules for one pod and direction. Each rule costs time for every packet, and time in `nft` that
/// delays all Services.
const MAX_RULES_PER_POD: usize = 1000;
/// Maximum size of all distinct policy chains of one namespace on this node, in bytes.
const MAX_NAMESPACE_BYTES: usize = 2 << 20;
/// Each rule costs this many bytes beside its text.
const RULE_OVERHEAD_BYTES: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NetworkPolicyDirection {
    Ingress,
    Egress,
}

/// The part of a rule that matches a peer or a port.
struct RuleMatch {
    text: String,
    /// The group whose set it looks up.
    group: Option<u64>,
}

/// One direction of a policy. Each pair of a port and a peer of one rule becomes a rule of the kernel.
struct CompiledRules {
    /// The indexes of the built-in peers that it allows.
    builtin: BTreeSet<usize>,
    /// The set literal of the ports on which it allows connections to Gateways.
    gateway_ports: Option<String>,
    /// The ports and the peers of each rule that has both.
    rules: Vec<(Vec<RuleMatch>, Vec<RuleMatch>)>,
}

/// Collects the NetworkPolicy chains of one namespace, within its size limit.
struct ChainWriter<'a> {
    network: &'a NodeNetworkConfig,
    out: NftablesFragment,
    groups: BTreeSet<u64>,
    remaining_bytes: usize,
}

/// The pods of this node that the same policies isolate in one direction, by the indexes of these policies.
type IsolatedPods = BTreeMap<(NetworkPolicyDirection, Vec<usize>), Vec<IpAddr>>;

impl NetworkPolicyDirection {
    fn name(self) -> &'static str {
        if self == Self::Ingress { "ingress" } else { "egress" }
    }

    fn rules(self, policy: &pb::Policy) -> Option<&[pb::PolicyRule]> {
        let rules = if self == Self::Ingress { &policy.ingress } else { &policy.egress };
        rules.as_ref().map(|rules| rules.rules.as_slice())
    }
}

/// Formats inclusive number ranges as an nftables set literal, merging those that overlap. Returns `None` if there are
/// none.
fn range_set_literal(mut ranges: Vec<(u128, u128)>, word: impl Fn(u128) -> String) -> Option<String> {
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

/// Returns the address ranges of an `ipBlock` without its exceptions. IPv4 addresses are numbered as IPv4-mapped IPv6.
fn subtract_exceptions(network: &NodeNetworkConfig, block: &pb::Block) -> Vec<(u128, u128)> {
    let number = |address| match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    };
    let ends = |range: IpNet| {
        network.is_same_family(range.addr()).then(|| (number(range.network()), number(range.broadcast())))
    };
    let Some((mut first, last)) = block.range.parse().ok().and_then(ends) else { return Vec::new() };
    let mut left = Vec::new();
    for (from, to) in BTreeSet::from_iter(parse_valid(&block.except).filter_map(ends)) {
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
fn isolated_pods<'a>(
    network: &NodeNetworkConfig,
    inputs: &'a NftablesRuleInputs,
    namespace: &str,
) -> (Vec<(&'a str, &'a pb::Policy)>, IsolatedPods) {
    let pods = inputs.pods.values().filter(|pod| pod.namespace == namespace);
    let pods = Vec::from_iter(pods.filter_map(|pod| Some((pod, pod_address(pod, network.family())?))));
    let policies = Vec::from_iter(inputs.view.policies(&format!("{namespace}/")).take_while(|_| !pods.is_empty()));
    // A policy whose selector cannot be read isolates every pod.
    let selectors = policies.iter().map(|(_, policy)| LabelSelector::parse(&policy.selector).unwrap_or_default());
    let selectors = Vec::from_iter(selectors);
    let mut isolated = IsolatedPods::new();
    for (pod, address) in pods {
        let selecting = Vec::from_iter((0..policies.len()).filter(|index| selectors[*index].matches(&pod.labels)));
        for direction in [NetworkPolicyDirection::Ingress, NetworkPolicyDirection::Egress] {
            let indexes = selecting.iter().copied().filter(|index| direction.rules(policies[*index].1).is_some());
            let indexes = Vec::from_iter(indexes);
            if !indexes.is_empty() {
                isolated.entry((direction, indexes)).or_default().push(address);
            }
        }
    }
    (policies, isolated)
}

fn add_chain(out: &mut NftablesFragment, direction: NetworkPolicyDirection, pods: &[IpAddr], allowed: &str) {
    let chain = out.shared_chain("allowed", &format!("{allowed}drop"));
    for pod in pods {
        out.entry(&format!("{}-policies", direction.name()), pod, format!("jump {chain}"));
    }
}

/// Returns chains that isolate the same pods as [`fragment`] does, and allow nothing.
pub fn deny_all(network: &NodeNetworkConfig, inputs: &NftablesRuleInputs, namespace: &str) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    for ((direction, _), pods) in isolated_pods(network, inputs, namespace).1 {
        add_chain(&mut out, direction, &pods, "");
    }
    out
}

/// Returns the NetworkPolicy chains of one namespace's pods, and the peer groups that they refer to. Rules beyond a
/// size limit allow nothing, and `problems` gets the policy that reached the limit.
pub fn fragment(
    network: &NodeNetworkConfig,
    dataplane_ports: DataplanePorts,
    inputs: &NftablesRuleInputs,
    namespace: &str,
    problems: &mut RuleProblems,
) -> (NftablesFragment, BTreeSet<u64>) {
    let (policies, isolated) = isolated_pods(network, inputs, namespace);
    let builtin = builtin_peers::all(network, dataplane_ports, &inputs.view);
    let gateways = builtin_peers::listener(network, Protocol::Tcp, dataplane_ports.gateway);
    let out = NftablesFragment::default();
    let groups = BTreeSet::new();
    let mut compiled = BTreeMap::new();
    let mut writer = ChainWriter { network, out, groups, remaining_bytes: MAX_NAMESPACE_BYTES };
    for ((direction, indexes), pods) in isolated {
        let builtin = if direction == NetworkPolicyDirection::Egress { &builtin[..] } else { &[] };
        for index in &indexes {
            let rules = direction.rules(policies[*index].1).unwrap_or_default();
            compiled
                .entry((direction, *index))
                .or_insert_with(|| CompiledRules::new(network, builtin, rules, direction));
        }
        let all = Vec::from_iter(indexes.iter().map(|index| &compiled[&(direction, *index)]));

        let mut lines = String::new();
        for (index, peer) in builtin.iter().enumerate() {
            lines += &peer.rules(all.iter().any(|allowed| allowed.builtin.contains(&index)));
        }

        let mut gateway_lines = String::new();
        let mut count = 0;
        for (index, allowed) in indexes.iter().zip(all) {
            let written = writer.allow(allowed, &mut lines, &mut count);
            if let Err(limit) = written.and_then(|()| writer.allow_gateways(allowed, &mut gateway_lines)) {
                let message = format!("spec.{} allows only a part of its traffic, because {limit}", direction.name());
                problems.insert(format!("policy/{}", policies[*index].0), ("PolicyTooLarge", message));
                break;
            }
        }
        if direction == NetworkPolicyDirection::Egress {
            let chain = writer.out.shared_chain("to-gateways", &format!("{gateway_lines}drop"));
            lines.insert_str(0, &format!("{gateways} goto {chain}\n"));
        }
        add_chain(&mut writer.out, direction, &pods, &lines);
    }
    (writer.out, writer.groups)
}

impl CompiledRules {
    fn new(
        network: &NodeNetworkConfig,
        builtin: &[BuiltinPeer],
        rules: &[pb::PolicyRule],
        direction: NetworkPolicyDirection,
    ) -> Self {
        let is_allowed = |index: &usize| rules.iter().any(|rule| builtin[*index].is_allowed_by(rule));
        let matches = rules.iter().map(|rule| (port_matches(network, rule), peer_matches(network, rule, direction)));
        let egress = if direction == NetworkPolicyDirection::Egress { rules } else { &[] };
        let ranges = egress.iter().flat_map(|rule| builtin_peers::gateway_ports(network, rule));
        let ranges = ranges.map(|(first, last)| (first.into(), last.into())).collect();
        Self {
            gateway_ports: range_set_literal(ranges, |number| number.to_string()),
            builtin: (0..builtin.len()).filter(is_allowed).collect(),
            rules: matches
                .filter(|(ports, peers)| !ports.is_empty() && !peers.is_empty())
                .take(MAX_RULES_PER_POD + 1)
                .collect(),
        }
    }
}

impl From<String> for RuleMatch {
    fn from(text: String) -> Self {
        Self { text, group: None }
    }
}

fn peer_matches(
    network: &NodeNetworkConfig,
    rule: &pb::PolicyRule,
    direction: NetworkPolicyDirection,
) -> Vec<RuleMatch> {
    let side = if direction == NetworkPolicyDirection::Ingress { "original" } else { "reply" };
    let peer = format!("ct {side} {} saddr", network.family_keywords().0);
    let in_group = |id: u64| RuleMatch { text: format!("{peer} @{}", group_set(id)), group: Some(id) };
    let mut peers = Vec::from_iter(rule.groups.iter().copied().take(MAX_RULES_PER_POD + 1).map(in_group));
    peers.extend(rule.anyone.then(|| RuleMatch::from(String::new())));
    peers.extend(
        (rule.ingress && direction == NetworkPolicyDirection::Ingress)
            .then(|| RuleMatch::from(format!("{peer} @gateways"))),
    );
    let blocks = rule.blocks.iter().flat_map(|block| subtract_exceptions(network, block)).collect();
    let blocks = range_set_literal(blocks, |number| match network.family() {
        IpFamily::V4 => Ipv6Addr::from_bits(number).to_canonical().to_string(),
        IpFamily::V6 => Ipv6Addr::from_bits(number).to_string(),
    });
    peers.extend(blocks.map(|blocks| RuleMatch::from(format!("{peer} {blocks}"))));
    peers
}

fn port_matches(network: &NodeNetworkConfig, rule: &pb::PolicyRule) -> Vec<RuleMatch> {
    let mut ports = Vec::from_iter(rule.ports.is_empty().then(|| RuleMatch::from(String::new())));
    for protocol in [Protocol::Tcp, Protocol::Udp, Protocol::Sctp] {
        let ip = network.family_keywords().0;
        let word = protocol_name(protocol);
        let all = || rule.ports.iter().filter(move |port| port.protocol() == protocol);
        ports.extend(all().filter_map(|port| port.group).take(MAX_RULES_PER_POD + 1).map(|id| RuleMatch {
            text: format!("meta l4proto {word} ct reply {ip} saddr . ct reply proto-src @{}", group_set(id)),
            group: Some(id),
        }));
        let numbers = all().filter(|port| port.group.is_none()).map(|port| (port.first.into(), port.last.into()));
        let numbers = range_set_literal(numbers.collect(), |number| number.to_string());
        ports.extend(numbers.map(|all| RuleMatch::from(format!("meta l4proto {word} ct reply proto-src {all}"))));
    }
    ports
}

/// The limit at which the rules of a NetworkPolicy were cut off. The message completes a sentence in a Warning Event.
#[derive(Debug, thiserror::Error)]
enum TruncationReason {
    #[error("the policies of a pod make more than {MAX_RULES_PER_POD} rules")]
    RulesPerPod,
    #[error("the rules of its namespace exceed {MAX_NAMESPACE_BYTES} bytes on a node")]
    NamespaceBytes,
}

impl ChainWriter<'_> {
    /// Appends the rules of one policy to a chain that has `count` of them.
    ///
    /// # Errors
    /// Returns the limit that was reached.
    fn allow(
        &mut self,
        allowed: &CompiledRules,
        lines: &mut String,
        count: &mut usize,
    ) -> Result<(), TruncationReason> {
        for (ports, peers) in &allowed.rules {
            for (port, peer) in ports.iter().flat_map(|port| peers.iter().map(move |peer| (port, peer))) {
                if *count >= MAX_RULES_PER_POD {
                    return Err(TruncationReason::RulesPerPod);
                }
                self.charge(port.text.len() + peer.text.len())?;
                for (group, more) in [(port.group, " . inet_service"), (peer.group, "")] {
                    if let Some(id) = group.filter(|id| self.groups.insert(*id)) {
                        self.out.set(&group_set(id), &format!("type {}{more}", self.network.family_keywords().1));
                    }
                }
                *lines += &format!("{} {} return\n", port.text, peer.text);
                *count += 1;
            }
        }
        Ok(())
    }

    /// Appends the rule of one policy to the chain that only connections to Gateways visit.
    fn allow_gateways(&mut self, allowed: &CompiledRules, lines: &mut String) -> Result<(), TruncationReason> {
        if let Some(ports) = &allowed.gateway_ports {
            self.charge(ports.len())?;
            *lines += &format!("meta l4proto tcp ct original proto-dst {ports} return\n");
        }
        Ok(())
    }

    /// Takes one rule from the namespace's budget.
    fn charge(&mut self, text_bytes: usize) -> Result<(), TruncationReason> {
        let remaining = self.remaining_bytes.checked_sub(text_bytes + RULE_OVERHEAD_BYTES);
        self.remaining_bytes = remaining.ok_or(TruncationReason::NamespaceBytes)?;
        Ok(())
    }
}

/// Returns the set elements that put one pod of the cluster into its peer groups. Only the groups in `groups` are
/// included.
pub fn peer(network: &NodeNetworkConfig, peer: Option<&pb::PolicyPeer>, groups: &BTreeSet<u64>) -> NftablesFragment {
    let mut out = NftablesFragment::default();
    let Some(peer) = peer else { return out };
    for member in peer.groups.iter().filter(|member| groups.contains(&member.group)) {
        for address in parse_valid(&peer.addresses).filter(|address| network.is_same_family(*address)) {
            let port = if member.port == 0 { String::new() } else { format!(" . {}", member.port) };
            out.element(&group_set(member.group), format!("{address}{port}"));
        }
    }
    out
}
