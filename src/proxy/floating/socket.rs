//! Sends and receives the packets of the elections on an interface, below the host's firewall.

use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;

use nix::sys::socket::LinkAddr;
use objects::ip::IpFamily;
use socket2::{Domain, SockFilter, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

use super::packet::Packet;
use super::{arp, ndp};

const MAX_FRAME_BYTES: usize = 1514;

/// Returns the Ethernet frame of a packet, or `None` if its addresses are of different families.
pub fn encode(packet: &Packet) -> Option<Vec<u8>> {
    match (packet.sender.1, packet.target.1) {
        (IpAddr::V4(sender), IpAddr::V4(target)) => Some(arp::encode(packet, sender, target)),
        (IpAddr::V6(sender), IpAddr::V6(target)) => Some(ndp::encode(packet, sender, target)),
        _ => None,
    }
}

/// Parses an Ethernet frame of either family.
pub fn decode(frame: &[u8]) -> Option<Packet> {
    arp::decode(frame).or_else(|| ndp::decode(frame))
}

/// A packet socket for the ARP or the neighbour discovery of one interface.
pub struct PacketSocket(AsyncFd<Socket>);

impl PacketSocket {
    /// Opens the socket, which needs `CAP_NET_RAW`.
    pub fn open(link: LinkAddr, family: IpFamily) -> io::Result<Self> {
        let ether_type = match family {
            IpFamily::V4 => libc::ETH_P_ARP as u16,
            IpFamily::V6 => libc::ETH_P_IPV6 as u16,
        };
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(ether_type.to_be()).into()))?;
        if family == IpFamily::V6 {
            socket.attach_filter(&neighbour_discovery_filter())?;
        }
        nix::sys::socket::bind(socket.as_raw_fd(), &link)?;
        // SAFETY: the socket owns its descriptor, and keeps it until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(socket) }?))
    }

    /// Sends a packet without waiting. Fails if the interface is down or its queue is full.
    pub fn send(&self, packet: &Packet) -> io::Result<usize> {
        let frame = encode(packet).ok_or(io::ErrorKind::InvalidInput)?;
        self.0.get_ref().send(&frame)
    }

    /// Waits for the next frame. Returns `None` if it is malformed, or the interface went down.
    pub async fn receive(&self) -> Option<Packet> {
        let mut frame = [0; MAX_FRAME_BYTES];
        let length = self.0.async_io(Interest::READABLE, |mut socket| socket.read(&mut frame)).await.ok()?;
        decode(frame.get(..length)?)
    }
}

/// Returns the BPF program that keeps all other IPv6 traffic out of the socket's queue.
fn neighbour_discovery_filter() -> [SockFilter; 7] {
    use libc::{BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    let load = |size: u32, offset: usize| SockFilter::new((BPF_LD | BPF_ABS | size) as u16, 0, 0, offset as u32);
    let skip =
        |value: u32, if_equal, otherwise| SockFilter::new((BPF_JMP | BPF_JEQ) as u16, if_equal, otherwise, value);
    let keep = |bytes: usize| SockFilter::new(BPF_RET as u16, 0, 0, bytes as u32);
    [
        load(BPF_H, ndp::NEXT_HEADER_OFFSET),
        skip(u16::from_be_bytes(ndp::ON_LINK_ICMP).into(), 0, 4),
        load(BPF_B, ndp::ICMP_OFFSET),
        skip(ndp::SOLICITATION.into(), 1, 0),
        skip(ndp::ADVERTISEMENT.into(), 0, 1),
        keep(MAX_FRAME_BYTES),
        keep(0),
    ]
}
