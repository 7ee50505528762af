//! Finds one-to-one NAT between a joining machine and the cluster, so that both announce the addresses at which the
//! other reaches them.
//!
//! **Invariant:** an address is used only after it has carried packets in both directions. That excludes those of load
//! balancers and of gateways that many machines share.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use kubelet::interfaces::InterfaceAddresses;
use rpc::pb;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::timeout;

use crate::error::{ErrorContextExt, Result};
use crate::settings::{ClusterSettings, Settings};

/// Time to wait for a probe after the master has confirmed sending it.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_ATTEMPTS: usize = 2;
/// Time for a master to respond at its advertised address.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the first master and its node to announce their outer address.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The outer addresses that [`detect`] has found.
#[derive(Debug, Default)]
pub struct OuterAddresses {
    /// That of this machine.
    pub own: Option<IpAddr>,
    /// The one that the cluster's only machine has adopted.
    pub master: Option<IpAddr>,
}

/// Finds the outer addresses, and makes a cluster of one machine adopt its own. If a port is closed, it finds nothing,
/// and the preflight checks name the port.
///
/// # Errors
/// Fails if this machine's addresses cannot be read.
pub fn detect(request: master::ClusterJoinOptions, settings: &Settings) -> LocalBoxFuture<'_, Result<OuterAddresses>> {
    Box::pin(async move {
        let interfaces = InterfaceAddresses::read().context("failed to read this machine's addresses")?;
        let found = find(request, settings, &interfaces).await;
        Ok(found.unwrap_or_default())
    })
}

async fn find(
    mut request: master::ClusterJoinOptions,
    settings: &Settings,
    interfaces: &InterfaceAddresses,
) -> Option<OuterAddresses> {
    let dialled = tokio::net::lookup_host(request.address.clone()).await.ok()?.find(SocketAddr::is_ipv4)?;
    if dialled.ip().is_loopback() {
        return None;
    }
    let mut cluster = timeout(RESPONSE_TIMEOUT, ask(&request, pb::JoinRequest::default())).await.ok()??;

    // The machines will use the advertised addresses, to which the path may differ.
    let mut is_master_hidden = false;
    if advertises(&cluster, dialled.ip()) {
        // A master that was given its outer address may have a node with the inner one.
        let is_inner = |node: IpAddr| !is_public(node) && interfaces.on_link_with(node).is_none();
        is_master_hidden = is_public(dialled.ip()) && cluster.node_address.parse().is_ok_and(is_inner);
    } else {
        let advertised = cluster.reachable_members.first()?.api_address.clone();
        let given = std::mem::replace(&mut request.address, advertised);
        if let Ok(Some(response)) = timeout(RESPONSE_TIMEOUT, ask(&request, pb::JoinRequest::default())).await {
            cluster = response;
        } else {
            request.address = given;
            is_master_hidden = true;
        }
    }

    let observed = IpAddr::V4(cluster.observed_address.parse().ok()?);
    let is_translated = !observed.is_loopback() && interfaces.on_link_with(observed).is_none();
    if !is_translated && !is_master_hidden {
        return None;
    }
    let source = if request.master.is_some() {
        tcp_source(&request, settings.listen_peer, observed).await?
    } else {
        let shared = ClusterSettings::from_stored(&cluster.settings.clone().into_iter().collect());
        udp_source(&request, SocketAddr::new(observed, proxy::tunnel_port(&shared.pod_network)?)).await?
    };

    let mut found = OuterAddresses { own: is_translated.then_some(observed), master: None };
    if is_master_hidden && source == dialled.ip() {
        found.master = timeout(MOVE_TIMEOUT, move_master(&request, source)).await.ok().flatten();
    }
    Some(found)
}

/// Sends a request to the master. The preflight checks report why that fails.
async fn ask(request: &master::ClusterJoinOptions, probes: pb::JoinRequest) -> Option<pb::CheckPeerPortResponse> {
    master::probe(request, probes).await.inspect_err(|error| tracing::debug!(%error, "failed to test for NAT")).ok()
}

fn advertises(cluster: &pb::CheckPeerPortResponse, address: IpAddr) -> bool {
    cluster.reachable_members.iter().any(|member| master::host(&member.api_address).parse::<IpAddr>() == Ok(address))
}

/// Has the master connect to the peer port at `own`. Returns the source of the connection, if it arrives here.
async fn tcp_source(request: &master::ClusterJoinOptions, listen: SocketAddr, own: IpAddr) -> Option<IpAddr> {
    let listener = TcpListener::bind(listen).await.ok()?;
    let peer_address = SocketAddr::new(own, listen.port()).to_string();
    let response = ask(request, pb::JoinRequest { peer_address, ..Default::default() }).await?;
    let (_, source) = timeout(PROBE_TIMEOUT, listener.accept()).await.ok()?.ok()?;
    response.error.is_empty().then_some(source.ip().to_canonical())
}

/// Has the master send to the tunnel's port at `own`. Returns the source of the probe, if it arrives here.
async fn udp_source(request: &master::ClusterJoinOptions, own: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, own.port())).await.ok()?;
    let mut buffer = [0; 64];
    for _ in 0..PROBE_ATTEMPTS {
        ask(request, pb::JoinRequest { tunnel_probe_address: own.to_string(), ..Default::default() }).await?;
        if let Ok(Ok((length, source))) = timeout(PROBE_TIMEOUT, socket.recv_from(&mut buffer)).await
            && &buffer[..length] == master::TUNNEL_PROBE
        {
            return Some(source.ip());
        }
    }
    None
}

/// Asks the master to announce `address`, and returns that once the master and its node do.
async fn move_master(request: &master::ClusterJoinOptions, address: IpAddr) -> Option<IpAddr> {
    let text = address.to_string();
    let mut cluster =
        ask(request, pb::JoinRequest { master_outer_address: text.clone(), ..Default::default() }).await?;
    while !advertises(&cluster, address) || !["", text.as_str()].contains(&cluster.node_address.as_str()) {
        tokio::time::sleep(POLL_INTERVAL).await;
        cluster = ask(request, pb::JoinRequest::default()).await?;
    }
    Some(address)
}

/// Returns whether an address is outside the ranges of private networks, which include that of RFC 6598.
pub(crate) fn is_public(address: IpAddr) -> bool {
    let is_private = match address {
        IpAddr::V4(ip) => ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
    };
    !is_private && !address.is_loopback()
}
