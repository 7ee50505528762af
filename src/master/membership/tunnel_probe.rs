//! Tests the UDP port of the pod network's tunnel, in both directions, between this master's node and a node that is
//! about to join.
//!
//! The joiner listens on the port with an ordinary socket. Here the kernel's tunnel has the port, so a raw socket is
//! used: it gets a copy of each packet that the firewall has let in.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use objects::ip::IpFamily;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::net::UdpSocket;

/// Payload of the UDP datagrams that test the pod network's tunnel port before a node joins.
pub const TUNNEL_PROBE: &[u8] = b"hactl tunnel probe";
/// Timeout for receiving one of the probes that the joining machine sends while its request is in flight.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The ports of VXLAN and WireGuard, as `proxy::tunnel_port` returns them.
const TUNNEL_PORTS: [u16; 2] = [8472, 51871];

/// Returns whether `address` can be the tunnel endpoint of another machine. A join token must not let its holder reach
/// other services through a master.
pub fn is_tunnel_address(address: SocketAddr) -> bool {
    let ip = address.ip();
    let is_unroutable = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    let is_special = is_unroutable || ip.is_unspecified() || ip.is_loopback() || ip.is_multicast();
    !is_special && TUNNEL_PORTS.contains(&address.port())
}

/// Sends one tunnel probe to `address`.
///
/// # Errors
/// Fails if this machine has no route there, or its own firewall rejects the datagram.
pub async fn send(address: SocketAddr) -> io::Result<()> {
    let socket = UdpSocket::bind((IpFamily::of(address.ip()).unspecified(), 0)).await?;
    socket.send_to(TUNNEL_PROBE, address).await.map(drop)
}

/// Returns whether a tunnel probe arrives at this machine within the timeout, in the family and at the port of `peer`.
///
/// # Errors
/// Fails if a raw socket cannot be used, for example without `CAP_NET_RAW`.
pub async fn arrives(peer: SocketAddr) -> io::Result<bool> {
    let socket = Socket::new(Domain::for_address(peer), Type::RAW, Some(Protocol::UDP))?;
    // Without the filter, the pods' traffic would overflow the socket's buffer.
    socket.attach_filter(&filter(IpFamily::of(peer.ip()), peer.port()))?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket.into())?;
    let receive = async {
        let mut packet = [0; 128];
        loop {
            // Other packets may have been queued before the filter was attached.
            let length = socket.recv(&mut packet).await?;
            if packet[..length].ends_with(TUNNEL_PROBE) {
                return Ok(true);
            }
        }
    };
    tokio::time::timeout(RECEIVE_TIMEOUT, receive).await.unwrap_or(Ok(false))
}

/// Returns a classic BPF program that accepts only the packets to `port` whose UDP payload starts like a probe.
fn filter(family: IpFamily, port: u16) -> [SockFilter; 7] {
    const LOAD_ZERO_HEADER_LENGTH: u16 = 0x01;
    const LOAD_IP_HEADER_LENGTH: u16 = 0xb1;
    const LOAD_U16_AFTER_IP_HEADER: u16 = 0x48;
    const LOAD_U32_AFTER_IP_HEADER: u16 = 0x40;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    // A raw IPv6 socket gets packets without their IP header.
    let load_length = if family == IpFamily::V4 { LOAD_IP_HEADER_LENGTH } else { LOAD_ZERO_HEADER_LENGTH };
    [
        SockFilter::new(load_length, 0, 0, 0),
        SockFilter::new(LOAD_U16_AFTER_IP_HEADER, 0, 0, 2),
        SockFilter::new(JUMP_IF_EQUAL, 0, 3, port.into()),
        SockFilter::new(LOAD_U32_AFTER_IP_HEADER, 0, 0, 8),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, u32::from_be_bytes(*b"hact")),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_tunnel_ports_of_other_machines_are_probed() {
        for (address, expected) in [
            ("192.0.2.7:8472", true),
            ("10.0.0.7:51871", true),
            ("[2001:db8::7]:8472", true),
            ("[fe80::1]:8472", false),
            ("[::ffff:127.0.0.1]:8472", false),
            ("192.0.2.7:53", false),
            ("127.0.0.1:8472", false),
            ("169.254.169.254:8472", false),
            ("224.0.0.1:8472", false),
        ] {
            assert_eq!(is_tunnel_address(address.parse().expect(address)), expected, "{address}");
        }
    }
}
