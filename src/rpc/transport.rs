//! The transport seam: listen and connect. Everything between our own processes goes through it, so that a simulation
//! can put something else in the place of TCP.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::dial::ATTEMPT_DELAY;

/// The time for TCP and TLS together. It suits distant and slow machines; [`crate::dial`] passes over dead ones sooner.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A bidirectional byte stream.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

pub type Io = Pin<Box<dyn Duplex>>;

#[async_trait::async_trait]
pub trait Transport: Send + Sync + 'static {
    /// `address` is host:port; port 0 takes a free one.
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>>;
    async fn connect(&self, address: &str) -> io::Result<Io>;
}

#[async_trait::async_trait]
pub trait Listener: Send + Sync + 'static {
    async fn accept(&self) -> io::Result<(Io, SocketAddr)>;
    fn local_address(&self) -> io::Result<SocketAddr>;
}

/// TCP without delay, with keep-alive through hyper's pings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

#[async_trait::async_trait]
impl Transport for Tcp {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        let stream = connect_any(Vec::from_iter(tokio::net::lookup_host(address).await?)).await?;
        stream.set_nodelay(true)?;
        Ok(Box::pin(stream))
    }
}

/// Connects to one of the addresses of a name. One that drops packets does not use up the caller's timeout.
async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempts = Vec::from_iter(addresses.into_iter().map(TcpStream::connect));
    match crate::dial::first_success(attempts, |_| ATTEMPT_DELAY).await {
        Ok((_, stream)) => Ok(stream),
        Err(mut errors) => Err(errors.pop().unwrap_or_else(|| io::Error::other("the name has no address"))),
    }
}

#[async_trait::async_trait]
impl Listener for TcpListener {
    async fn accept(&self) -> io::Result<(Io, SocketAddr)> {
        let (stream, from) = TcpListener::accept(self).await?;
        stream.set_nodelay(true)?;
        Ok((Box::pin(stream), from))
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}

/// TLS on a connection that stands.
///
/// # Errors
/// The handshake's.
pub async fn secure(
    stream: Io,
    name: &str,
    config: Arc<ClientConfig>,
) -> io::Result<tokio_rustls::client::TlsStream<Io>> {
    let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
    TlsConnector::from(config).connect(name, stream).await
}

/// Connects. Beside the first attempt, which a slow link needs, it keeps making short ones: the kernel waits for seconds
/// between retransmissions, which would delay the end of a partition.
async fn connect_with_retries(transport: &Arc<dyn Transport>, address: &str) -> io::Result<Io> {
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
/// The connection's or the handshake's; `TimedOut` when both together take longer than `limit`.
pub async fn connect_tls(
    transport: &Arc<dyn Transport>,
    address: &str,
    name: &str,
    config: Arc<ClientConfig>,
    limit: Duration,
) -> io::Result<tokio_rustls::client::TlsStream<Io>> {
    let connected = tokio::time::timeout(limit, async {
        secure(connect_with_retries(transport, address).await?, name, config).await
    });
    match connected.await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("{address} did not answer within {limit:?}"))),
    }
}
