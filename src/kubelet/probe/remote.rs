//! Probes the dataplane and the pods of a silent node, to tell a stopped hactl from a frozen machine.
//!
//! Any response counts, whatever its status: the probe lacks its headers and comes from an unusual address. Redirects
//! are not followed, and nothing of a response is reported.
//!
//! **Invariant:** a node is frozen only if every probed pod can be reached and exceeds its own timeout. One pod
//! may hang on purpose, a NetworkPolicy may drop a probe, and the dataplane may have stopped together with hactl.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::FutureExt as _;
use futures::stream::{FuturesUnordered, StreamExt as _};
use k8s_openapi::api::core::v1::HTTPGetAction;
use rpc::pb;
use rpc::pb::pod_probe::Protocol;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::error::ProbeError;
use super::grpc;
use super::http_get::{self, HttpProbeRequest};
use crate::probe::ping::Routes;

/// Minimum timeout of a probe. A pod's own timeout does not allow for the way between the nodes.
const MIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum timeout of a probe. A pod with a longer one never counts against its node.
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a connection or one DNS query.
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(1);
const DNS_ATTEMPTS: usize = 3;
const DNS_PORT: u16 = 53;
/// A DNS header without a question (RFC 1035), which the dataplane rejects without asking an upstream server.
const EMPTY_QUERY: [u8; 12] = [0; 12];

/// Reports for each target whether one of its processes responds, and omits those with no evidence either way. Takes at
/// most 11 seconds.
///
/// # Errors
/// If the routing table cannot be read.
pub async fn probe(targets: &[pb::PingTarget]) -> io::Result<Vec<pb::PingResult>> {
    let routes = Routes::read().await?;
    let mut probes = Vec::new();
    for target in targets {
        probes.push(probe_node(target, &routes));
    }
    let results = futures::future::join_all(probes).await;
    Ok(results.into_iter().flatten().collect())
}

async fn probe_node(target: &pb::PingTarget, routes: &Routes) -> Option<pb::PingResult> {
    // The pods are in the same subnet as the dataplane.
    let dataplane: Ipv4Addr = target.dataplane.parse().ok()?;
    if !routes.lead_to(target, dataplane.into()) {
        return None;
    }

    let serving = is_serving(SocketAddr::from((dataplane, DNS_PORT)), &target.probes).await;
    serving.is_some().then(|| pb::PingResult {
        node: target.node.clone(),
        reachable: true,
        serving,
        ..Default::default()
    })
}

/// Returns `Some(true)` at the first response, and `Some(false)` if there are pods and all of them hang.
async fn is_serving(dataplane: SocketAddr, probes: &[pb::PodProbe]) -> Option<bool> {
    let mut checks = FuturesUnordered::new();
    checks.push(probe_dataplane(dataplane).boxed());
    for probe in probes {
        checks.push(probe_pod(probe).boxed());
    }

    let mut hung = 0;
    while let Some(result) = checks.next().await {
        match result {
            Some(true) => return result,
            Some(false) => hung += 1,
            None => {}
        }
    }
    (hung > 0 && hung == probes.len()).then_some(false)
}

/// Returns `Some(true)` if the DNS server responds. No failure is evidence.
async fn probe_dataplane(server: SocketAddr) -> Option<bool> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await.ok()?;
    socket.connect(server).await.ok()?;

    let mut response = EMPTY_QUERY;
    for _ in 0..DNS_ATTEMPTS {
        socket.send(&EMPTY_QUERY).await.ok()?;
        if let Ok(received) = timeout(ROUND_TRIP_TIMEOUT, socket.recv(&mut response)).await {
            return received.is_ok().then_some(true);
        }
    }
    None
}

/// Returns whether the pod responds, or `None` if there is no evidence either way.
async fn probe_pod(probe: &pb::PodProbe) -> Option<bool> {
    let port = u16::try_from(probe.port).ok()?;
    let own_timeout = Duration::from_secs(probe.timeout_seconds.into());
    let limit = own_timeout.clamp(MIN_TIMEOUT, MAX_TIMEOUT);
    if let Ok(has_responded) = timeout(limit, send(probe, port)).await {
        return has_responded.then_some(true);
    }

    let connection = timeout(ROUND_TRIP_TIMEOUT, http_get::dial(&probe.address, port)).await;
    let is_hung = match connection {
        Ok(result) => result.is_ok(),
        // Clients soon fill the listen queue of a frozen pod, and its kernel then drops connections as a policy would.
        Err(_) => probe.is_unfiltered,
    };
    (is_hung && own_timeout <= limit).then_some(false)
}

/// Sends the request, and returns whether it ended with a response. The caller applies the timeout.
async fn send(probe: &pb::PodProbe, port: u16) -> bool {
    let scheme = match probe.protocol() {
        Protocol::Http => "HTTP",
        Protocol::Https => "HTTPS",
        Protocol::Grpc => {
            let result = grpc::check(&probe.address, port, &probe.path, 2 * MAX_TIMEOUT).await;
            return matches!(result, Ok(()) | Err(ProbeError::NotServing(_) | ProbeError::GrpcUnimplemented(_)));
        }
    };

    let action =
        HTTPGetAction { scheme: Some(scheme.to_owned()), path: Some(probe.path.clone()), ..Default::default() };
    let request = HttpProbeRequest::from_action(&action, port, &probe.address);
    request.send_once(http_get::PROBE_USER_AGENT).await.is_ok()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    fn pod_probe(protocol: Protocol, address: io::Result<SocketAddr>, timeout_seconds: u32) -> pb::PodProbe {
        let address = address.expect("an address");
        pb::PodProbe {
            protocol: protocol.into(),
            address: address.ip().to_string(),
            port: address.port().into(),
            path: String::new(),
            timeout_seconds,
            is_unfiltered: false,
        }
    }

    #[tokio::test]
    async fn a_connection_that_only_the_kernel_accepts_counts_against_the_pod() {
        let frozen = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let protocols = [Protocol::Http, Protocol::Https, Protocol::Grpc];
        let probes = protocols.map(|protocol| pod_probe(protocol, frozen.local_addr(), 1));
        assert_eq!(futures::future::join_all(probes.iter().map(probe_pod)).await, [Some(false); 3]);
    }

    #[tokio::test]
    async fn a_node_is_frozen_only_if_all_probed_pods_hang() {
        let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        let dataplane = silent.local_addr().expect("an address");
        let frozen = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let closed = TcpSocket::new_v4().expect("a socket");
        closed.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a port");

        let probes = [frozen.local_addr(), closed.local_addr()].map(|address| pod_probe(Protocol::Http, address, 1));
        let checks = [0_usize, 1, 2].map(|count| is_serving(dataplane, &probes[..count]));
        assert_eq!(futures::future::join_all(checks).await, [None, Some(false), None]);
    }

    #[tokio::test]
    async fn a_full_listen_queue_counts_unless_a_policy_could_look_the_same() {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
        let frozen = socket.listen(0).expect("a listener");
        let address = frozen.local_addr().expect("an address");
        let _queued = tokio::net::TcpStream::connect(address).await.expect("a connection");

        let filtered = pod_probe(Protocol::Http, Ok(address), 1);
        let unfiltered = pb::PodProbe { is_unfiltered: true, ..filtered.clone() };
        assert_eq!(tokio::join!(probe_pod(&filtered), probe_pod(&unfiltered)), (None, Some(false)));
    }

    #[tokio::test]
    async fn a_rejected_connection_is_no_evidence() {
        let closed = TcpSocket::new_v4().expect("a socket");
        closed.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("a port");
        assert_eq!(probe_pod(&pod_probe(Protocol::Http, closed.local_addr(), 1)).await, None);
    }

    #[tokio::test]
    async fn a_redirect_is_a_response_and_is_not_followed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let probe = pod_probe(Protocol::Http, listener.local_addr(), 10);
        let respond_once = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            stream.read_u8().await.expect("a request");
            stream.write_all(b"HTTP/1.1 302 Found\r\nLocation: /a\r\nContent-Length: 0\r\n\r\n").await.expect("sent");
            stream
        };
        let (result, _stream) = tokio::join!(probe_pod(&probe), respond_once);
        assert_eq!(result, Some(true));
    }
}
