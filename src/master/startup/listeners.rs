//! Binds the API port and the peer port.

use std::sync::Arc;

use rpc::transport::{ByteStreamTransport, TcpTransport};

use crate::Error;
use crate::config::{Config, ListenerConnectionLimits};
use crate::pki::trust::CertificateManager;
use crate::server::listeners::{API, PEER, TlsListener};

/// The socket addresses to which a running master's ports are bound.
#[derive(Clone, Copy, Debug)]
pub struct ListenAddresses {
    /// Local address of the API port.
    pub api: std::net::SocketAddr,
    /// Local address of the peer port.
    pub peer: std::net::SocketAddr,
}

/// The two ports of a master, bound but not served yet.
pub struct Listeners {
    pub api: TlsListener,
    pub peer: TlsListener,
    pub addresses: ListenAddresses,
}

impl Listeners {
    /// Binds both ports.
    ///
    /// # Errors
    /// Fails if an address is in use or does not belong to this machine.
    pub async fn bind(config: &Config, trust: &CertificateManager) -> Result<Self, Error> {
        let transport: Arc<dyn ByteStreamTransport> = Arc::new(TcpTransport);

        let tls = trust.api_server.clone();
        let limits = config.current_port_limits();
        let api = TlsListener::bind(&transport, API, &config.listen_api, tls, trust.identifier.clone(), limits).await?;

        let tls = trust.peer_server.clone();
        let limits = Arc::new(ListenerConnectionLimits::for_peer_port);
        let peer =
            TlsListener::bind(&transport, PEER, &config.listen_peer, tls, trust.identifier.clone(), limits).await?;

        let unknown = |source| Error::File { path: "the port's own address".into(), source };
        let addresses =
            ListenAddresses { api: api.address().map_err(unknown)?, peer: peer.address().map_err(unknown)? };
        Ok(Self { api, peer, addresses })
    }

    /// Replaces port 0 in the advertised addresses with the ports that were bound.
    pub fn fill_in_advertised_ports(&self, config: &mut Config) {
        let fill = |address: &mut String, port: u16| {
            if let Some(host) = address.strip_suffix(":0") {
                *address = format!("{host}:{port}");
            }
        };
        fill(&mut config.advertise_api, self.addresses.api.port());
        fill(&mut config.advertise_peer, self.addresses.peer.port());
    }
}
