//! The listening sockets to which the kernel's rules send DNS, API, Ingress and Gateway traffic.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::sync::Arc;

use objects::ip::{IpFamily, PerFamily};
use socket2::{Socket, Type};

use crate::tables::DataplanePorts;
use crate::{ingress, sockets};

/// The names of a family's sockets, in the order in which processes pass them. The list is append-only.
const NAMES: [&str; 6] = ["api", "dns-udp", "dns-tcp", "http", "https", "gateway"];
/// The number of sockets that every version passes.
const MIN_SOCKETS: usize = 5;

/// Returns the names of a family's sockets in systemd's file descriptor store.
pub fn stored_names(family: IpFamily) -> [String; NAMES.len()] {
    NAMES.map(|name| match family {
        IpFamily::V4 => name.to_owned(),
        IpFamily::V6 => format!("{name}-ipv6"),
    })
}

/// The listening sockets of all families. Clones share them.
#[derive(Clone)]
pub struct DataplaneListeners {
    /// The sockets for IPv4.
    pub primary: Arc<FamilyListeners>,
    /// The sockets for IPv6.
    pub secondary: Option<Arc<FamilyListeners>>,
}

impl DataplaneListeners {
    /// Takes what [`Self::descriptors`] has returned in any version.
    ///
    /// # Errors
    /// When an IPv4 socket that every version has is missing, one is not an IP socket, or a new one cannot be bound.
    pub fn from_descriptors(descriptors: Vec<OwnedFd>) -> io::Result<Self> {
        let is_ipv6 = |socket: &Socket| local_address(socket).is_ok_and(|address| address.is_ipv6());
        let (ipv6, ipv4): (Vec<_>, Vec<_>) = descriptors.into_iter().map(Socket::from).partition(is_ipv6);
        // The supervisor binds missing IPv6 sockets if the node needs them, and reports a failure.
        let secondary = FamilyListeners::inherit(ipv6).ok().map(Arc::new);
        Ok(Self { primary: Arc::new(FamilyListeners::inherit(ipv4)?), secondary })
    }

    /// Returns the sockets of each family, IPv4 first.
    pub fn families(&self) -> impl Iterator<Item = &Arc<FamilyListeners>> {
        std::iter::once(&self.primary).chain(&self.secondary)
    }

    /// Returns the addresses to which the sockets are bound.
    pub fn gateways(&self) -> PerFamily<IpAddr> {
        self.families().map(|family| family.gateway).collect()
    }

    /// Returns all descriptors. Those of IPv6 are last.
    pub fn descriptors(&self) -> Vec<RawFd> {
        self.families().flat_map(|family| family.descriptors()).collect()
    }

    /// Duplicates the sockets that the edge process serves.
    pub fn for_edge(&self) -> io::Result<ingress::Sockets> {
        let mut listeners: Vec<[OwnedFd; 3]> = Vec::new();
        for family in self.families() {
            let [.., http, https, gateway] = &family.sockets;
            listeners.push([http.try_clone()?.into(), https.try_clone()?.into(), gateway.try_clone()?.into()]);
        }
        Ok(ingress::Sockets { listeners, dns_port: self.primary.ports.dns_udp })
    }
}

/// One socket for each of [`NAMES`], all bound to the node's gateway address in one family.
pub struct FamilyListeners {
    sockets: [Socket; NAMES.len()],
    /// The pod network's gateway address, to which the sockets are bound.
    pub gateway: IpAddr,
    /// The port numbers of the sockets.
    pub ports: DataplanePorts,
}

/// Duplicates of the [`FamilyListeners`] that are registered with the async runtime.
pub struct AsyncDataplaneListeners {
    /// Accepts connections from pods to the Kubernetes API.
    pub api: tokio::net::TcpListener,
    /// Receives DNS queries over UDP.
    pub dns_udp: tokio::net::UdpSocket,
    /// Accepts DNS connections over TCP.
    pub dns_tcp: tokio::net::TcpListener,
}

impl FamilyListeners {
    /// Binds free ports, so that a name server or a web server of the machine is never in the way.
    pub fn bind(gateway: IpAddr) -> io::Result<Self> {
        Self::complete(gateway, Vec::new())
    }

    /// Takes sockets in the order of [`NAMES`]. Further ones, which a later version may pass, are closed.
    /// Those that an earlier version lacks are bound, so that an upgrade keeps all others.
    fn inherit(sockets: Vec<Socket>) -> io::Result<Self> {
        if sockets.len() < MIN_SOCKETS {
            return Err(io::Error::other("a listening socket is missing"));
        }
        Self::complete(local_address(&sockets[0])?.ip(), sockets)
    }

    /// Keeps the `inherited` sockets that are bound to `address`, and binds the others. After a rollback, systemd still
    /// has the sockets that the earlier version does not know, even if the node's address has changed since.
    fn complete(address: IpAddr, inherited: Vec<Socket>) -> io::Result<Self> {
        let mut inherited = inherited.into_iter();
        let [api, dns_udp, dns_tcp, http, https, gateway] = NAMES.map(|name| match inherited.next() {
            Some(socket) if local_address(&socket)?.ip() == address => socket.set_nonblocking(true).map(|()| socket),
            _ if name == "dns-udp" => sockets::bound(SocketAddr::new(address, 0), Type::DGRAM, false),
            _ => sockets::listening(SocketAddr::new(address, 0)),
        });
        let sockets = [api?, dns_udp?, dns_tcp?, http?, https?, gateway?];

        let [api, dns_udp, dns_tcp, http, https, gateway] = sockets.each_ref().map(local_address);
        let ports = DataplanePorts {
            api: api?.port(),
            dns_udp: dns_udp?.port(),
            dns_tcp: dns_tcp?.port(),
            http: http?.port(),
            https: https?.port(),
            gateway: gateway?.port(),
        };
        Ok(Self { sockets, gateway: address, ports })
    }

    /// Returns the descriptors in the order of [`NAMES`].
    pub fn descriptors(&self) -> [RawFd; NAMES.len()] {
        self.sockets.each_ref().map(Socket::as_raw_fd)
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

fn local_address(socket: &Socket) -> io::Result<SocketAddr> {
    socket.local_addr()?.as_socket().ok_or_else(|| io::Error::other("a descriptor is not an IP socket"))
}

#[test]
fn the_sockets_of_another_version_keep_their_ports() {
    let old = FamilyListeners::bind([127, 0, 0, 1].into()).unwrap();
    let inherit = |count: usize, extra: Option<Socket>| {
        let copies = old.sockets[..count].iter().map(|socket| socket.try_clone().unwrap());
        DataplaneListeners::from_descriptors(copies.chain(extra).map(OwnedFd::from).collect()).map(|all| all.primary)
    };
    let elsewhere = || Some(sockets::listening(([127, 0, 0, 2], 0).into()).unwrap());

    assert_eq!(inherit(NAMES.len(), elsewhere()).unwrap().ports, old.ports, "a later version");
    assert!(inherit(MIN_SOCKETS - 1, None).is_err());
    for stale in [None, elsewhere()] {
        let upgraded = inherit(MIN_SOCKETS, stale).unwrap();
        assert_eq!(DataplanePorts { gateway: old.ports.gateway, ..upgraded.ports }, old.ports);
        std::net::TcpStream::connect((old.gateway, upgraded.ports.gateway)).expect("the new socket listens");
    }
}
