//! Single probes and their responder.
//!
//! Every probe opens a new socket. A firewall accepts established flows, so a reused one would hide a new rule.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use objects::ip::IpFamily;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::Instant;

/// Timeout of one network probe. It covers one retransmitted SYN on a link with a round trip of 800 ms.
const TIMEOUT: Duration = Duration::from_millis(1800);
const UDP_RESEND_INTERVAL: Duration = Duration::from_millis(600);
/// An echo begins with one of these, followed by padding. They differ so that two responders cannot keep each other
/// busy.
const REQUEST: &[u8; 8] = b"hactl-rq";
const RESPONSE: &[u8; 8] = b"hactl-rs";
/// The IPv4 and UDP headers.
const IPV4_HEADER_BYTES: usize = 28;
/// The IPv6 and UDP headers.
const IPV6_HEADER_BYTES: usize = 48;
/// The size of the smallest echo, as an IPv4 packet.
pub const SMALL_PACKET_BYTES: usize = IPV4_HEADER_BYTES + REQUEST.len();
const MAX_PACKET_BYTES: usize = 65_535;
const MAX_DNS_RESPONSE_BYTES: usize = 1232;
/// A sender counts as recent for this long. It must be shorter than the failures that precede a request for the report.
const RECENT: Duration = Duration::from_secs(6);
const MAX_SENDERS: usize = 1024;
/// The pause after a socket error, such as a lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The addresses from which echo requests have arrived, with the time of the last. Clones share them.
#[derive(Clone, Default)]
pub struct RecentPingSenders(Arc<Mutex<BTreeMap<IpAddr, Instant>>>);

impl RecentPingSenders {
    fn record(&self, sender: IpAddr) {
        let mut senders = self.0.lock();
        if senders.len() < MAX_SENDERS || senders.contains_key(&sender) {
            senders.insert(sender, Instant::now());
        }
    }

    /// Returns the recent senders and forgets the others.
    pub fn recent(&self) -> Vec<String> {
        let mut senders = self.0.lock();
        senders.retain(|_, last| last.elapsed() < RECENT);
        senders.keys().map(ToString::to_string).collect()
    }
}

/// Responds to each echo request with a datagram of the same size.
pub async fn respond_udp(socket: Arc<UdpSocket>, senders: RecentPingSenders) {
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((length, sender)) if buffer[..length].starts_with(REQUEST) => {
                senders.record(sender.ip());
                buffer[..RESPONSE.len()].copy_from_slice(RESPONSE);
                // The sender notices and reports a lost response.
                let _ = socket.send_to(&buffer[..length], sender).await;
            }
            Ok(_) => {}
            Err(error) => pause_after(&error).await,
        }
    }
}

/// Accepts connections and closes them.
pub async fn respond_tcp(listener: Arc<TcpListener>) {
    loop {
        if let Err(error) = listener.accept().await {
            pause_after(&error).await;
        }
    }
}

async fn pause_after(error: &io::Error) {
    tracing::debug!(%error, "the network probe failed to receive");
    tokio::time::sleep(ERROR_PAUSE).await;
}

/// Returns the result of a probe, or `None` if it failed or timed out.
async fn attempt<T>(target: SocketAddr, probe: impl Future<Output = io::Result<T>>) -> Option<T> {
    let result = tokio::time::timeout(TIMEOUT, probe).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
    result.inspect_err(|error| tracing::debug!(%error, %target, "a network probe failed")).ok()
}

/// Sends a datagram until a response arrives, and returns at most `limit` bytes of that.
async fn exchange(target: SocketAddr, request: &[u8], limit: usize) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((IpFamily::of(target.ip()).unspecified(), 0)).await?;
    socket.connect(target).await?;
    let mut response = vec![0; limit];
    loop {
        socket.send(request).await?;
        if let Ok(received) = tokio::time::timeout(UDP_RESEND_INTERVAL, socket.recv(&mut response)).await {
            response.truncate(received?);
            return Ok(response);
        }
    }
}

/// Whether a probe echoes an IP packet of this size.
///
/// Linux sets "don't fragment" and follows ICMP "fragmentation needed", as it does for a pod. A narrow path therefore
/// passes from the second attempt on if path MTU discovery works, and keeps failing if it is a black hole.
pub async fn echo(target: SocketAddr, packet_bytes: usize) -> bool {
    let header_bytes = if target.is_ipv4() { IPV4_HEADER_BYTES } else { IPV6_HEADER_BYTES };
    let mut request = REQUEST.to_vec();
    request.resize(packet_bytes.clamp(header_bytes + REQUEST.len(), MAX_PACKET_BYTES) - header_bytes, 0);
    let response = attempt(target, exchange(target, &request, RESPONSE.len())).await;
    response.is_some_and(|response| response == RESPONSE)
}

/// Whether a TCP connection is accepted.
pub async fn connect(target: SocketAddr) -> bool {
    attempt(target, TcpStream::connect(target)).await.is_some()
}

/// Returns the response code of a DNS query over UDP, or `None` if there is no valid response.
pub async fn query(server: SocketAddr, name: &'static str, kind: RecordType) -> Option<ResponseCode> {
    let probe = async {
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(Query::query(Name::from_ascii(name).map_err(io::Error::other)?, kind));
        let request = message.to_vec().map_err(io::Error::other)?;
        let response = exchange(server, &request, MAX_DNS_RESPONSE_BYTES).await?;
        Ok::<_, io::Error>(Message::from_vec(&response).map_err(io::Error::other)?.metadata.response_code)
    };
    attempt(server, probe).await
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    async fn the_responder_echoes_requests_and_remembers_their_sender() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let target = socket.local_addr().expect("an address");
        let senders = RecentPingSenders::default();
        let responder = tokio::spawn(respond_udp(Arc::new(socket), senders.clone()));
        assert!(echo(target, SMALL_PACKET_BYTES).await);
        assert!(echo(target, 1450).await);
        assert_eq!(senders.recent(), ["127.0.0.1"]);
        responder.abort();
        assert!(responder.await.is_err());
        assert!(!echo(target, SMALL_PACKET_BYTES).await);
    }
}
