//! Checks the pod network to the probes of a few other nodes.
//!
//! Each node checks the next two Ready nodes by name, so that every node is checked all the time, and one more that
//! changes with every round, so that every pair is checked eventually. A node that traffic is routed around
//! does not wait for its turn.
//!
//! Silence alone proves nothing: the peer may be dead, restarting, hollow or of a build without a probe. After several
//! failures this node therefore asks a master for the peer's report, which only a running probe has. The report also
//! shows in which direction the packets are lost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use ipnet::IpNet;
use objects::ip::IpFamily;
use problem::{Code, Problem};
use rpc::node_problems::NodeCheck;
use rpc::pb;
use tokio::time::Instant;

use super::local::allow_forwarding_advice;
use super::{
    HEALTHY_INTERVAL, HealthCheckTransition, NetworkHealthChecker, ResultStreak, count_failure, masters, probes,
};
use crate::feed::network_state::{NetworkState, node_subnet};
use crate::firewall::{self, HostFirewall};
use crate::kernel::links::tunnel_name;
use crate::mesh::{PodNetworkMode, VXLAN_PORT, WIREGUARD_PORT};
use crate::reachability::Suspects;
use crate::tables::{NodeNetworkConfig, PROBE_PORT, gateway, probe_address};

const FIXED_PEERS: usize = 2;
/// The peer's report is requested after this many failures. The next failure raises the problem.
const FAILURES_BEFORE_REPORT: u32 = 4;
/// While the same problem is raised, the report is requested again after this many failures.
const FAILURES_BETWEEN_REPORTS: u32 = 15;
/// A probe that has run for a shorter time may have missed the failed attempts.
const MIN_UPTIME_SECONDS: u64 = 10;

/// The way in which one probe of another node failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeFailure {
    NoResponse,
    TcpLost,
    UdpLost,
    LargePacketsLost,
}

impl ProbeFailure {
    fn from_results(udp: bool, tcp: bool, large: bool) -> Option<Self> {
        match (udp, tcp, large) {
            (false, false, _) => Some(Self::NoResponse),
            (true, false, _) => Some(Self::TcpLost),
            (false, true, _) => Some(Self::UdpLost),
            (true, true, false) => Some(Self::LargePacketsLost),
            (true, true, true) => None,
        }
    }
}

/// The way by which this machine sends packets to a peer's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RouteKind {
    Missing,
    /// The family is that of the outer packets. WireGuard, which has one interface for both, counts as IPv4.
    Tunnel(IpFamily),
    Direct,
    SameMachine,
}

/// The facts that explain the failures to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PeerUnreachableDiagnostics {
    route: RouteKind,
    /// The peer receives this node's requests, so the responses are lost.
    requests_arrive: bool,
    own_forwarding_fails: bool,
    peer_forwarding_fails: bool,
}

/// A confirmed failure to reach another node's pods, with the evidence that explains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ConfirmedFailure {
    symptom: ProbeFailure,
    evidence: PeerUnreachableDiagnostics,
}

/// The state of the check of one peer.
#[derive(Debug, Default)]
struct PeerCheck {
    streak: ResultStreak,
    symptom: Option<ProbeFailure>,
    failures_since_report: u32,
    /// The last report, until the next attempt shows whether the failure lasts.
    evidence: Option<PeerUnreachableDiagnostics>,
    /// The peer had no report, so it is not expected to respond.
    has_no_probe: bool,
    finding: Option<ConfirmedFailure>,
}

impl PeerCheck {
    fn record(&mut self, symptom: Option<ProbeFailure>) {
        self.symptom = symptom;
        if self.streak.record(symptom.is_none()) == Some(HealthCheckTransition::Recovered) {
            self.finding = None;
        }
        let evidence = self.evidence.take();
        let Some(symptom) = symptom else {
            (self.failures_since_report, self.has_no_probe) = (0, false);
            return;
        };
        self.failures_since_report = self.failures_since_report.saturating_add(1);
        if let Some(evidence) = evidence {
            self.finding = Some(ConfirmedFailure { symptom, evidence });
        }
    }

    fn needs_report(&self) -> bool {
        let is_known = self.finding.is_some_and(|finding| Some(finding.symptom) == self.symptom);
        self.failures_since_report >= if is_known { FAILURES_BETWEEN_REPORTS } else { FAILURES_BEFORE_REPORT }
    }

    /// Records a master's response. `None` means that the peer runs no probe, or not for long enough.
    fn record_report(&mut self, evidence: Option<PeerUnreachableDiagnostics>) {
        (self.failures_since_report, self.evidence, self.has_no_probe) = (0, evidence, evidence.is_none());
        if self.has_no_probe {
            self.finding = None;
        }
    }

    /// Whether the peer must be checked further, even if it is no longer its turn.
    fn is_open(&self) -> bool {
        self.finding.is_some() || (self.symptom.is_some() && !self.has_no_probe)
    }
}

#[derive(Debug)]
struct ProbedNode {
    name: String,
    subnet: IpNet,
    shares_machine: bool,
}

/// Returns the other Ready nodes in the order of their names, beginning after `start` and wrapping around.
fn ring<'a>(
    view: &'a NetworkState,
    family: IpFamily,
    own: &'a str,
    start: &'a str,
) -> impl Iterator<Item = ProbedNode> + 'a {
    let nodes = view.nodes_after(start).chain(view.nodes("").take_while(move |(name, _)| *name <= start));
    nodes.filter_map(move |(name, _)| peer(view, family, own, name))
}

fn peer(view: &NetworkState, family: IpFamily, own: &str, name: &str) -> Option<ProbedNode> {
    let node = view.node(name).filter(|node| node.ready && name != own)?;
    let subnet = node_subnet(node, family)?;
    Some(ProbedNode { name: name.to_owned(), subnet, shares_machine: view.share_machine(name, own) })
}

/// Returns the peers of the next round. `cursor` names the changing peer, which stays the same if `keep` is set.
fn select_peers(view: &NetworkState, family: IpFamily, own: &str, cursor: &mut String, keep: bool) -> Vec<ProbedNode> {
    let mut peers = Vec::from_iter(ring(view, family, own, own).take(FIXED_PEERS));
    let is_new = |candidate: &ProbedNode| peers.iter().all(|fixed| fixed.name != candidate.name);
    let kept = peer(view, family, own, cursor.as_str()).filter(|candidate| keep && is_new(candidate));
    if let Some(changing) = kept.or_else(|| ring(view, family, own, cursor.as_str()).find(is_new)) {
        cursor.clone_from(&changing.name);
        peers.push(changing);
    }
    peers
}

/// Returns a suspect that the masters consider Ready, and that the last round did not check.
fn unchecked_suspect(view: &NetworkState, suspects: &Suspects, checks: &BTreeMap<String, PeerCheck>) -> Option<String> {
    let is_ready = |name: &str| view.node(name).is_some_and(|node| node.ready);
    suspects.iter().find(|name| is_ready(name) && !checks.contains_key(*name)).map(str::to_owned)
}

/// Checks the peers. Never returns.
pub async fn run(checker: &NetworkHealthChecker<'_>) {
    let NetworkHealthChecker { channels, network: config, .. } = checker;
    let mut checks = BTreeMap::<String, PeerCheck>::new();
    let mut cursor = config.node.clone();
    let mut published = None;
    loop {
        let started = Instant::now();
        let mut keep = checks.get(&cursor).is_some_and(PeerCheck::is_open);
        let suspects = channels.suspects.borrow().clone();
        if !keep && let Some(suspect) = unchecked_suspect(&channels.view.borrow(), &suspects, &checks) {
            cursor = suspect;
            keep = true;
        }
        let mut peers = select_peers(&channels.view.borrow(), config.family(), &config.node, &mut cursor, keep);
        // Packets for a node of this machine that has no bridge would leave by the default route.
        peers.retain(|peer| !peer.shares_machine || std::net::UdpSocket::bind((gateway(peer.subnet), 0)).is_ok());
        let mut previous = std::mem::take(&mut checks);
        let mut rounds = Vec::new();
        let mtu = checker.pod_mtu().await;
        for peer in peers {
            let check = previous.remove(&peer.name).unwrap_or_default();
            rounds.push(check_peer(checker, peer, check, mtu));
        }
        checks = BTreeMap::from_iter(join_all(rounds).await);

        let findings = Vec::from_iter(checks.iter().filter_map(|(name, check)| Some((check.finding?, name.clone()))));
        if published.as_ref() != Some(&findings) {
            publish(checker, &findings, mtu).await;
            published = Some(findings);
        }
        let failing = checks.values().find(|check| check.symptom.is_some() || check.finding.is_some());
        let interval = failing.map_or(HEALTHY_INTERVAL, |check| check.streak.interval());
        tokio::time::sleep_until(started + interval).await;
    }
}

/// Makes one attempt, and requests the peer's report if that is due.
async fn check_peer(
    checker: &NetworkHealthChecker<'_>,
    peer: ProbedNode,
    mut check: PeerCheck,
    mtu: u32,
) -> (String, PeerCheck) {
    let target = SocketAddr::new(probe_address(peer.subnet), PROBE_PORT);
    let attempt = async move {
        let small = probes::echo(target, probes::SMALL_PACKET_BYTES);
        tokio::join!(small, probes::connect(target), probes::echo(target, mtu as usize))
    };
    let symptom =
        checker.probe.run(attempt).await.and_then(|(udp, tcp, large)| ProbeFailure::from_results(udp, tcp, large));
    match symptom {
        Some(ProbeFailure::LargePacketsLost) => count_failure("mtu"),
        Some(_) => count_failure("pod-network"),
        None => {}
    }
    check.record(symptom);
    if check.needs_report() {
        let request = pb::CheckRequest { peer: peer.name.clone(), ..Default::default() };
        let report = masters::check(checker.channels, request).await.map(|response| match checker.network.family() {
            IpFamily::V4 => response.peer,
            IpFamily::V6 => response.peer?.secondary.map(|report| *report),
        });
        match report {
            Ok(Some(report)) if report.uptime_seconds >= MIN_UPTIME_SECONDS => {
                check.record_report(Some(gather_evidence(checker, &peer, &report).await));
            }
            Ok(_) => check.record_report(None),
            // Without a master nothing is learned, and nothing could be reported.
            Err(_) => check.failures_since_report = 0,
        }
    }
    (peer.name, check)
}

async fn gather_evidence(
    checker: &NetworkHealthChecker<'_>,
    peer: &ProbedNode,
    report: &pb::ProbeReport,
) -> PeerUnreachableDiagnostics {
    let config = checker.network;
    let route = if peer.shares_machine {
        RouteKind::SameMachine
    } else if config.mode == PodNetworkMode::None {
        RouteKind::Direct
    } else {
        match checker.netlink.route_interface(peer.subnet).await {
            Ok(interface) => route_kind(interface.as_deref(), &config.prefix),
            Err(error) => {
                tracing::warn!(%error, "failed to read the routing table");
                RouteKind::Direct
            }
        }
    };
    PeerUnreachableDiagnostics {
        route,
        requests_arrive: report.recent_senders.contains(&probe_address(config.subnet).to_string()),
        own_forwarding_fails: checker.forwarding_fails.load(Ordering::Relaxed),
        peer_forwarding_fails: report.forwarding_fails,
    }
}

/// Classifies a route by the name of its interface.
fn route_kind(interface: Option<&str>, prefix: &str) -> RouteKind {
    let Some(interface) = interface else { return RouteKind::Missing };
    let underlay = IpFamily::ALL.into_iter().find(|underlay| tunnel_name(prefix, *underlay) == interface);
    underlay.map_or(RouteKind::Direct, RouteKind::Tunnel)
}

/// Raises or clears both problems. Each describes its first finding, and names all peers that share it.
async fn publish(checker: &NetworkHealthChecker<'_>, findings: &[(ConfirmedFailure, String)], mtu: u32) {
    for kind in [NodeCheck::PodNetwork, NodeCheck::Mtu] {
        let is_of_kind = |finding: &ConfirmedFailure| {
            (finding.symptom == ProbeFailure::LargePacketsLost) == (kind == NodeCheck::Mtu)
        };
        let Some(first) = findings.iter().map(|(finding, _)| *finding).filter(is_of_kind).min() else {
            checker.clear(kind);
            continue;
        };
        let names =
            Vec::from_iter(findings.iter().filter(|(finding, _)| *finding == first).map(|(_, name)| name.as_str()));
        let filtered = match first.evidence.route {
            RouteKind::Tunnel(underlay) => underlay,
            _ => checker.network.family(),
        };
        let firewall = firewall::detect(filtered).await;
        checker.raise(kind, describe(first, &names, checker.network, mtu, firewall.as_ref()));
    }
}

/// Returns the problem for a finding about these peers.
fn describe(
    ConfirmedFailure { symptom, evidence }: ConfirmedFailure,
    names: &[&str],
    config: &NodeNetworkConfig,
    mtu: u32,
    firewall: Option<&HostFirewall>,
) -> Problem {
    let peers = format!("{} {}", if names.len() == 1 { "node" } else { "nodes" }, names.join(", "));
    let pods = config.pods;
    let forward = allow_forwarding_advice(config, firewall);
    let lost = match evidence.requests_arrive {
        true => format!("the responses of {peers} do not arrive at the reporting node"),
        false => format!("its packets do not arrive at {peers}"),
    };
    let blocked = |code: Code, cause: &str, remedy: &str| {
        Problem::new(code, format!("its pods cannot reach the pods of {peers}: {cause}"), remedy)
    };

    match (symptom, evidence.route) {
        (ProbeFailure::LargePacketsLost, _) => {
            let link_mtu = match evidence.route {
                RouteKind::Tunnel(underlay) => mtu + config.mode.overhead(underlay),
                _ => mtu,
            };
            let message = format!(
                "packets of the pods' MTU ({mtu} bytes) are lost between its pods and those of {peers} while small \
                 ones pass, so large transfers hang"
            );
            let remedy = format!(
                "Give every interface and switch between the machines an MTU of at least {link_mtu}, or lower the MTU \
                 of all nodes' interfaces to that of the path (see docs/networking.md)"
            );
            Problem::new(Code::MTUBlackHole, message, remedy)
        }
        _ if evidence.own_forwarding_fails => {
            let cause = format!("its own firewall does not forward the pod range {pods}");
            blocked(Code::ForwardingBlocked, &cause, &format!("On the reporting node, {forward}"))
        }
        _ if evidence.peer_forwarding_fails => {
            let cause = format!("the firewall of {peers} does not forward the pod range {pods}");
            blocked(Code::ForwardingBlocked, &cause, &format!("Allow that on {peers}; `hactl doctor` there shows how"))
        }
        (_, RouteKind::Missing) => {
            let remedy = "Find the cause with `kubectl get events -A --field-selector reason=PodNetworkIncomplete`";
            blocked(Code::RouteMissing, "it has no route to them", remedy)
        }
        (ProbeFailure::TcpLost | ProbeFailure::UdpLost, _) => {
            let protocol = if symptom == ProbeFailure::TcpLost { "TCP" } else { "UDP" };
            let remedy = format!(
                "Let both nodes and the network between them forward the pod range {pods}; on the reporting node, \
                 {forward}"
            );
            blocked(Code::ForwardingBlocked, &format!("{protocol} is dropped while other traffic passes"), &remedy)
        }
        (ProbeFailure::NoResponse, RouteKind::Tunnel(_)) => {
            let (tunnel, port) = if config.mode == PodNetworkMode::WireGuard {
                ("WireGuard", WIREGUARD_PORT)
            } else {
                ("VXLAN", VXLAN_PORT)
            };
            // Only the local firewall is known, so a command is given only if this node is the receiver.
            let receiver = match (evidence.requests_arrive, firewall) {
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
        (ProbeFailure::NoResponse, RouteKind::Direct) => {
            let remedy = format!(
                "Let both nodes forward the pod range {pods} (on the reporting node, {forward}). If the network \
                 between them drops or does not route these addresses, as clouds do, use the setting pod-network: vxlan"
            );
            blocked(Code::RouteBlocked, &lost, &remedy)
        }
        (ProbeFailure::NoResponse, RouteKind::SameMachine) => {
            let cause = format!("their machine's firewall does not forward the pod range {pods}");
            blocked(Code::ForwardingBlocked, &cause, &format!("On that machine, {forward}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rpc::pb::feed_item::Item;

    use super::*;

    const TUNNEL: PeerUnreachableDiagnostics = PeerUnreachableDiagnostics {
        route: RouteKind::Tunnel(IpFamily::V4),
        requests_arrive: false,
        own_forwarding_fails: false,
        peer_forwarding_fails: false,
    };

    /// Runs attempts (`+` passes, `-` fails) against a peer with this report. Returns `!` for each round with a
    /// finding.
    fn findings(attempts: &str, report: impl Fn(usize) -> Option<PeerUnreachableDiagnostics>) -> String {
        let mut check = PeerCheck::default();
        String::from_iter(attempts.chars().enumerate().map(|(round, attempt)| {
            check.record((attempt == '-').then_some(ProbeFailure::NoResponse));
            if check.needs_report() {
                check.record_report(report(round));
            }
            if check.finding.is_some() { '!' } else { '.' }
        }))
    }

    #[test]
    fn only_a_lasting_failure_to_a_running_probe_is_a_finding() {
        assert_eq!(findings("------+-++", |_| Some(TUNNEL)), "....!!!!!.");
        assert_eq!(findings("------------", |_| None), "............", "the peer is dead");
        assert_eq!(findings("---+---+---+", |_| Some(TUNNEL)), "............", "the link only loses packets");
        assert_eq!(findings("----+-", |_| Some(TUNNEL)), "......", "the peer was stalled until it reported");
        let dies = findings(&"-".repeat(20), |round| (round < 5).then_some(TUNNEL));
        assert_eq!(dies, format!("....{}..", "!".repeat(14)), "the peer dies while the problem is raised");
    }

    #[test]
    fn every_node_is_checked_always_and_every_pair_eventually() {
        let mut view = NetworkState::default();
        for at in 0..9 {
            let node = pb::NodeNetwork { subnet: format!("10.244.{at}.0/24"), ready: at != 0, ..Default::default() };
            view.set(&format!("node/n{at}"), Some(Item::Node(node)));
        }
        let mut cursor = "n7".to_owned();
        let mut round = |keep| {
            Vec::from_iter(select_peers(&view, IpFamily::V4, "n7", &mut cursor, keep).into_iter().map(|peer| peer.name))
        };
        assert_eq!(round(false), ["n8", "n1", "n2"], "n0 is not Ready");
        assert_eq!(round(true), ["n8", "n1", "n2"]);
        let changing = BTreeSet::from_iter((0..5).map(|_| round(false).remove(2)));
        assert_eq!(Vec::from_iter(changing), ["n2", "n3", "n4", "n5", "n6"]);
        assert!(select_peers(&NetworkState::default(), IpFamily::V4, "n7", &mut cursor, false).is_empty());

        let checks = BTreeMap::from([("n1".to_owned(), PeerCheck::default())]);
        let suspects = Suspects::from_iter(["n0", "n1", "n5"]);
        assert_eq!(unchecked_suspect(&view, &suspects, &checks).as_deref(), Some("n5"));
    }

    #[test]
    fn the_message_names_the_cause() {
        let config = crate::bench::test_network_config();
        for (symptom, evidence, code, text) in [
            (ProbeFailure::NoResponse, TUNNEL, Code::TunnelBlocked, "8472 for incoming packets on nodes a, b."),
            (
                ProbeFailure::NoResponse,
                PeerUnreachableDiagnostics { requests_arrive: true, ..TUNNEL },
                Code::TunnelBlocked,
                "ufw allow 8472/udp",
            ),
            (
                ProbeFailure::NoResponse,
                PeerUnreachableDiagnostics { route: RouteKind::Direct, ..TUNNEL },
                Code::RouteBlocked,
                "pod-network: vxlan",
            ),
            (
                ProbeFailure::NoResponse,
                PeerUnreachableDiagnostics { own_forwarding_fails: true, ..TUNNEL },
                Code::ForwardingBlocked,
                "ufw route",
            ),
            (ProbeFailure::TcpLost, TUNNEL, Code::ForwardingBlocked, "TCP is dropped"),
            (ProbeFailure::LargePacketsLost, TUNNEL, Code::MTUBlackHole, "an MTU of at least 1500"),
        ] {
            let found =
                describe(ConfirmedFailure { symptom, evidence }, &["a", "b"], &config, 1450, Some(&HostFirewall::Ufw));
            assert_eq!(found.code, code);
            assert!(found.to_string().contains(text) && found.message.contains("nodes a, b"), "{found:?}");
            assert_eq!(found.remedy.contains("ufw allow 8472/udp"), evidence.requests_arrive, "{found:?}");
        }
    }

    #[test]
    fn routes_are_classified_by_their_interface() {
        let found = [Some("h123456t"), Some("h123456t6"), Some("eth0"), None].map(|name| route_kind(name, "h123456"));
        assert_eq!(found[..2], IpFamily::ALL.map(RouteKind::Tunnel));
        assert_eq!(found[2..], [RouteKind::Direct, RouteKind::Missing]);
    }
}
