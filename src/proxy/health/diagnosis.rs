//! Explains the lasting faults that the probe mesh (`crate::reachability`) has found. It sends no probe itself.
//!
//! Silence alone does not blame the network: the peer may be dead or restarting. This node therefore asks a master for
//! the peer's report, which only a node with a pod network has.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use ipnet::IpNet;
use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::node_problems::NodeCheck;
use rpc::pb;
use rpc::pb::path_fault::{Direction, Kind};

use super::local::allow_forwarding_advice;
use super::{FAILING_INTERVAL, NetworkHealthChecker, count_failure, masters};
use crate::feed::network_state::node_subnet;
use crate::firewall::{self, HostFirewall};
use crate::kernel::links::tunnel_name;
use crate::mesh::{VXLAN_PORT, WIREGUARD_PORT};
use crate::network::{NodeNetworkConfig, PodNetworkMode};

/// The maximum number of faults of each kind that are explained.
const MAX_FAULTS: usize = 3;
/// The peer's report is requested once a fault has lasted this many rounds.
const ROUNDS_BEFORE_REPORT: u32 = 4;
/// While the problem is raised, the report is requested again after this many rounds.
const ROUNDS_BETWEEN_REPORTS: u32 = 15;
/// A pod network that is younger may have missed the probes.
const MIN_ATTACHED_SECONDS: u64 = 10;

/// The way by which this machine sends packets to a peer's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RouteKind {
    Missing,
    /// The family is that of the outer packets. WireGuard, which has one interface for both, counts as IPv4.
    Tunnel(IpFamily),
    Direct,
}

/// A confirmed fault, with the route that explains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    kind: Kind,
    direction: Direction,
    route: RouteKind,
}

/// What is known about one current fault.
#[derive(Default)]
struct Inquiry {
    rounds_since_report: u32,
    /// Becomes the finding if the fault lasts another round. The peer may have been stalled until it reported.
    pending: Option<Finding>,
    finding: Option<Finding>,
}

impl Inquiry {
    /// Records that the fault has lasted another round, and returns whether the peer's report is due.
    fn advance(&mut self) -> bool {
        self.finding = self.pending.take().or(self.finding);
        self.rounds_since_report += 1;
        self.rounds_since_report >= if self.finding.is_some() { ROUNDS_BETWEEN_REPORTS } else { ROUNDS_BEFORE_REPORT }
    }

    /// Records what the report has shown. `None` means that the peer is not expected to respond.
    fn record(&mut self, finding: Option<Finding>) {
        self.rounds_since_report = 0;
        self.pending = finding;
        if finding.is_none() {
            self.finding = None;
        }
    }
}

/// Keeps the problems of the pod network current. Never returns.
pub async fn run(checker: &NetworkHealthChecker<'_>) {
    let mut inquiries = BTreeMap::<String, Inquiry>::new();
    let mut published = None;
    loop {
        let mut rounds = Vec::new();
        for (fault, subnet) in current_faults(checker) {
            let inquiry = inquiries.remove(&fault.node).unwrap_or_default();
            rounds.push(inquire(checker, fault, subnet, inquiry));
        }
        inquiries = BTreeMap::from_iter(join_all(rounds).await);

        let findings = Vec::from_iter(inquiries.iter().filter_map(|(name, one)| Some((one.finding?, name.clone()))));
        // The mesh's packets end at the nodes, so only the Service check passes the FORWARD chain.
        let has_peers = checker.channels.view.borrow().nodes("").nth(1).is_some();
        let forwarding_fails = has_peers && checker.forwarding_fails.load(Ordering::Relaxed);
        let current = Some((findings.clone(), forwarding_fails));
        if published != current {
            publish(checker, &findings, forwarding_fails).await;
            published = current;
        }
        tokio::time::sleep(FAILING_INTERVAL).await;
    }
}

/// Returns the faults to explain, each with the peer's pod CIDR. A black hole may be why a node is not Ready.
fn current_faults(checker: &NetworkHealthChecker<'_>) -> Vec<(pb::PathFault, IpNet)> {
    let family = checker.network.family();
    let observations = checker.channels.observations.borrow().clone();
    let faults = if family == IpFamily::V4 { observations.primary } else { observations.secondary };
    let view = checker.channels.view.borrow().clone();

    let mut selected = Vec::new();
    for kind in [Kind::Unreachable, Kind::LargePackets, Kind::Loss] {
        let relevant = faults.iter().filter(|fault| fault.kind() == kind).filter_map(|fault| {
            let node = view.node(&fault.node).filter(|node| node.ready || kind == Kind::LargePackets)?;
            Some((fault.clone(), node_subnet(node, family)?))
        });
        selected.extend(relevant.take(MAX_FAULTS));
    }
    selected
}

async fn inquire(
    checker: &NetworkHealthChecker<'_>,
    fault: pb::PathFault,
    subnet: IpNet,
    mut inquiry: Inquiry,
) -> (String, Inquiry) {
    let kind = fault.kind();
    count_failure(if kind == Kind::LargePackets { "mtu" } else { "pod-network" });
    if inquiry.advance() {
        let finding = Finding { kind, direction: fault.direction(), route: route_to(checker, subnet).await };
        let is_alive = if kind == Kind::Unreachable { is_attached(checker, &fault.node).await } else { Some(true) };
        inquiry.record(is_alive.map_or(inquiry.finding, |is_alive| is_alive.then_some(finding)));
    }
    (fault.node, inquiry)
}

/// Returns whether `peer` is alive and has a pod network, or `None` if no master responds.
async fn is_attached(checker: &NetworkHealthChecker<'_>, peer: &str) -> Option<bool> {
    let request = pb::CheckRequest { peer: peer.to_owned(), ..Default::default() };
    let response = masters::check(checker.channels, request).await;
    let response = response.inspect_err(|error| tracing::debug!(%error, peer, "failed to get a node's report")).ok()?;
    let report = match checker.network.family() {
        IpFamily::V4 => response.peer,
        IpFamily::V6 => response.peer.and_then(|report| report.secondary).map(|report| *report),
    };
    Some(report.is_some_and(|report| report.attached_seconds >= MIN_ATTACHED_SECONDS))
}

async fn route_to(checker: &NetworkHealthChecker<'_>, subnet: IpNet) -> RouteKind {
    if checker.network.mode == PodNetworkMode::None {
        return RouteKind::Direct;
    }
    match checker.netlink.route_interface(subnet).await {
        Ok(interface) => route_kind(interface.as_deref(), &checker.network.prefix),
        Err(error) => {
            tracing::warn!(%error, "failed to read the routing table");
            RouteKind::Direct
        }
    }
}

/// Classifies a route by the name of its interface.
fn route_kind(interface: Option<&str>, prefix: &str) -> RouteKind {
    let Some(interface) = interface else { return RouteKind::Missing };
    let underlay = IpFamily::ALL.into_iter().find(|underlay| tunnel_name(prefix, *underlay) == interface);
    underlay.map_or(RouteKind::Direct, RouteKind::Tunnel)
}

/// Raises or clears both problems. Each describes its first finding, and names all peers that share it.
async fn publish(checker: &NetworkHealthChecker<'_>, findings: &[(Finding, String)], forwarding_fails: bool) {
    let mtu = checker.channels.link.pod_mtu().unwrap_or(crate::reachability::MIN_MTU);
    for kind in [NodeCheck::PodNetwork, NodeCheck::Mtu] {
        if kind == NodeCheck::PodNetwork && forwarding_fails {
            let firewall = firewall::detect(checker.network.family()).await;
            checker.raise(kind, describe_forwarding(checker.network, firewall.as_ref()));
            continue;
        }

        let is_of_kind = |finding: &Finding| (finding.kind == Kind::LargePackets) == (kind == NodeCheck::Mtu);
        let Some(first) = findings.iter().map(|(finding, _)| *finding).filter(is_of_kind).min() else {
            checker.clear(kind);
            continue;
        };
        let names =
            Vec::from_iter(findings.iter().filter(|(finding, _)| *finding == first).map(|(_, name)| name.as_str()));
        let filtered = match first.route {
            RouteKind::Tunnel(underlay) => underlay,
            _ => checker.network.family(),
        };
        let firewall = firewall::detect(filtered).await;
        checker.raise(kind, describe(first, &names, checker.network, mtu, firewall.as_ref()));
    }
}

/// Returns the problem for a finding about these peers.
fn describe(
    Finding { kind, direction, route }: Finding,
    names: &[&str],
    config: &NodeNetworkConfig,
    mtu: u32,
    firewall: Option<&HostFirewall>,
) -> Problem {
    let peers = format!("{} {}", if names.len() == 1 { "node" } else { "nodes" }, names.join(", "));
    let pods = config.pods;
    let lost = match direction {
        Direction::Outbound => format!("its packets do not arrive at {peers}"),
        _ => format!("the packets of {peers} do not arrive at the reporting node"),
    };
    let blocked = |code: Code, cause: &str, remedy: &str| {
        Problem::new(code, format!("its pods cannot reach the pods of {peers}: {cause}"), remedy)
    };

    match (kind, route) {
        (Kind::LargePackets, _) => {
            let link_mtu = match route {
                RouteKind::Tunnel(underlay) => mtu + config.mode.overhead(underlay),
                _ => mtu,
            };
            let message = format!(
                "packets of the pods' MTU ({mtu} bytes) are lost between its pods and those of {peers} while small \
                 ones pass, so large transfers hang"
            );
            let remedy = format!(
                "Give every interface and switch between the machines an MTU of at least {link_mtu}, or lower the MTU \
                 of all nodes' interfaces to that of the path (see docs/reference/networking.md)"
            );
            Problem::new(Code::MTUBlackHole, message, remedy)
        }
        (Kind::Loss, _) => {
            let way = match direction {
                Direction::Outbound => "to",
                Direction::Inbound => "from",
                Direction::Both => "to and from",
            };
            let remedy = "Check the cables, the switches and the load of the links between these machines";
            Problem::new(Code::PacketLoss, format!("many packets are lost on the way {way} {peers}"), remedy)
        }
        (_, RouteKind::Missing) => {
            let remedy = "Find the cause with `kubectl get events -A --field-selector reason=PodNetworkIncomplete`";
            blocked(Code::RouteMissing, "it has no route to them", remedy)
        }
        (_, RouteKind::Tunnel(_)) => {
            let (tunnel, port) = if config.mode == PodNetworkMode::WireGuard {
                ("WireGuard", WIREGUARD_PORT)
            } else {
                ("VXLAN", VXLAN_PORT)
            };
            // Only the local firewall is known, so a command is given only if this node is the receiver.
            let receiver = match (direction != Direction::Outbound, firewall) {
                (true, Some(firewall)) => format!("the reporting node (`{}`)", firewall.open_port_command(port, "udp")),
                (true, None) => "the reporting node".to_owned(),
                (false, _) => peers.clone(),
            };
            let remedy = format!(
                "Open UDP port {port} for incoming packets on {receiver}. If it is open, check the sender's outgoing \
                 rules, the network's firewall, and that both nodes forward the pod range {pods}"
            );
            blocked(Code::TunnelBlocked, &format!("{lost} through the {tunnel} tunnel"), &remedy)
        }
        (_, RouteKind::Direct) => {
            let remedy = format!(
                "Let the firewalls of both nodes pass the pod range {pods}. If the network between them drops or does \
                 not route these addresses, as clouds do, open UDP port {VXLAN_PORT} between the nodes, so that \
                 pod-network auto can use its tunnel"
            );
            blocked(Code::RouteBlocked, &lost, &remedy)
        }
    }
}

fn describe_forwarding(config: &NodeNetworkConfig, firewall: Option<&HostFirewall>) -> Problem {
    let pods = config.pods;
    let message = format!("its pods cannot reach other nodes: its own firewall does not forward the pod range {pods}");
    let remedy = format!("On the reporting node, {}", allow_forwarding_advice(config, firewall));
    Problem::new(Code::ForwardingBlocked, message, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TUNNEL: Finding =
        Finding { kind: Kind::Unreachable, direction: Direction::Outbound, route: RouteKind::Tunnel(IpFamily::V4) };

    #[test]
    fn only_a_lasting_fault_of_a_living_peer_is_a_finding() {
        for (alive_rounds, expected) in [(20, "....!!!!!!!!!!!!!!!!"), (5, "....!!!!!!!!!!!!!!.."), (0, "..........")] {
            let mut inquiry = Inquiry::default();
            let rounds = (0..expected.len()).map(|round| {
                if inquiry.advance() {
                    inquiry.record((round < alive_rounds).then_some(TUNNEL));
                }
                if inquiry.finding.is_some() { '!' } else { '.' }
            });
            assert_eq!(String::from_iter(rounds), expected);
        }
    }

    #[test]
    fn the_message_names_the_cause() {
        let config = crate::bench::test_network_config();
        for (finding, code, text) in [
            (TUNNEL, Code::TunnelBlocked, "8472 for incoming packets on nodes a, b."),
            (Finding { direction: Direction::Both, ..TUNNEL }, Code::TunnelBlocked, "ufw allow 8472/udp"),
            (Finding { route: RouteKind::Direct, ..TUNNEL }, Code::RouteBlocked, "open UDP port 8472"),
            (Finding { route: RouteKind::Missing, ..TUNNEL }, Code::RouteMissing, "reason=PodNetworkIncomplete"),
            (Finding { kind: Kind::LargePackets, ..TUNNEL }, Code::MTUBlackHole, "an MTU of at least 1500"),
            (Finding { kind: Kind::Loss, ..TUNNEL }, Code::PacketLoss, "on the way to nodes a, b"),
        ] {
            let found = describe(finding, &["a", "b"], &config, 1450, Some(&HostFirewall::Ufw));
            assert_eq!(found.code, code);
            assert!(found.to_string().contains(text) && found.message.contains("nodes a, b"), "{found:?}");
            assert_eq!(found.remedy.contains("ufw allow 8472/udp"), finding.direction == Direction::Both, "{found:?}");
        }

        let forwarding = describe_forwarding(&config, Some(&HostFirewall::Ufw));
        assert_eq!(forwarding.code, Code::ForwardingBlocked);
        assert!(forwarding.remedy.contains("ufw route"), "{forwarding:?}");
    }

    #[test]
    fn routes_are_classified_by_their_interface() {
        let found = [Some("h123456t"), Some("h123456t6"), Some("eth0"), None].map(|name| route_kind(name, "h123456"));
        assert_eq!(found[..2], IpFamily::ALL.map(RouteKind::Tunnel));
        assert_eq!(found[2..], [RouteKind::Direct, RouteKind::Missing]);
    }
}
