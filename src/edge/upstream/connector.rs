//! Opens connections to backends.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use base::tcp::KeepaliveTcpStream;
use nix::sys::socket::{setsockopt, sockopt};
use rpc::pki::PkiError;
use rpc::tls::CaBundle;
use tokio::net::TcpSocket;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use super::pool::{Connection, Server, Transport};
use crate::table::connectors;

/// Keepalive interval of connections to pods. A connection fails after about three without a response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to pods from the node's gateway address, by which NetworkPolicies recognize the edge.
pub struct Connector {
    gateways: Vec<IpAddr>,
    /// TLS to pods for HTTP/1.1 and for HTTP/2. As in ingress-nginx, their certificates are not verified.
    pods: [TlsConnector; 2],
    /// The machine's root certificates and TLS to servers outside the cluster, or why it has none.
    public: Result<(CaBundle, TlsConnector), PkiError>,
}

impl Connector {
    /// Blocks to read the machine's root certificates.
    pub fn new(gateways: Vec<IpAddr>) -> io::Result<Self> {
        let pods = connectors(Arc::unwrap_or_clone(rpc::tls::pod_client().map_err(io::Error::other)?));
        let public = CaBundle::system().and_then(|roots| Ok((roots.clone(), Arc::new(roots.client(&[])?).into())));
        Ok(Self { gateways, pods, public })
    }

    /// Returns the machine's root certificates.
    pub fn system_roots(&self) -> Option<CaBundle> {
        self.public.as_ref().ok().map(|(roots, _)| roots.clone())
    }

    /// Opens a TCP connection within `limit`. `is_public` says that the server is outside the cluster.
    pub async fn open(&self, address: SocketAddr, is_public: bool, limit: Duration) -> io::Result<KeepaliveTcpStream> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if !is_public {
            // Choose the source port at connect time. Otherwise all pods together would share one range of ports.
            setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
            let gateway = self.gateways.iter().find(|gateway| gateway.is_ipv4() == address.is_ipv4());
            let gateway = gateway.ok_or_else(|| io::Error::other("this node has no pod network in its IP family"))?;
            socket.bind(SocketAddr::new(*gateway, 0))?;
        }
        let stream = timeout(limit, socket.connect(address)).await??;
        if is_public && stream.local_addr()?.ip() == address.ip() {
            return Err(io::Error::other("it is an address of this machine"));
        }
        KeepaliveTcpStream::new(stream, KEEPALIVE_INTERVAL)
    }

    /// Connects to `address` for HTTP. `limit` is the timeout for TCP.
    pub async fn connect(&self, address: SocketAddr, transport: &Transport, limit: Duration) -> io::Result<Connection> {
        let stream = self.open(address, matches!(transport.server, Server::Public(_)), limit).await?;
        if !transport.protocol.tls {
            return Connection::start(stream, transport.clone()).await;
        }
        let version = usize::from(transport.protocol.http2);
        let handshake = match &transport.server {
            Server::Pod => self.pods[version].connect(address.ip().into(), stream),
            Server::VerifiedPod(policy) => policy.connectors[version].connect(policy.server_name.clone(), stream),
            Server::Public(name) => {
                let (_, tls) = self.public.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
                tls.connect(ServerName::try_from(name.clone()).map_err(io::Error::other)?, stream)
            }
        };
        let stream =
            timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let stream = stream.map_err(|error| io::Error::other(format!("the TLS handshake failed: {error}")))?;
        Connection::start(Box::new(stream), transport.clone()).await
    }
}
