//! Aborts TCP connections through sock_diag(7), like `ss --kill`, which drops the bytes in their send queues.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use rtnetlink::sys::Socket;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
/// Size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// Size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The states in which a socket may still send data: ESTABLISHED, SYN_SENT, FIN_WAIT1, CLOSE_WAIT, LAST_ACK, CLOSING.
const SENDING_STATES: u32 = (1 << 1) | (1 << 2) | (1 << 4) | (1 << 8) | (1 << 9) | (1 << 11);

/// An `inet_diag_sockid`: the local and remote port, the local and remote address, the interface and a cookie.
type SocketId = [u8; 48];

/// Aborts this network namespace's connections to `peer`, and returns their number. Does not wait for the network.
///
/// # Errors
/// Fails without `CAP_NET_ADMIN`, or if the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
pub fn destroy(peer: SocketAddr) -> io::Result<usize> {
    let netlink = Socket::new(libc::NETLINK_SOCK_DIAG)?;
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let mut count = 0;
    // An IPv6 socket can have an IPv4 peer.
    for family in [libc::AF_INET, libc::AF_INET6] {
        for id in call(&netlink, &request(SOCK_DIAG_BY_FAMILY, libc::NLM_F_DUMP, family, &[0; 48]))? {
            if peer_of(family, &id)? != peer {
                continue;
            }
            match call(&netlink, &request(SOCK_DESTROY, libc::NLM_F_ACK, family, &id)) {
                Ok(_) => count += 1,
                // The connection has ended since the listing.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESTALE)) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(count)
}

/// Tries [`destroy`] on a loopback connection, which also loads the kernel's modules for it.
///
/// # Errors
/// Fails if the connection was not aborted.
pub fn check_support() -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let stream = TcpStream::connect(listener.local_addr()?)?;
    match destroy(stream.peer_addr()?)? {
        0 => Err(io::ErrorKind::Unsupported.into()),
        _ => Ok(()),
    }
}

fn peer_of(family: i32, id: &SocketId) -> io::Result<SocketAddr> {
    let address = match family {
        libc::AF_INET => IpAddr::from(field::<4>(id, 20)?),
        _ => IpAddr::from(field::<16>(id, 20)?),
    };
    Ok(SocketAddr::new(address.to_canonical(), u16::from_be_bytes(field(id, 2)?)))
}

fn request(kind: u16, flags: i32, family: i32, id: &SocketId) -> Vec<u8> {
    let mut bytes = REQUEST_BYTES.to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes());
    bytes.resize(HEADER_BYTES, 0);
    bytes.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    bytes.extend(SENDING_STATES.to_ne_bytes());
    bytes.extend_from_slice(id);
    bytes
}

/// Sends a request, and returns the sockets in its response.
fn call(netlink: &Socket, request: &[u8]) -> io::Result<Vec<SocketId>> {
    netlink.send(request, 0)?;
    let mut ids: Vec<SocketId> = Vec::new();
    loop {
        let (bytes, _) = netlink.recv_from_full()?;
        let mut offset = 0;
        while offset < bytes.len() {
            let length = u32::from_ne_bytes(field(&bytes, offset)?) as usize;
            let kind = u16::from_ne_bytes(field(&bytes, offset + 4)?);
            if matches!(i32::from(kind), libc::NLMSG_DONE | libc::NLMSG_ERROR) {
                let code = i32::from_ne_bytes(field(&bytes, offset + HEADER_BYTES)?);
                return if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(ids) };
            }
            ids.push(field(&bytes, offset + HEADER_BYTES + 4)?);
            offset += length.max(HEADER_BYTES).next_multiple_of(4);
        }
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    let found = bytes.get(offset..).and_then(|rest| rest.first_chunk::<N>());
    found.copied().ok_or_else(|| io::Error::other("truncated sock_diag message"))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_the_connections_to_the_peer_are_aborted() {
        check_support().expect("supported");
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listeners = [address; 2].map(|address| TcpListener::bind(address).expect("bound"));
            let peers = listeners.each_ref().map(|listener| listener.local_addr().expect("an address"));
            let streams = peers.map(|peer| TcpStream::connect(peer).expect("connected"));
            assert_eq!(destroy(peers[0]).expect("destroyed"), 1);
            assert_eq!(streams.map(|mut stream| stream.write_all(b"x").is_ok()), [false, true]);
        }
    }
}
