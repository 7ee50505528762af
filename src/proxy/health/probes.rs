//! Single probes and their responder.
//!
//! Every probe opens a new socket. A firewall accepts established flows, so a reused one would hide a new rule.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use objects::ip::IpFamily;
use tokio::net::{TcpStream, UdpSocket};

/// Timeout of one network probe. It covers one retransmitted SYN on a link with a round trip of 800 ms.
const TIMEOUT: Duration = Duration::from_millis(1800);
const UDP_RESEND_INTERVAL: Duration = Duration::from_millis(600);
/// The two messages of an echo differ, so that two responders cannot keep each other busy.
const REQUEST: &[u8; 8] = b"hactl-rq";
const RESPONSE: &[u8; 8] = b"hactl-rs";
const MAX_DNS_RESPONSE_BYTES: usize = 1232;
/// The pause after a socket error, such as a lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Responds to each echo request.
pub async fn respond_udp(socket: Arc<UdpSocket>) {
    let mut buffer = [0; REQUEST.len()];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((length, sender)) if buffer[..length].starts_with(REQUEST) => {
                // The sender notices and reports a lost response.
                let _ = socket.send_to(RESPONSE, sender).await;
            }
            Ok(_) => {}
            Err(error) => pause_after(&error).await,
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

/// Whether the probe behind `target` responds.
pub async fn echo(target: SocketAddr) -> bool {
    let response = attempt(target, exchange(target, REQUEST, RESPONSE.len())).await;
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
    async fn the_responder_echoes_requests() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let target = socket.local_addr().expect("an address");
        let responder = tokio::spawn(respond_udp(Arc::new(socket)));
        assert!(echo(target).await);
        responder.abort();
        assert!(responder.await.is_err());
        assert!(!echo(target).await);
    }
}
