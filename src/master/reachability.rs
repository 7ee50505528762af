//! Tells a closed port from a dead master: a joining master checks the peer port in both directions before anything is
//! registered, and disaster recovery is not recommended for masters that still answer on their API port.

use std::time::Duration;

/// How long a connection attempt may take. It covers a slow link and the retransmission of a lost SYN.
const CONNECT_TIMEOUT: Duration = rpc::transport::CONNECT_TIMEOUT;

/// Opens a TCP connection to `address` (`host:port`) and closes it.
///
/// # Errors
/// The reason, for a message to the user.
pub async fn connect(address: &str) -> Result<(), String> {
    match tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await {
        Ok(connected) => connected.map(drop).map_err(|error| error.to_string()),
        Err(_) => Err(format!("no response within {} s", CONNECT_TIMEOUT.as_secs())),
    }
}

/// Whether a master with a certificate of `client_issuer_pem`, that is of this cluster, serves the API at `address`.
pub async fn serves_api(client_issuer_pem: &str, address: &str) -> bool {
    let Ok(tls) = rpc::tls::api_client(client_issuer_pem, None) else { return false };
    let masters = rpc::client::Masters::new(Vec::new(), tls);
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, masters.connect_to(address)).await, Ok(Ok(_)))
}

/// The port of a `host:port`.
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
