//! The transport abstraction for listening and connecting. All traffic between hactl's processes uses it, so that a
//! simulation can replace TCP.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use base::dial::ATTEMPT_DELAY;
use base::tcp::KeepaliveTcpStream;
use nix::sys::socket::{setsockopt, sockopt};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

/// Timeout for the TCP connection and the TLS handshake together. It allows for distant and slow machines;
/// [`base::dial`] skips dead ones sooner.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections that wait to be accepted; `net.core.somaxconn` may lower it. All nodes of a failed
/// master connect at once, and a client that finds the queue full tries again only after a second or more.
const LISTEN_BACKLOG: u32 = 4096;

/// A bidirectional byte stream.
pub trait AsyncReadWrite: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncReadWrite for T {}

/// An open connection of any [`ByteStreamTransport`].
pub type BoxedConnection = Pin<Box<dyn AsyncReadWrite>>;

/// A way to listen for and open byte stream connections: TCP, a proxy or a simulated network.
#[async_trait::async_trait]
pub trait ByteStreamTransport: Send + Sync + 'static {
    /// Listens on `address` (`host:port`). Port 0 selects a free port.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn TransportListener>>;
    /// Opens a connection to `address` (`host:port`).
    async fn connect(&self, address: &str) -> io::Result<BoxedConnection>;
}

/// A listening socket of a [`ByteStreamTransport`].
#[async_trait::async_trait]
pub trait TransportListener: Send + Sync + 'static {
    /// Waits for the next connection, and returns it with the client's address. With a `keepalive` interval, the
    /// connection notices a dead client as [`KeepaliveTcpStream`] does.
    async fn accept(&self, keepalive: Option<Duration>) -> io::Result<(BoxedConnection, SocketAddr)>;
    /// Returns the address that the listener is bound to.
    fn local_address(&self) -> io::Result<SocketAddr>;
}

/// The TCP transport, with `TCP_NODELAY`. Outgoing connections leave keepalive to HTTP/2 pings.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpTransport;

#[async_trait::async_trait]
impl ByteStreamTransport for TcpTransport {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn TransportListener>> {
        let mut last_error = io::Error::other("the name has no address");
        for address in tokio::net::lookup_host(address).await? {
            match listen_on(address) {
                Ok(listener) => return Ok(Box::new(listener)),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn connect(&self, address: &str) -> io::Result<BoxedConnection> {
        connect_filtered(address, None).await
    }
}

/// Returns whether a connection to an address is allowed.
pub type AddressFilter = fn(std::net::IpAddr) -> bool;

/// Connects to `host:port` at an address that `filter` allows. There is one lookup, so the name cannot change between
/// the check and the connection.
pub(crate) async fn connect_filtered(address: &str, filter: Option<AddressFilter>) -> io::Result<BoxedConnection> {
    let mut addresses = Vec::from_iter(tokio::net::lookup_host(address).await?);
    addresses.retain(|address| filter.is_none_or(|is_allowed| is_allowed(address.ip())));
    let stream = connect_any(addresses).await?;
    stream.set_nodelay(true)?;
    Ok(Box::pin(stream))
}

/// Like `TcpListener::bind`, whose backlog is only 128. `[::]` serves both families, whatever `net.ipv6.bindv6only` is.
fn listen_on(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Connects to one of the addresses of a name. One that drops packets does not use up the caller's timeout.
async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempts = Vec::from_iter(addresses.into_iter().map(TcpStream::connect));
    match base::dial::first_success(attempts, |_| ATTEMPT_DELAY).await {
        Ok((_, stream)) => Ok(stream),
        Err(mut errors) => Err(errors.pop().unwrap_or_else(|| io::Error::other("the name has no address"))),
    }
}

#[async_trait::async_trait]
impl TransportListener for TcpListener {
    async fn accept(&self, keepalive: Option<Duration>) -> io::Result<(BoxedConnection, SocketAddr)> {
        let (stream, from) = TcpListener::accept(self).await?;
        if let Some(interval) = keepalive {
            let stream: BoxedConnection = Box::pin(KeepaliveTcpStream::new(stream, interval)?);
            return Ok((stream, from));
        }
        stream.set_nodelay(true)?;
        Ok((Box::pin(stream), from))
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}

/// Performs the client's TLS handshake on an open connection, and verifies the server by `name`.
///
/// # Errors
/// Fails if the name is invalid or the handshake fails.
pub async fn tls_handshake(
    stream: BoxedConnection,
    name: &str,
    config: Arc<ClientConfig>,
) -> io::Result<tokio_rustls::client::TlsStream<BoxedConnection>> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(name, stream).await
}

/// Connects. Beside the first attempt, which a slow link needs, it keeps making short ones: the kernel waits for
/// seconds between retransmissions, which would delay the end of a partition.
async fn connect_with_retries(transport: &Arc<dyn ByteStreamTransport>, address: &str) -> io::Result<BoxedConnection> {
    let retries = async {
        tokio::time::sleep(ATTEMPT_DELAY).await;
        loop {
            if let Ok(outcome) = tokio::time::timeout(ATTEMPT_DELAY, transport.connect(address)).await {
                return outcome;
            }
        }
    };
    tokio::select! {
        biased;
        outcome = transport.connect(address) => outcome,
        outcome = retries => outcome,
    }
}

/// Connects, and verifies the server by `name`.
///
/// # Errors
/// Fails if the connection or the handshake fails, and with `TimedOut` if both together take longer than `limit`.
pub async fn connect_tls(
    transport: &Arc<dyn ByteStreamTransport>,
    address: &str,
    name: &str,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> io::Result<tokio_rustls::client::TlsStream<BoxedConnection>> {
    let connected = tokio::time::timeout(limit, async {
        tls_handshake(connect_with_retries(transport, address).await?, name, config).await
    });
    match connected.await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("{address} did not respond within {limit:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_burst_of_connections_waits_to_be_accepted() {
        let listener = TcpTransport.listen("127.0.0.1:0").await.expect("a port");
        let address = listener.local_address().expect("an address");
        // A closed connection stays in the queue until it is accepted.
        for _ in 0..1000 {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            connected.expect("room in the queue").expect("a connection");
        }
    }
}
