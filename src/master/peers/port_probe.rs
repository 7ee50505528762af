//! TCP probes that distinguish a closed peer port from a dead master. A joining master checks the peer port in both
//! directions before it is registered, and disaster recovery is not recommended while other masters still serve their
//! API port.

use std::io;
use std::time::Duration;

/// Timeout for a TCP connection attempt. It covers a slow link and the retransmission of a lost SYN.
const CONNECT_TIMEOUT: Duration = rpc::transport::CONNECT_TIMEOUT;

/// Opens a TCP connection to `address` (`host:port`) and closes it.
///
/// # Errors
/// Fails if the connection is refused or times out.
pub async fn connect(address: &str) -> io::Result<()> {
    match tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await {
        Ok(connected) => connected.map(drop),
        Err(_) => {
            Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", CONNECT_TIMEOUT.as_secs())))
        }
    }
}

/// Returns whether a master of this cluster, verified against the CA `client_issuer_pem`, serves the API at `address`.
pub async fn serves_api(client_issuer_pem: &str, address: &str) -> bool {
    let Ok(tls) = rpc::tls::api_client(client_issuer_pem, None) else { return false };
    let masters = rpc::client::FailoverClient::new(Vec::new(), tls);
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, masters.connect_to(address)).await, Ok(Ok(_)))
}

/// Returns the port part of a `host:port` address.
pub fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(_, port)| port)
}

/// Describes a master that serves the API but cannot be reached on its peer port.
pub fn peer_port_closed(peer_address: &str) -> String {
    format!(
        "it answers on its API port but not on its peer port {peer_address}: open TCP port {} between the masters, in both \
         directions",
        port(peer_address)
    )
}
