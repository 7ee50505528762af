//! Decides where a foreign table needs an exception. Pure.
//!
//! The exception overrides a firewall's *default*: its drop policy, and every drop that names no address or port, such
//! as "all ICMP" or "everything else from eth0". It is placed directly before the first such rule, so a block list
//! further up still applies. A chain that only drops certain addresses or ports is left alone.

use std::collections::BTreeSet;

use ipnet::IpNet;

use super::PortAndProtocol;
use super::ruleset::{Backend, FirewallChain, FirewallRule, FirewallTable, NetfilterHook};
use crate::tables::ADMITTED;

/// Docker evaluates this chain before its own rules and never flushes it, so an exception here survives a restart of
/// Docker.
const DOCKER_USER: &str = "DOCKER-USER";
/// The words with which nft and iptables match an address, a port, or the IPv6 routing header that ufw drops first.
const SELECTORS: [&str; 15] = [
    "saddr",
    "daddr",
    "sport",
    "dport",
    "-s",
    "-d",
    "--sport",
    "--dport",
    "--sports",
    "--dports",
    "--ports",
    "--match-set",
    "--src-range",
    "--dst-range",
    "--rt-type",
];

/// The packets that hactl's exception in the host firewall accepts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowRule {
    /// Connections that hactl's table has marked.
    Admitted,
    /// Packets for this node's pods. Docker's raw rules run before connection tracking, where there is no mark.
    Destination(IpNet),
    /// Neighbour discovery from the pod bridge or, if `is_output`, to it. It is not tracked, and so has no mark.
    NeighbourDiscovery { bridge: String, is_output: bool },
}

/// One change to a table of the host firewall.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FirewallEdit {
    /// Adds an exception before the rule with this [`FirewallRule::id`], or at the end of the chain.
    Insert { chain: String, before: Option<u64>, exception: AllowRule, comment: String },
    /// Deletes an exception.
    Delete { chain: String, id: u64, text: String },
}

impl FirewallEdit {
    /// Returns the arguments for the table's tool.
    pub fn arguments(&self, table: &FirewallTable) -> Vec<String> {
        let name = &table.name;
        let line = match (&table.backend, self) {
            (Backend::Iptables { .. }, Self::Insert { chain, before, exception, comment }) => {
                let location =
                    before.map_or_else(|| format!("-A {chain}"), |position| format!("-I {chain} {position}"));
                let matches = match exception {
                    AllowRule::Admitted => format!("-m connmark --mark {ADMITTED}/{ADMITTED}"),
                    AllowRule::Destination(subnet) => format!("-d {subnet}"),
                    AllowRule::NeighbourDiscovery { bridge, is_output } => {
                        let interface = if *is_output { "-o" } else { "-i" };
                        format!("{interface} {bridge} -p ipv6-icmp -m conntrack --ctstate UNTRACKED")
                    }
                };
                format!("-w 10 -t {name} {location} {matches} -m comment --comment {comment} -j ACCEPT")
            }
            // Delete by text, because the position may refer to another program's rule by now.
            (Backend::Iptables { .. }, Self::Delete { chain, text, .. }) => {
                format!("-w 10 -t {name} -D {chain} {}", text.replace('"', ""))
            }
            (Backend::Nftables { family }, Self::Insert { chain, before, exception, comment }) => {
                let location = match before {
                    Some(handle) => format!("insert rule {family} {name} {chain} position {handle}"),
                    None => format!("add rule {family} {name} {chain}"),
                };
                let matches = match exception {
                    AllowRule::Admitted => format!("ct mark & {ADMITTED} == {ADMITTED}"),
                    AllowRule::Destination(subnet) => format!("ip daddr {subnet}"),
                    AllowRule::NeighbourDiscovery { bridge, is_output } => {
                        let interface = if *is_output { "oifname" } else { "iifname" };
                        format!("{interface} \"{bridge}\" meta l4proto 58 ct state untracked")
                    }
                };
                format!("{location} {matches} accept comment \"{comment}\"")
            }
            (Backend::Nftables { family }, Self::Delete { chain, id, .. }) => {
                format!("delete rule {family} {name} {chain} handle {id}")
            }
        };
        line.split(' ').map(Into::into).collect()
    }
}

/// Splits a rule into words, without comments, log prefixes and other quoted text.
fn words(rule: &FirewallRule) -> Vec<&str> {
    let unquoted = rule.text.split('"').step_by(2);
    unquoted.flat_map(|part| part.split([' ', ','])).filter(|word| !word.is_empty()).collect()
}

fn is_drop(words: &[&str]) -> bool {
    words.iter().any(|word| matches!(*word, "drop" | "reject" | "DROP" | "REJECT"))
}

/// Whether a rule applies only to certain addresses or ports. A negated match applies to nearly all of them.
fn is_selective(words: &[&str]) -> bool {
    words.iter().enumerate().any(|(index, word)| {
        let is_negated = words.get(index + 1) == Some(&"!=") || words[..index].last() == Some(&"!");
        SELECTORS.contains(word) && !is_negated
    })
}

/// Whether a rule drops packets whatever their addresses and ports, itself or in a chain that it jumps to.
///
/// `visited` holds the chains that were searched already, so that each is searched once.
fn denies_by_default<'a>(table: &'a FirewallTable, rule: &FirewallRule, visited: &mut BTreeSet<&'a str>) -> bool {
    let words = words(rule);
    // hactl drops invalid packets too.
    let is_for_invalid = words.iter().any(|word| word.eq_ignore_ascii_case("invalid"));
    if is_selective(&words) || (is_for_invalid && !words.iter().any(|word| word.eq_ignore_ascii_case("new"))) {
        return false;
    }
    if is_drop(&words) {
        return true;
    }
    // The listing omits the elements of named maps, so such a map may lead to any regular chain.
    let uses_named_map = words.windows(2).any(|pair| pair[0] == "vmap" && pair[1].starts_with('@'));
    let jumps_to = |chain: &FirewallChain| {
        words.windows(2).any(|pair| matches!(pair[0], "jump" | "goto" | "-j" | "-g") && pair[1] == chain.name)
    };
    let mut targets = table.chains.iter().filter(|chain| chain.hook.is_none() && (uses_named_map || jumps_to(chain)));
    targets.any(|chain| {
        visited.insert(chain.name.as_str()) && chain.rules.iter().any(|rule| denies_by_default(table, rule, visited))
    })
}

/// Returns the index of the rule before which the chain needs its exception, or the number of rules for its end.
fn first_default_deny(table: &FirewallTable, chain: &FirewallChain) -> Option<usize> {
    let mut visited = BTreeSet::new();
    let denying = chain.rules.iter().position(|rule| denies_by_default(table, rule, &mut visited));
    // A chain with a drop policy often logs last what it is about to drop.
    let logging = chain.rules.iter().position(|rule| {
        let words = words(rule);
        !is_selective(&words) && words.iter().any(|word| matches!(*word, "log" | "LOG" | "NFLOG"))
    });
    let end = chain.has_drop_policy.then(|| logging.unwrap_or(chain.rules.len()));
    denying.into_iter().chain(end).min()
}

/// Whether a base chain drops anything that is valid, even if only for one port.
pub fn may_drop(table: &FirewallTable, chain: &FirewallChain) -> bool {
    first_default_deny(table, chain).is_some() || chain.rules.iter().any(|rule| is_drop(&words(rule)))
}

/// Whether an input chain of the table appears to drop new connections to a port. The first rule that names the port
/// decides, and otherwise the chain's default. Rules that accept a whole network or a named set are not understood.
pub fn blocks_port(table: &FirewallTable, port: PortAndProtocol) -> bool {
    table.chains.iter().filter(|chain| chain.hook == Some(NetfilterHook::Input)).any(|chain| {
        drops_port(table, chain, port, &mut BTreeSet::new())
            .unwrap_or_else(|| first_default_deny(table, chain).is_some())
    })
}

/// Returns whether the first rule that decides about the port drops it, in this chain and those that it jumps to.
fn drops_port<'a>(
    table: &'a FirewallTable,
    chain: &'a FirewallChain,
    port: PortAndProtocol,
    visited: &mut BTreeSet<&'a str>,
) -> Option<bool> {
    if !visited.insert(chain.name.as_str()) {
        return None;
    }
    chain.rules.iter().find_map(|rule| {
        let words = words(rule);
        if names_port(&words, port) {
            // A drop for certain clients leaves the port open for the others.
            let is_for_all = !words.iter().any(|word| matches!(*word, "saddr" | "-s" | "--match-set"));
            let accepts = words.iter().any(|word| word.to_ascii_lowercase().ends_with("accept"));
            return if is_drop(&words) { is_for_all.then_some(true) } else { accepts.then_some(false) };
        }
        let jumps = words.windows(2).filter(|pair| matches!(pair[0], "jump" | "goto" | "-j" | "-g"));
        jumps.filter_map(|pair| table.chain(pair[1])).find_map(|target| drops_port(table, target, port, visited))
    })
}

/// Whether a rule matches this destination port by its number, in a list or in a range.
fn names_port(words: &[&str], (port, protocol): PortAndProtocol) -> bool {
    let range = |word: &&str| {
        let (first, last) = word.split_once(['-', ':']).unwrap_or((word, word));
        Some(first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?)
    };
    let listed = words.iter().skip_while(|word| !matches!(**word, "dport" | "--dport" | "--dports")).skip(1);
    words.contains(&protocol) && listed.filter(|word| **word != "{").map_while(range).any(|range| range.contains(&port))
}

/// Whether this is the rule with which Docker 28 and later drop packets that are routed to a container. Docker adds it
/// for networks without the gateway mode `nat-unprotected`, which older versions do not have and which cannot be set
/// afterwards.
fn drops_direct_access(rule: &FirewallRule, bridge: &str) -> bool {
    let words = words(rule);
    is_drop(&words) && rule.text.contains(bridge) && words.iter().any(|word| matches!(*word, "-d" | "daddr"))
}

fn is_own(rule: &FirewallRule, comment: &str) -> bool {
    rule.text.split([' ', '"']).any(|word| word == comment)
}

fn delete(chain: &FirewallChain, rule: &FirewallRule) -> FirewallEdit {
    FirewallEdit::Delete { chain: chain.name.clone(), id: rule.id, text: rule.text.clone() }
}

/// Returns the edits after which the table lets the cluster's traffic pass. `comment` identifies this node's
/// exceptions, and `subnet` is its pod CIDR in the family for which the table was read.
///
/// An exception that is no longer needed stays, so that it is in place if the firewall returns while hactl is not
/// running.
pub fn add_exceptions(table: &FirewallTable, comment: &str, bridge: &str, subnet: IpNet) -> Vec<FirewallEdit> {
    let is_ipv4 = subnet.addr().is_ipv4();
    // In a table for both families, the exception for IPv4 also accepts the marked connections of IPv6.
    let is_shared = matches!(&table.backend, Backend::Nftables { family } if family == "inet");

    let mut edits = Vec::new();
    for chain in &table.chains {
        let limit = match chain.hook {
            // Docker does not know the pods' IPv6 addresses.
            Some(NetfilterHook::Prerouting) if !is_ipv4 => None,
            Some(NetfilterHook::Prerouting) => chain.rules.iter().position(|rule| drops_direct_access(rule, bridge)),
            Some(_) => first_default_deny(table, chain),
            None if chain.name == DOCKER_USER => Some(first_default_deny(table, chain).unwrap_or(chain.rules.len())),
            None => None,
        };
        let Some(limit) = limit else { continue };

        if chain.hook == Some(NetfilterHook::Prerouting) {
            edits.extend(place(table, chain, limit, AllowRule::Destination(subnet), comment));
        } else if is_ipv4 || !is_shared {
            edits.extend(place(table, chain, limit, AllowRule::Admitted, comment));
        }
        if !is_ipv4 {
            let is_output = chain.hook == Some(NetfilterHook::Output);
            let exception = AllowRule::NeighbourDiscovery { bridge: bridge.to_owned(), is_output };
            edits.extend(place(table, chain, limit, exception, &discovery_comment(comment)));
        }
    }
    edits
}

/// Returns the comment of the exception for neighbour discovery.
fn discovery_comment(comment: &str) -> String {
    format!("{comment}-nd")
}

/// Returns the edits after which the chain has the exception before the rule at the index `limit`.
fn place(
    table: &FirewallTable,
    chain: &FirewallChain,
    limit: usize,
    exception: AllowRule,
    comment: &str,
) -> Vec<FirewallEdit> {
    let is_current = |rule: &FirewallRule| match &exception {
        AllowRule::Destination(subnet) => rule.text.contains(&subnet.to_string()),
        _ => true,
    };
    // Only the owner of a locked table can add the exception, and it has no reason to use the comment.
    let is_by_owner = |rule: &FirewallRule| table.is_locked && rule.text.starts_with("ct mark & 0x00001000 ");
    if chain.rules.iter().take(limit).any(|rule| (is_own(rule, comment) && is_current(rule)) || is_by_owner(rule)) {
        return Vec::new();
    }

    // Docker ends its user chain with a RETURN, and appends to its raw chain.
    let index = if matches!(chain.hook, None | Some(NetfilterHook::Prerouting)) { 0 } else { limit };
    let mut edits =
        Vec::from_iter(chain.rules.iter().filter(|rule| is_own(rule, comment)).map(|rule| delete(chain, rule)));
    let before = match table.backend {
        // All deleted rules come after `index`, so the position stays valid.
        Backend::Iptables { .. } => chain.rules.get(index).map(|rule| rule.id),
        Backend::Nftables { .. } => {
            chain.rules.iter().skip(index).find(|rule| !is_own(rule, comment)).map(|rule| rule.id)
        }
    };
    edits.push(FirewallEdit::Insert { chain: chain.name.clone(), before, exception, comment: comment.to_owned() });
    edits
}

/// Returns the edits that remove this node's exceptions from the table.
pub fn remove_exceptions(table: &FirewallTable, comment: &str) -> Vec<FirewallEdit> {
    let mut edits = Vec::new();
    let discovery = discovery_comment(comment);
    for chain in &table.chains {
        let own = chain.rules.iter().filter(|rule| is_own(rule, comment) || is_own(rule, &discovery));
        edits.extend(own.map(|rule| delete(chain, rule)));
    }
    edits
}
