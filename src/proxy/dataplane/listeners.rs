//! The listening sockets to which the kernel's rules send DNS, API and Ingress traffic.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};

use socket2::{Socket, Type};

use crate::tables::DataplanePorts;
use crate::{ingress, sockets};

/// The names of the sockets, in the order in which they are passed between processes. Names and order must never
/// change.
pub const NAMES: [&str; 5] = ["api", "dns-udp", "dns-tcp", "http", "https"];

/// One socket for each of [`NAMES`], all bound to the node's gateway address.
pub struct DataplaneListeners {
    sockets: [Socket; 5],
    /// The pod network's gateway address, to which the sockets are bound.
    pub gateway: IpAddr,
    /// The port numbers of the sockets.
    pub ports: DataplanePorts,
}

/// Duplicates of the [`DataplaneListeners`] that are registered with the async runtime.
pub struct AsyncDataplaneListeners {
    /// Accepts connections from pods to the Kubernetes API.
    pub api: tokio::net::TcpListener,
    /// Receives DNS queries over UDP.
    pub dns_udp: tokio::net::UdpSocket,
    /// Accepts DNS connections over TCP.
    pub dns_tcp: tokio::net::TcpListener,
}

impl DataplaneListeners {
    /// Binds free ports, so that a name server or a web server of the machine is never in the way.
    pub fn bind(gateway: IpAddr) -> io::Result<Self> {
        let address = SocketAddr::new(gateway, 0);
        let bind = |name| match name {
            "dns-udp" => sockets::bound(address, Type::DGRAM, false).map(OwnedFd::from),
            _ => sockets::listening(address).map(OwnedFd::from),
        };
        Self::from_descriptors(NAMES.into_iter().map(bind).collect::<io::Result<_>>()?)
    }

    /// Takes descriptors in the order of [`NAMES`]. Further ones, which a later version may pass, are closed.
    ///
    /// # Errors
    /// When one is missing or is not an IP socket.
    pub fn from_descriptors(descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let sockets = Vec::from_iter(descriptors.into_iter().take(NAMES.len()).map(Socket::from));
        let sockets: [Socket; 5] = sockets.try_into().map_err(|_| io::Error::other("a listening socket is missing"))?;
        let [api, dns_udp, dns_tcp, http, https] = sockets.each_ref().map(|socket| {
            socket.set_nonblocking(true)?;
            socket.local_addr()?.as_socket().ok_or_else(|| io::Error::other("a descriptor is not an IP socket"))
        });
        let api = api?;
        let ports = DataplanePorts {
            api: api.port(),
            dns_udp: dns_udp?.port(),
            dns_tcp: dns_tcp?.port(),
            http: http?.port(),
            https: https?.port(),
        };
        Ok(Self { sockets, gateway: api.ip(), ports })
    }

    /// Returns the descriptors in the order of [`NAMES`].
    pub fn descriptors(&self) -> [RawFd; 5] {
        self.sockets.each_ref().map(Socket::as_raw_fd)
    }

    /// Duplicates the sockets that the edge process serves.
    pub fn for_edge(&self) -> io::Result<ingress::Sockets> {
        let [.., http, https] = &self.sockets;
        Ok(ingress::Sockets {
            http: http.try_clone()?.into(),
            https: https.try_clone()?.into(),
            dns_port: self.ports.dns_udp,
        })
    }

    /// Duplicates the sockets that the dataplane serves itself.
    pub fn to_async(&self) -> io::Result<AsyncDataplaneListeners> {
        let [api, dns_udp, dns_tcp, ..] = &self.sockets;
        let tcp = |socket: &Socket| tokio::net::TcpListener::from_std(socket.try_clone()?.into());
        Ok(AsyncDataplaneListeners {
            api: tcp(api)?,
            dns_udp: tokio::net::UdpSocket::from_std(dns_udp.try_clone()?.into())?,
            dns_tcp: tcp(dns_tcp)?,
        })
    }
}
