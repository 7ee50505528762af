//! The preflight checks of `join` that need a master: token, clock, the cluster's ranges, and ports in both directions.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use kubelet::interfaces::InterfaceAddresses;
use objects::ip::{DualCidr, IpFamily};
use proxy::firewall::{HostFirewall, PortAndProtocol};
use rpc::pb;
use rpc::transport::{ByteStreamTransport, TcpTransport};
use tokio::net::UdpSocket;

use super::findings::{PreflightCheck, PreflightFindings};
use super::host::{self, master_ports, public_port};
use crate::error::{ErrorContextExt, Result};
use crate::routes::{self, HostRoute};
use crate::settings::{ClusterSettings, ResolvedSettings, SettingDefinition, find};
use crate::{advertise, nat, prepare, setting};

/// Clock offset from the master above which the preflight check warns.
const CLOCK_WARNING: Duration = Duration::from_secs(5);
/// Maximum clock offset of a joining master, whose clock decides when tokens, leases and certificates expire for the
/// whole cluster.
const MASTER_CLOCK_LIMIT: Duration = Duration::from_secs(5 * 60);
/// Maximum clock offset of a joining node. Certificates are backdated by this much, so a node that is further behind
/// rejects new ones.
const NODE_CLOCK_LIMIT: Duration = Duration::from_secs(3600);
/// Time to wait for a UDP probe after the master has confirmed sending it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_ATTEMPTS: usize = 3;
/// The pause between the probes that this machine sends.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const SET_CLOCK: &str = "synchronize the clocks of both (`timedatectl set-ntp true`)";

/// The state shared by the preflight checks that a joining machine runs against a master.
struct JoinPreflightContext<'a> {
    request: master::ClusterJoinOptions,
    settings: &'a ResolvedSettings,
    listen: advertise::ListenAddresses,
    firewall: Option<HostFirewall>,
    /// The ports that must be open on this machine and that no probe has tested yet.
    untested: Vec<PortAndProtocol>,
    findings: &'a mut PreflightFindings,
}

/// Runs the preflight checks that need a master. `ports_are_free` means that this machine joins as a master and can
/// listen on its ports.
///
/// # Errors
/// Fails if this machine's routes cannot be read. All other problems are recorded in `findings`.
pub(super) async fn check(
    options: &prepare::MachineJoinOptions,
    settings: &ResolvedSettings,
    ports_are_free: bool,
    findings: &mut PreflightFindings,
) -> Result<()> {
    let untested = if options.master.is_some() { master_ports(settings) } else { Vec::new() };
    let request = options.request(String::new());
    let family = advertise::family_of(options.master.as_ref().map_or(&options.address, |(api, _)| api));
    let firewall = proxy::firewall::detect(family).await;
    let listen = advertise::listen_addresses(settings, options.master.as_ref().map_or("", |(api, _)| api.as_str()));
    let mut preflight = JoinPreflightContext { request, settings, listen, firewall, untested, findings };
    let Some(cluster) = preflight.describe_cluster(ports_are_free).await else { return Ok(()) };
    let fixed: BTreeMap<String, String> = cluster.settings.clone().into_iter().collect();
    let is_compatible = settings.check_immutable(&fixed).context(prepare::INCOMPATIBLE_SETTINGS);
    preflight.findings.require(PreflightCheck::Settings, is_compatible);
    for conflict in settings.conflicts(&ClusterSettings::from_stored(&fixed)) {
        let is_known = |setting: &SettingDefinition| options.master.is_some() || setting.is_public();
        if find(conflict.name).is_some_and(|setting| !setting.is_immutable && is_known(setting)) {
            preflight.findings.warning(PreflightCheck::Settings, conflict.to_string());
        }
    }
    if ports_are_free {
        preflight.peer_ports().await;
    }
    if options.node.is_some() {
        preflight.other_masters(&cluster.reachable_members).await;
        if fixed_ranges(&fixed, setting!(cluster_cidr)).is_some_and(|ranges| ranges.secondary.is_some()) {
            host::ipv6(preflight.findings).await;
        }
        let pod_network = ClusterSettings::from_stored(&fixed).pod_network.clone();
        let routes = routes::read()?;
        let prefix = rpc::link::interface_prefix(&cluster.cluster_id);
        ranges(&fixed, &routes, &prefix, preflight.findings);
        if !routes.iter().any(|route| route.interface.starts_with(&prefix)) {
            host::tunnel(&pod_network, preflight.findings).await;
            preflight.tunnel(&pod_network, &cluster, &routes).await;
            let own = preflight.own_address(family, &cluster.reachable_members, &routes).await;
            encryption(&pod_network, [own, cluster.node_address.parse().ok()], preflight.findings);
        }
    }
    if preflight.firewall.is_some() {
        host::firewall(family, preflight.untested, preflight.findings).await;
    }
    Ok(())
}

impl JoinPreflightContext<'_> {
    /// Asks the master about the cluster, which also checks the token, the clock and a new master's API port.
    async fn describe_cluster(&mut self, ports_are_free: bool) -> Option<pb::CheckPeerPortResponse> {
        let port = public_port(self.listen.api).filter(|_| ports_are_free);
        // A port that has been taken since it was checked is reported when the master starts.
        let listener = match port {
            Some(_) => TcpTransport.listen(&self.listen.api.to_string()).await.ok(),
            None => None,
        };
        let advertised =
            self.request.master.as_ref().filter(|_| listener.is_some()).map(|master| master.advertise_api.clone());
        let probes = pb::JoinRequest { api_address: advertised.clone().unwrap_or_default(), ..Default::default() };
        let sent_ms = now_ms();
        let cluster = match master::probe(&self.request, probes).await {
            Ok(cluster) => cluster,
            Err(error) => {
                let message = match error {
                    master::Error::ResponseLost(why) => format!(
                        "the master at {} cannot serve requests now ({why}): see `hactl cluster status` there",
                        self.request.address
                    ),
                    other => explain(&other.to_string()),
                };
                self.findings.fatal(PreflightCheck::Reachability, message);
                return None;
            }
        };
        clock(cluster.unix_ms, sent_ms..now_ms(), self.request.master.is_some(), self.findings);
        if let Some((address, port)) = advertised.zip(port) {
            self.untested.retain(|untested| *untested != (port, "tcp"));
            if !cluster.api_error.is_empty() {
                let message = format!(
                    "the master at {} cannot connect to this machine's API port {address} ({}), which users and nodes \
                     need: allow incoming TCP port {port} here, or correct --advertise{}",
                    self.request.address,
                    cluster.api_error,
                    self.open_command((port, "tcp"))
                );
                // Only a node needs this port, so a firewall may be right to keep a plain master out.
                self.report(PreflightCheck::Reachability, !cluster.node_address.is_empty(), message);
            }
        }
        Some(cluster)
    }

    async fn peer_ports(&mut self) {
        let port = public_port(self.listen.peer).map(|port| (port, "tcp"));
        self.untested.retain(|untested| Some(*untested) != port);
        match master::closed_peer_ports(&self.request, &self.listen.peer.to_string()).await {
            Ok(master::UnreachablePeerPorts { incoming, outgoing }) => {
                let command = port.map(|port| self.open_command(port)).unwrap_or_default();
                for message in incoming.map(|message| message + &command).into_iter().chain(outgoing) {
                    self.findings.error(PreflightCheck::Reachability, message);
                }
            }
            Err(error) => self.findings.require(PreflightCheck::Reachability, Err(error.into())),
        }
    }

    /// Warns about running masters that this node could not fail over to.
    async fn other_masters(&mut self, members: &[pb::MemberInfo]) {
        // The only master has just responded, under whatever address.
        let others = members.iter().filter(|member| members.len() > 1 && member.api_address != self.request.address);
        let probes = others.map(|pb::MemberInfo { name, api_address, .. }| async move {
            let why = master::probe_tcp(api_address).await.err()?;
            Some(format!(
                "this machine cannot connect to the API of master {name} at {api_address} ({why}), so the node cannot \
                 fail over to it: allow that TCP port from here to there"
            ))
        });
        for message in futures::future::join_all(probes).await.into_iter().flatten() {
            self.findings.warning(PreflightCheck::Reachability, message);
        }
    }

    /// Tests the tunnel's port in both directions, if the master that described `cluster` has a node of its own.
    async fn tunnel(&mut self, pod_network: &str, cluster: &pb::CheckPeerPortResponse, routes: &[HostRoute]) {
        let Some(port) = proxy::tunnel_port(pod_network) else { return };
        self.untested.push((port, "udp"));
        let Ok(peer) = cluster.node_address.parse::<IpAddr>() else { return };
        let family = IpFamily::of(peer);
        let Some(own) = self.own_address(family, &cluster.reachable_members, routes).await else { return };
        // Another program's port has been reported already.
        let Ok(socket) = UdpSocket::bind((family.unspecified(), port)).await else { return };

        let local = SocketAddr::new(own, port);
        let remote = SocketAddr::new(peer, port);
        let result = match self.exchange_probes(&socket, local, peer).await {
            Ok(result) => result,
            Err(error) => {
                return self
                    .findings
                    .warning(PreflightCheck::Tunnel, format!("UDP port {port} could not be tested: {error}"));
            }
        };
        self.untested.pop();

        let is_same_link = routes
            .iter()
            .any(|route| route.is_on_link && route.network.contains(&peer) && route.network.contains(&own));
        let is_fallback = pod_network == "auto" && is_same_link;
        let open_command = self.open_command((port, "udp"));
        result.report(local, remote, &open_command, is_fallback, self.findings);
    }

    /// Returns the address of this family that the node will announce, unless that is only known once it runs.
    async fn own_address(&self, family: IpFamily, members: &[pb::MemberInfo], routes: &[HostRoute]) -> Option<IpAddr> {
        let is_of_family = |address: &IpAddr| IpFamily::of(*address) == family;
        let address = if self.settings.node_ip.is_empty() {
            let master = master_on_link(members, routes).unwrap_or(self.request.address.as_str());
            let master = tokio::net::lookup_host(master).await.ok()?.map(|master| master.ip()).find(is_of_family)?;
            InterfaceAddresses::read().ok()?.stable_source_towards(master)
        } else {
            self.settings.node_ip.iter().copied().find(is_of_family)
        };
        address.filter(|address| !address.is_loopback())
    }

    /// Exchanges probes with the master's node at `peer`. `socket` listens on `own`.
    async fn exchange_probes(
        &self,
        socket: &UdpSocket,
        own: SocketAddr,
        peer: IpAddr,
    ) -> Result<TunnelProbeResult, TunnelProbeError> {
        // The tunnel too sends from other ports, so a stateful firewall never takes its packets for responses.
        let sender = UdpSocket::bind((IpFamily::of(peer).unspecified(), 0)).await?;
        let mut result = TunnelProbeResult::default();
        for _ in 0..PROBE_ATTEMPTS {
            let probes = pb::JoinRequest { tunnel_probe_address: own.to_string(), ..Default::default() };
            let response = tokio::select! {
                response = master::probe(&self.request, probes) => response?,
                never = keep_sending(&sender, SocketAddr::from((peer, own.port()))) => match never {},
            };
            if !response.tunnel_error.is_empty() {
                return Err(TunnelProbeError::MasterCannotSend { to: own, reason: response.tunnel_error });
            }
            result.outgoing |= !response.tunnel_probe_missed;
            if !result.incoming {
                result.incoming =
                    tokio::time::timeout(PROBE_TIMEOUT, receive_probe(socket)).await.ok().transpose()?.is_some();
            }
            if result.incoming && result.outgoing {
                break;
            }
        }
        Ok(result)
    }

    /// Returns the suffix for a message about a closed port: the command that opens it in this machine's firewall, if
    /// one is active.
    fn open_command(&self, (port, protocol): PortAndProtocol) -> String {
        let advice = |firewall: &HostFirewall| {
            format!("; {firewall} is active here, so run `{}`", firewall.open_port_command(port, protocol))
        };
        self.firewall.as_ref().map(advice).unwrap_or_default()
    }

    fn report(&mut self, check: PreflightCheck, is_error: bool, message: String) {
        if is_error { self.findings.error(check, message) } else { self.findings.warning(check, message) }
    }
}

/// Warns if pod traffic between two nodes, whose addresses may be unknown, would cross a public address in clear.
fn encryption(pod_network: &str, nodes: [Option<IpAddr>; 2], findings: &mut PreflightFindings) {
    if matches!(pod_network, "auto" | "vxlan" | "routes")
        && let Some(address) = nodes.into_iter().flatten().find(|address| nat::is_public(*address))
    {
        let message = format!(
            "pod traffic will cross the public address {address} unencrypted: to encrypt it, allow UDP port 51871 \
             between all nodes, and run `hactl settings set pod-network=wireguard`"
        );
        findings.warning(PreflightCheck::Settings, message);
    }
}

/// Returns the API address of a master on a link of this machine. The node will announce its address on that link, even
/// if it joins through a public address or a load balancer.
fn master_on_link<'a>(members: &'a [pb::MemberInfo], routes: &[HostRoute]) -> Option<&'a str> {
    let is_on_link =
        |master: SocketAddr| routes.iter().any(|route| route.is_on_link && route.network.contains(&master.ip()));
    let mut addresses = members.iter().map(|member| member.api_address.as_str());
    addresses.find(|address| address.parse::<SocketAddr>().is_ok_and(is_on_link))
}

/// The directions in which tunnel probes have arrived.
#[derive(Default)]
struct TunnelProbeResult {
    incoming: bool,
    outgoing: bool,
}

impl TunnelProbeResult {
    /// Records each closed direction. That is only a warning if the tunnel is the fallback for a direct route, because
    /// the nodes find out later whether their link carries pod addresses.
    fn report(
        &self,
        local: SocketAddr,
        remote: SocketAddr,
        open_command: &str,
        is_fallback: bool,
        findings: &mut PreflightFindings,
    ) {
        let port = local.port();
        let peer = remote.ip();
        let condition = if is_fallback { " if the network filters pod addresses, as many providers do" } else { "" };
        let mut messages = Vec::new();
        if !self.incoming {
            messages.push(format!(
                "UDP packets from the node at {peer} do not arrive at {local}, so their pods could not reach each \
                 other{condition}: allow UDP port {port} between all nodes, also in security groups, or correct \
                 --node-ip{open_command}"
            ));
        }
        if !self.outgoing {
            messages.push(format!(
                "UDP packets from this machine do not arrive at the node at {remote}, so their pods could not reach \
                 each other{condition}: allow UDP port {port} in that machine's firewall (with ufw: `ufw allow \
                 {port}/udp`) and in security groups"
            ));
        }

        for message in messages {
            if is_fallback {
                findings.warning(PreflightCheck::Tunnel, message);
            } else {
                findings.error(PreflightCheck::Tunnel, message);
            }
        }
    }
}

/// A reason why the tunnel's port could not be tested.
#[derive(Debug, thiserror::Error)]
enum TunnelProbeError {
    #[error(transparent)]
    Socket(#[from] std::io::Error),
    #[error(transparent)]
    Request(#[from] master::Error),
    #[error("the master cannot send to {to}: {reason}")]
    MasterCannotSend { to: SocketAddr, reason: String },
}

async fn keep_sending(socket: &UdpSocket, destination: SocketAddr) -> std::convert::Infallible {
    loop {
        // A probe that cannot be sent is reported as one that did not arrive.
        let _ = socket.send_to(master::TUNNEL_PROBE, destination).await;
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

async fn receive_probe(socket: &UdpSocket) -> std::io::Result<()> {
    let mut buffer = [0; 64];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if &buffer[..length] == master::TUNNEL_PROBE {
            return Ok(());
        }
    }
}

pub(super) fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

/// Adds the likely cause to an error about the validity period of the master's certificate.
fn explain(error: &str) -> String {
    if !rpc::clock::is_validity_error(error) {
        return error.to_owned();
    }
    format!(
        "the master's certificate is not valid at this machine's time, {:.0}: {SET_CLOCK} ({error})",
        jiff::Timestamp::now()
    )
}

/// Compares the clocks. The master read `master_ms` at some point of `request_ms`, so a slow link is never taken for an
/// offset.
pub(super) fn clock(master_ms: i64, request_ms: Range<i64>, is_master: bool, findings: &mut PreflightFindings) {
    let (offset_ms, direction) = match master_ms {
        _ if master_ms < request_ms.start => (request_ms.start.abs_diff(master_ms), "ahead of"),
        _ if master_ms > request_ms.end => (request_ms.end.abs_diff(master_ms), "behind"),
        _ => return,
    };
    let offset = Duration::from_millis(offset_ms);
    let message = format!("this machine's clock is {} s {direction} the master's: {SET_CLOCK}", offset.as_secs());
    if offset > if is_master { MASTER_CLOCK_LIMIT } else { NODE_CLOCK_LIMIT } {
        findings.error(PreflightCheck::Clock, message);
    } else if offset > CLOCK_WARNING {
        findings.warning(PreflightCheck::Clock, message);
    }
}

fn fixed_ranges(fixed: &BTreeMap<String, String>, setting: &SettingDefinition) -> Option<DualCidr> {
    fixed.get(setting.name)?.parse().ok()
}

/// Compares the cluster's ranges with the routes of a machine. The names of the cluster's own interfaces start with
/// `prefix`.
pub(super) fn ranges(
    fixed: &BTreeMap<String, String>,
    routes: &[HostRoute],
    prefix: &str,
    findings: &mut PreflightFindings,
) {
    let is_own = |route: &HostRoute| route.interface.starts_with(prefix);
    // Routes to pods through a gateway are normal where another node of the cluster runs, or where the operator routes.
    let expects_routes = routes.iter().any(is_own)
        || fixed.get(setting!(pod_network).name).is_some_and(|mode| mode == "none" || mode == "cloud");
    let all = [setting!(cluster_cidr), setting!(service_cluster_ip_range)].into_iter().flat_map(|setting| {
        fixed_ranges(fixed, setting).into_iter().flat_map(DualCidr::iter).map(move |range| (setting.name, range))
    });
    for (name, range) in all {
        let overlapping = routes.iter().filter(|route| !is_own(route) && routes::overlap(range, route.network));
        let Some(HostRoute { interface, network, is_on_link }) = overlapping.max_by_key(|route| route.is_on_link)
        else {
            continue;
        };
        let cause =
            format!("the cluster's {name} {range} overlaps {network} of the interface {interface} of this host");
        if *is_on_link {
            let remedy = "remove or renumber that network (`docker network ls` shows Docker's), because a cluster's \
                          ranges cannot change";
            findings.error(PreflightCheck::Ranges, format!("{cause}: {remedy}"));
        } else if !expects_routes {
            findings.warning(
                PreflightCheck::Ranges,
                format!("{cause}: this machine will no longer reach other hosts in that range"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::FindingStatus;

    fn counts(check: impl FnOnce(&mut PreflightFindings)) -> (usize, usize) {
        let mut findings = PreflightFindings::default();
        check(&mut findings);
        (findings.messages(FindingStatus::Failed).len(), findings.messages(FindingStatus::Warning).len())
    }

    #[test]
    fn a_closed_tunnel_is_only_a_warning_where_a_direct_route_may_work() {
        let local = SocketAddr::from(([192, 0, 2, 2], 8472));
        let remote = SocketAddr::from(([192, 0, 2, 1], 8472));
        for (incoming, outgoing, is_fallback, expected) in [
            (true, true, true, (0, 0)),
            (true, false, true, (0, 1)),
            (false, false, true, (0, 2)),
            (false, true, false, (1, 0)),
        ] {
            let result = TunnelProbeResult { incoming, outgoing };
            assert_eq!(counts(|findings| result.report(local, remote, "", is_fallback, findings)), expected);
        }
    }

    #[test]
    fn only_clear_traffic_over_a_public_address_is_a_warning() {
        for (mode, nodes, warnings) in [
            ("auto", ["10.0.0.2", "203.0.113.1"], 1),
            ("vxlan", ["2001:db8::2", ""], 1),
            ("wireguard", ["203.0.113.2", "203.0.113.1"], 0),
            ("auto", ["100.64.0.2", "fd00::1"], 0),
        ] {
            let nodes = nodes.map(|text| text.parse::<IpAddr>().ok());
            assert_eq!(counts(|findings| encryption(mode, nodes, findings)), (0, warnings), "{nodes:?}");
        }
    }

    #[test]
    fn only_a_certain_and_large_clock_offset_is_an_error() {
        const MINUTE: i64 = 60_000;
        for (master_ms, is_master, expected) in [
            (20_000, true, (0, 0)),
            (-MINUTE, true, (0, 1)),
            (10 * MINUTE, true, (1, 0)),
            (10 * MINUTE, false, (0, 1)),
            (-90 * MINUTE, false, (1, 0)),
        ] {
            assert_eq!(counts(|findings| clock(master_ms, 0..30_000, is_master, findings)), expected, "{master_ms}");
        }
        assert!(explain("invalid peer certificate: certificate not valid yet").contains("timedatectl"));
    }

    #[test]
    fn only_a_foreign_attached_network_in_the_range_is_an_error() {
        let fixed = BTreeMap::from([("cluster-cidr".to_owned(), "10.244.0.0/16,fd00:1::/56".to_owned())]);
        let route = |interface: &str, network: &str, is_on_link| HostRoute {
            interface: interface.into(),
            network: network.parse().expect(network),
            is_on_link,
        };
        for (routes, expected) in [
            (vec![route("eth0", "10.0.0.0/24", true)], (0, 0)),
            (vec![route("cni0", "10.244.0.0/24", true), route("tun0", "10.0.0.0/8", false)], (1, 0)),
            (vec![route("eth0", "fd00:1:0:5::/64", true)], (1, 0)),
            (vec![route("tun0", "10.0.0.0/8", false)], (0, 1)),
            (vec![route("hownn1", "10.244.0.0/24", true), route("eth0", "10.244.1.0/24", false)], (0, 0)),
        ] {
            assert_eq!(counts(|findings| ranges(&fixed, &routes, "hown", findings)), expected, "{routes:?}");
        }
    }
}
