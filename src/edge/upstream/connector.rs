//! Opens connections to backends.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::tcp::KeepaliveTcpStream;
use nix::sys::socket::{setsockopt, sockopt};
use rpc::pki::PkiError;
use tokio::net::TcpSocket;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::pool::{Connection, Transport};

/// Keepalive interval of connections to pods. A connection fails after about three without a response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to pods from the node's gateway address, by which NetworkPolicies recognize the edge.
pub struct Connector {
    gateway: IpAddr,
    /// TLS to pods for HTTP/1.1 and for HTTP/2. As in ingress-nginx, their certificates are not verified.
    pods: [TlsConnector; 2],
    /// TLS to servers outside the cluster, or why the machine has no root certificates.
    public: Result<TlsConnector, PkiError>,
}

impl Connector {
    /// Blocks to read the machine's root certificates.
    pub fn new(gateway: IpAddr) -> io::Result<Self> {
        let http1 = rpc::tls::pod_client().map_err(io::Error::other)?;
        let mut http2 = Arc::unwrap_or_clone(rpc::tls::pod_client().map_err(io::Error::other)?);
        http2.alpn_protocols = vec![b"h2".to_vec()];

        let public = rpc::tls::web_client().map(|config| Arc::new(config).into());
        Ok(Self { gateway, pods: [http1.into(), Arc::new(http2).into()], public })
    }

    /// Connects to `address`. `limit` is the timeout for TCP.
    pub async fn connect(&self, address: SocketAddr, transport: &Transport, limit: Duration) -> io::Result<Connection> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if transport.public_name.is_none() {
            // Choose the source port at connect time. Otherwise all pods together would share one range of ports.
            setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
            socket.bind(SocketAddr::new(self.gateway, 0))?;
        }
        let stream = timeout(limit, socket.connect(address)).await??;
        if transport.public_name.is_some() && stream.local_addr()?.ip() == address.ip() {
            return Err(io::Error::other("it is an address of this machine"));
        }

        let stream = KeepaliveTcpStream::new(stream, KEEPALIVE_INTERVAL)?;
        if !transport.protocol.tls {
            return Connection::start(stream, transport.clone()).await;
        }
        let handshake = match &transport.public_name {
            None => self.pods[usize::from(transport.protocol.http2)].connect(address.ip().into(), stream),
            Some(name) => {
                let tls = self.public.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
                tls.connect(ServerName::try_from(name.clone()).map_err(io::Error::other)?, stream)
            }
        };
        let stream =
            timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let stream = stream.map_err(|error| io::Error::other(format!("the TLS handshake failed: {error}")))?;
        Connection::start(Box::new(stream), transport.clone()).await
    }
}
