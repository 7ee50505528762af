//! Opens the Ingress proxy's connections to pods, and learns how long that takes for each pod.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use base::dial::HEDGE_DELAY;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::RwLock;
use tokio::net::TcpSocket;
use tokio::time::Instant;

use crate::sockets::KeepaliveTcpStream;

/// Timeout for connecting to a pod. It is long enough for one retransmitted SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Keepalive interval of connections to pods. A connection fails after about three without a response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// The longest time for which a connection attempt runs alone.
pub const MAX_HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of pods whose delay is remembered. At this number all are forgotten, including the deleted ones.
const MAX_SLOW_PODS: usize = 4096;

/// How long a connection attempt to each pod runs alone. With a fixed delay, distant pods would get no requests.
#[derive(Default)]
pub struct HedgeDelays(RwLock<BTreeMap<SocketAddr, Duration>>);

impl HedgeDelays {
    /// Returns the delay of each of `pods`.
    pub fn get(&self, pods: &[SocketAddr]) -> Vec<Duration> {
        let delays = self.0.read();
        pods.iter().map(|pod| delays.get(pod).copied().unwrap_or(HEDGE_DELAY)).collect()
    }

    /// Records that an attempt succeeded or was passed over after `elapsed`. The next one gets twice as long.
    pub fn record(&self, pod: SocketAddr, elapsed: Duration) {
        let delay = MAX_HEDGE_DELAY.min(2 * elapsed);
        let mut delays = self.0.write();
        if delay <= HEDGE_DELAY {
            delays.remove(&pod);
            return;
        }

        if delays.len() >= MAX_SLOW_PODS {
            delays.clear();
        }
        delays.insert(pod, delay);
    }
}

/// Connects to pods from the node's gateway address and with a packet mark, by which NetworkPolicies recognize the
/// Ingress proxy.
#[derive(Clone)]
pub struct PodConnector {
    /// The source address of the connections.
    pub gateway: IpAddr,
    /// Receives the time that each connection took to open.
    pub delays: Arc<HedgeDelays>,
}

impl tower::Service<Uri> for PodConnector {
    type Response = TokioIo<KeepaliveTcpStream>;
    type Error = tower::BoxError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let from = SocketAddr::new(self.gateway, 0);
        let delays = self.delays.clone();
        Box::pin(async move {
            let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            // Choose the source port at connect time. Otherwise all pods together would share one range of ports.
            nix::sys::socket::setsockopt(&socket, nix::sys::socket::sockopt::IpBindAddressNoPort, &true)?;
            socket2::SockRef::from(&socket).set_mark(crate::tables::INGRESS_MARK)?;
            socket.bind(from)?;
            let pod = uri.authority().ok_or("no pod is named")?.as_str().parse()?;

            let started = Instant::now();
            let stream = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(pod)).await??;
            delays.record(pod, started.elapsed());
            Ok(TokioIo::new(KeepaliveTcpStream::new(stream, KEEPALIVE_INTERVAL)?))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_follows_the_connect_time_of_each_pod() {
        let delays = HedgeDelays::default();
        let pods = [1, 2].map(|host| SocketAddr::from(([10, 0, 0, host], 80)));
        for (elapsed_ms, expected_ms) in [(125, 250), (200, 400), (1000, 500), (1, 125)] {
            delays.record(pods[0], Duration::from_millis(elapsed_ms));
            assert_eq!(delays.get(&pods), [Duration::from_millis(expected_ms), HEDGE_DELAY]);
        }
    }
}
