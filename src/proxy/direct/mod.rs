//! Tests whether the link carries pod addresses to each neighbour, so that `pod-network: auto` can use the tunnel where
//! a provider filters them.
//!
//! Probes travel between the first addresses of the pod CIDRs. They are sent past the routes to pods, and received
//! before `rp_filter` applies, so either path can be tested while the other is in use.
//!
//! Two nodes may disagree on whether they share a link, as with NAT or different prefix lengths. The one without a
//! direct route sends no requests, and responds that the path is blocked.
//!
//! **Invariant:** traffic moves only to a path that has responded. A neighbour that is dead, has no running proxy or
//! does not know these probes keeps its route.

mod packet;
mod selector;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::errno::Errno;
use objects::ip::IpFamily;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use self::packet::Probe;
use self::selector::Selector;
use crate::channels::publish;
use crate::mesh::{self, Neighbours, VXLAN_PORT};
use crate::network::NodeNetworkConfig;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// Packets that wait for a dead machine's ARP response occupy the send buffer, and must not block the other probes.
const SEND_BUFFER_BYTES: usize = 4 << 20;

/// Whether each of the [`Neighbours`] on the link needs the tunnel.
pub type Choices = BTreeMap<IpAddr, bool>;

/// Probes the neighbours in one pod family, and responds to them. Clones share the channels.
#[derive(Clone)]
pub struct Prober {
    /// The input.
    pub neighbours: watch::Sender<Neighbours>,
    /// The result.
    pub choices: watch::Sender<Choices>,
    own: IpAddr,
    vni: u32,
}

impl Prober {
    /// Creates a prober without neighbours.
    pub fn new(config: &NodeNetworkConfig) -> Self {
        Self {
            neighbours: watch::Sender::default(),
            choices: watch::Sender::default(),
            own: config.subnet.network(),
            vni: mesh::vni(&config.prefix),
        }
    }

    /// Keeps the choices current. It opens its sockets once there is a neighbour.
    ///
    /// # Errors
    /// Fails if a socket does, as without `CAP_NET_RAW`. It does not return otherwise.
    pub async fn run(self) -> io::Result<()> {
        let mut neighbours = self.neighbours.subscribe();
        neighbours.wait_for(|all| !all.is_empty()).await.map_err(io::Error::other)?;
        neighbours.mark_changed();
        let sender = open_sender(self.own)?;
        let receiver = open_receiver(IpFamily::of(self.own))?;

        let mut selector = Selector::default();
        let mut rounds = tokio::time::interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut buffer = [0; 128];
        loop {
            let mut outgoing = Vec::<(IpAddr, Probe)>::new();
            tokio::select! {
                Ok(()) = neighbours.changed() => selector.set_neighbours(&neighbours.borrow_and_update()),
                _ = rounds.tick() => {
                    outgoing.extend(selector.round());
                    if let Some(choices) = selector.take_choices() {
                        publish(&self.choices, choices);
                    }
                }
                length = receiver.recv(&mut buffer) => {
                    if let Some((from, probe)) = packet::decode(&buffer[..length?], self.own) {
                        outgoing.extend(selector.receive(from, probe).map(|response| (from, response)));
                    }
                }
            }

            for (to, probe) in outgoing {
                if let Err(error) = self.send(&sender, to, probe) {
                    tracing::trace!(%error, %to, "failed to send a route probe, which counts as lost");
                }
            }
        }
    }

    fn send(&self, raw: &Socket, to: IpAddr, probe: Probe) -> io::Result<usize> {
        let neighbour = self.neighbours.borrow().get(&to).copied().ok_or(io::ErrorKind::NotFound)?;
        let inner = packet::encode(probe, self.own, to);
        let Some(address) = neighbour.address else {
            // The route leads into the tunnel. Behind NAT, no socket could bind to the tunnel's source.
            return raw.send_to(&inner, &SocketAddr::new(to, 0).into());
        };
        if !probe.is_tunnelled {
            // The kernel takes this address as the next hop, whatever the packet's destination is.
            return raw.send_to(&inner, &SocketAddr::new(address, 0).into());
        }

        let headers =
            packet::vxlan_headers(self.vni, neighbour.tunnel_source, neighbour.tunnel_endpoint, IpFamily::of(to));
        let socket = std::net::UdpSocket::bind((neighbour.tunnel_source, 0))?;
        socket.set_nonblocking(true)?;
        socket.send_to(&[headers, inner].concat(), (neighbour.tunnel_endpoint, VXLAN_PORT))
    }
}

fn open_sender(own: IpAddr) -> io::Result<Socket> {
    use nix::sys::socket::{setsockopt, sockopt};
    let domain = Domain::for_address(SocketAddr::new(own, 0));
    let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(libc::IPPROTO_RAW.into()))?;
    // A process in a user namespace cannot exceed the system's limit.
    if setsockopt(&socket, sockopt::SndBufForce, &SEND_BUFFER_BYTES).is_err() {
        socket.set_send_buffer_size(SEND_BUFFER_BYTES)?;
    }
    Ok(socket)
}

/// Opens a packet socket for all interfaces. It has the same system calls as a UDP socket.
///
/// It is bound to all protocols, because its filter then runs before the IP stack. Recent kernels serve a socket for
/// one protocol after the IP stack, which must then clone every packet. A probe arrives twice on a bridge or a bond.
fn open_receiver(family: IpFamily) -> io::Result<UdpSocket> {
    // Without a protocol, it receives nothing until it is bound.
    let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), None)?;
    socket.attach_filter(&packet::filter(family))?;
    let fd = socket.as_raw_fd();

    let enabled: libc::c_int = 1;
    let length = size_of_val(&enabled) as libc::socklen_t;
    // SAFETY: the pointer and the length are those of `enabled`.
    Errno::result(unsafe {
        libc::setsockopt(fd, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, (&raw const enabled).cast(), length)
    })?;

    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: 0,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address) as libc::socklen_t;
    // SAFETY: the pointer and the length are those of `address`.
    Errno::result(unsafe { libc::bind(fd, (&raw const address).cast(), length) })?;
    UdpSocket::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::{isolated, shell, test_network};
    use crate::mesh::Neighbour;

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_delivers_probes_on_both_paths_in_both_families() {
        let ran = isolated(async || {
            let tunnel_source = IpAddr::from([127, 0, 0, 2]);
            let tunnel_endpoint = IpAddr::from([127, 0, 0, 1]);
            let mac = mesh::hardware_address(tunnel_endpoint).map(|byte| format!("{byte:02x}")).join(":");
            let vni = mesh::vni("hbench");
            shell(&format!("ip link set lo up; ip link add t0 up address {mac} type vxlan id {vni} dstport 8472"))?;

            for address in [tunnel_endpoint, IpAddr::from(std::net::Ipv6Addr::LOCALHOST)] {
                let prober = Prober::new(&test_network(IpFamily::of(address)));
                let own = prober.own;
                let neighbour =
                    Neighbour { address: Some(address), tunnel_source, tunnel_endpoint, is_tunnelled: false };
                publish(&prober.neighbours, Neighbours::from([(own, neighbour)]));
                let receiver = open_receiver(IpFamily::of(own))?;
                for is_tunnelled in [false, true] {
                    let probe = Probe { is_response: false, is_tunnelled, is_blocked: true, token: 7 };
                    prober.send(&open_sender(own)?, own, probe)?;
                    let mut buffer = [0; 128];
                    let length = tokio::time::timeout(Duration::from_secs(60), receiver.recv(&mut buffer)).await??;
                    assert_eq!(packet::decode(&buffer[..length], own), Some((own, probe)));
                    assert_eq!(packet::decode(&buffer[..length - 1], own), None);
                }
            }
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
