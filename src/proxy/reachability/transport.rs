//! The sockets and the wire format of the failure detector.
//!
//! A message is a sequence of big-endian 64-bit words, of which the first is its type. A request, a response and a ping
//! continue with the probed node's id and a nonce, and an alert with the ids of nodes. Unknown types are ignored.
//! The messages of a sample continue with its sequence number plus a secret offset, and with zeros if full-sized. No
//! response is larger than its request.
//!
//! The nonce is the time of sending plus a secret offset, so a response needs no record of its request. Each
//! node has another offset, so only the receiver of a request can respond to it, and only for itself.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use nix::sys::socket::{setsockopt, sockopt};
use ring::hmac;
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::watch;

use super::detector::{Input, MAX_ALERTED_NODES, Output};
use super::peer::{MAX_RTT, NodeId, Probe, Response};
use super::sampler::{Part, Sample};
use super::{PORT, TRANSLATED_PORT};

const REQUEST: u64 = 1;
const RESPONSE: u64 = 2;
const ALERT: u64 = 3;
/// The response of a node whose pods are starting after a reboot.
const STARTING: u64 = 4;
const SMALL_REQUEST: u64 = 5;
const SMALL_RESPONSE: u64 = 6;
const LARGE_REQUEST: u64 = 7;
const LARGE_RECEIPT: u64 = 8;
const LARGE_RESPONSE: u64 = 9;
/// The size of a full-sized packet until the pods' MTU is known. Every path carries it.
pub const MIN_MTU: u32 = 576;
const MAX_PACKET_BYTES: usize = 65_535;
/// The IPv4 and UDP headers.
const IPV4_OVERHEAD_BYTES: usize = 28;
/// The IPv6 and UDP headers.
const IPV6_OVERHEAD_BYTES: usize = 48;
/// A pod that never becomes Ready must not keep traffic from the node's other pods for longer.
const STARTING_TIMEOUT: Duration = Duration::from_secs(120);
/// The ICMP header of an echo request, without its checksum. The identifier is arbitrary.
const PING_HEADER: u64 = 0x0800_0000_6861_0000;
/// Replies to pings have no IP options, because the requests have none.
const IP_HEADER_BYTES: usize = 20;
const MAX_MESSAGE_BYTES: usize = 8 * (1 + MAX_ALERTED_NODES);
const MAX_CONNECTIONS: usize = 512;
/// Packets that wait for a dead machine's ARP response occupy the send buffer, and must not block the other probes. The
/// receive buffer must hold the requests that all nodes send after an alert.
const BUFFER_BYTES: usize = 4 << 20;

/// Sends probes and alerts, and responds to the requests of other nodes.
pub struct Transport {
    local: SocketAddr,
    udp: UdpSocket,
    /// The socket for samples over IPv6.
    secondary: Option<UdpSocket>,
    buffers: [Vec<u8>; 2],
    /// The size of a full-sized IP packet, in bytes.
    pub mtu: u32,
    /// A raw socket, which has the same system calls.
    icmp: UdpSocket,
    connections: FuturesUnordered<BoxFuture<'static, Option<Input>>>,
    started: Instant,
    secret: hmac::Key,
    is_starting: watch::Receiver<bool>,
}

impl Transport {
    /// Binds to `local`. The port is not shared with a previous dataplane, because each would
    /// receive responses for the other.
    ///
    /// # Errors
    /// If the address does not exist, the port is in use, or the process lacks `CAP_NET_RAW`.
    pub fn bind(local: SocketAddr, is_starting: watch::Receiver<bool>) -> io::Result<Self> {
        let udp = open(local, Type::DGRAM, Protocol::UDP)?;
        let icmp = open(local, Type::RAW, Protocol::ICMPV4)?;

        // Only echo replies (type 0) pass, so that pods which ping their gateway do not fill the socket.
        SockRef::from(&icmp).attach_filter(&[
            SockFilter::new((libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16, 0, 0, IP_HEADER_BYTES as u32),
            SockFilter::new((libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16, 0, 1, 0),
            SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, u32::MAX),
            SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0),
        ])?;

        Ok(Self {
            local,
            udp,
            secondary: None,
            buffers: [vec![0; MAX_PACKET_BYTES], vec![0; MAX_PACKET_BYTES]],
            mtu: MIN_MTU,
            icmp,
            connections: FuturesUnordered::new(),
            started: Instant::now(),
            secret: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            is_starting,
        })
    }

    /// Binds to the IPv6 address `gateway`, unless that has succeeded before. The address may appear late.
    pub fn bind_secondary(&mut self, gateway: IpAddr) {
        if self.secondary.is_none() {
            match open(SocketAddr::new(gateway, PORT), Type::DGRAM, Protocol::UDP) {
                Ok(socket) => self.secondary = Some(socket),
                Err(error) => tracing::trace!(%error, %gateway, "failed to listen for samples"),
            }
        }
    }

    /// Sends without waiting. A packet that cannot be sent, for example without a route, counts as lost.
    ///
    /// # Errors
    /// If this node's own address no longer exists, so that silence says nothing about other nodes.
    pub fn send(&mut self, output: Output) -> io::Result<()> {
        let is_sent = match output {
            Output::Probe { to, id, probe } => self.probe(to, id, probe),
            Output::Sample { to, sample } => self.sample(to, sample),
            Output::Alert { to, mut nodes } => {
                nodes.insert(0, ALERT);
                send_words(&self.udp, &nodes, SocketAddr::new(to, TRANSLATED_PORT));
                send_words(&self.udp, &nodes, SocketAddr::new(to, PORT))
            }
        };
        if !is_sent
            && let Err(error) = std::net::UdpSocket::bind((self.local.ip(), 0))
            && error.kind() == io::ErrorKind::AddrNotAvailable
        {
            return Err(error);
        }
        Ok(())
    }

    /// Handles one packet or finished connection, and returns what it means for the detector. Cancel-safe.
    ///
    /// # Errors
    /// If a socket fails.
    pub async fn receive(&mut self) -> io::Result<Option<Input>> {
        let [datagram, secondary_datagram] = &mut self.buffers;
        let mut packet = [0; MAX_MESSAGE_BYTES];
        tokio::select! {
            received = self.udp.recv_from(datagram) => {
                let (length, sender) = received?;
                Ok(self.handle_datagram(&self.buffers[0][..length], sender))
            }
            Some(received) = receive_from(self.secondary.as_ref(), secondary_datagram) => {
                let (length, sender) = received?;
                Ok(self.handle_sample(&self.buffers[1][..length], sender))
            }
            received = self.icmp.recv_from(&mut packet) => {
                let (length, _) = received?;
                Ok(self.handle_ping_reply(&packet[..length]))
            }
            Some(input) = self.connections.next() => Ok(input),
        }
    }

    fn probe(&mut self, to: IpAddr, id: NodeId, probe: Probe) -> bool {
        let nonce = self.nonce(id);
        if probe == Probe::Full {
            let target = SocketAddr::new(to, TRANSLATED_PORT);
            send_words(&self.udp, &[REQUEST, id, nonce], target);
            send_words(&self.icmp, &ping(id, nonce), target);
            if self.connections.len() < MAX_CONNECTIONS {
                self.connections.push(Box::pin(probe_listener(self.local.ip(), target, id)));
            }
        }
        send_words(&self.udp, &[REQUEST, id, nonce], SocketAddr::new(to, PORT))
    }

    fn socket_for(&self, address: IpAddr) -> Option<&UdpSocket> {
        if address.is_ipv4() { Some(&self.udp) } else { self.secondary.as_ref() }
    }

    /// Linux sets "don't fragment" and follows ICMP "fragmentation needed", as it does for a pod. A narrow path
    /// therefore passes if path MTU discovery works, and keeps failing if it is a black hole.
    fn sample(&self, to: IpAddr, sample: Sample) -> bool {
        let Some(socket) = self.socket_for(to) else { return false };
        let target = SocketAddr::new(to, if sample.is_translated { TRANSLATED_PORT } else { PORT });
        let overhead = if to.is_ipv4() { IPV4_OVERHEAD_BYTES } else { IPV6_OVERHEAD_BYTES };
        let length = MAX_PACKET_BYTES.min(self.mtu as usize).saturating_sub(overhead);
        let token = self.sample_offset(to).wrapping_add(sample.sequence);
        send_padded(socket, &[LARGE_REQUEST, token], length, target);
        send_words(socket, &[SMALL_REQUEST, token], target)
    }

    fn handle_sample(&self, bytes: &[u8], sender: SocketAddr) -> Option<Input> {
        let socket = self.socket_for(sender.ip())?;
        let [kind, token] = *decode(bytes).first_chunk::<2>()?;
        let part = match kind {
            SMALL_REQUEST => {
                send_words(socket, &[SMALL_RESPONSE, token], sender);
                return None;
            }
            LARGE_REQUEST if bytes.len() >= MAX_MESSAGE_BYTES => {
                send_padded(socket, &[LARGE_RESPONSE, token], bytes.len(), sender);
                send_words(socket, &[LARGE_RECEIPT, token], sender);
                return None;
            }
            SMALL_RESPONSE => Part::Small,
            LARGE_RECEIPT => Part::Receipt,
            LARGE_RESPONSE => Part::Large,
            _ => return None,
        };
        let sequence = token.wrapping_sub(self.sample_offset(sender.ip()));
        Some(Input::Sample { from: sender.ip(), sequence, part })
    }

    fn handle_datagram(&self, bytes: &[u8], sender: SocketAddr) -> Option<Input> {
        match decode(bytes).as_slice() {
            [REQUEST, id, nonce, ..] => {
                let is_starting = *self.is_starting.borrow() && self.started.elapsed() < STARTING_TIMEOUT;
                let kind = if is_starting { STARTING } else { RESPONSE };
                send_words(&self.udp, &[kind, *id, *nonce], sender);
                Some(Input::Request(sender.ip()))
            }
            [RESPONSE, id, nonce, ..] => self.response(*id, Response::Echo, *nonce),
            [STARTING, id, nonce, ..] => self.response(*id, Response::Starting, *nonce),
            [ALERT, nodes @ ..] => Some(Input::Alert(nodes.to_vec())),
            _ => self.handle_sample(bytes, sender),
        }
    }

    fn handle_ping_reply(&self, packet: &[u8]) -> Option<Input> {
        match decode(packet.get(IP_HEADER_BYTES..)?).as_slice() {
            [_, id, nonce] => self.response(*id, Response::Ping, *nonce),
            _ => None,
        }
    }

    fn offset(&self, peer: &[u8]) -> u64 {
        let tag = hmac::sign(&self.secret, peer);
        u64::from_be_bytes(std::array::from_fn(|index| tag.as_ref()[index]))
    }

    fn sample_offset(&self, peer: IpAddr) -> u64 {
        match peer {
            IpAddr::V4(peer) => self.offset(&peer.octets()),
            IpAddr::V6(peer) => self.offset(&peer.octets()),
        }
    }

    fn nonce(&self, id: NodeId) -> u64 {
        self.offset(&id.to_be_bytes()).wrapping_add(self.started.elapsed().as_micros() as u64)
    }

    /// Returns `None` for a nonce that cannot have been sent to the node `id`.
    fn response(&self, id: NodeId, response: Response, nonce: u64) -> Option<Input> {
        let rtt = Duration::from_micros(self.nonce(id).wrapping_sub(nonce));
        (rtt <= self.started.elapsed()).then_some(Input::Response { id, response, rtt })
    }
}

fn open(local: SocketAddr, kind: Type, protocol: Protocol) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(local), kind.nonblocking(), Some(protocol))?;
    socket.bind(&local.into())?;

    // A process in a user namespace cannot exceed the system's limits.
    if setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES).is_err() {
        socket.set_send_buffer_size(BUFFER_BYTES)?;
    }
    if setsockopt(&socket, sockopt::RcvBufForce, &BUFFER_BYTES).is_err() {
        socket.set_recv_buffer_size(BUFFER_BYTES)?;
    }
    UdpSocket::from_std(socket.into())
}

async fn receive_from(socket: Option<&UdpSocket>, buffer: &mut [u8]) -> Option<io::Result<(usize, SocketAddr)>> {
    Some(socket?.recv_from(buffer).await)
}

/// Returns whether the kernel took the message.
fn send_words(socket: &UdpSocket, words: &[u64], target: SocketAddr) -> bool {
    send_padded(socket, words, 0, target)
}

/// Like [`send_words`], with zeros up to `length` bytes.
fn send_padded(socket: &UdpSocket, words: &[u64], length: usize, target: SocketAddr) -> bool {
    let header = Vec::from_iter(words.iter().flat_map(|word| word.to_be_bytes()));
    let mut bytes = vec![0; length.max(header.len())];
    bytes[..header.len()].copy_from_slice(&header);
    let sent = SockRef::from(socket).send_to(&bytes, &target.into());
    sent.inspect_err(|error| tracing::trace!(%error, %target, "failed to send a reachability message")).is_ok()
}

fn decode(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks::<8>().0.iter().take(MAX_MESSAGE_BYTES / 8).copied().map(u64::from_be_bytes).collect()
}

/// Returns an ICMP echo request. The one's complement sum of RFC 1071 equals the sum modulo 0xffff.
fn ping(id: NodeId, nonce: u64) -> [u64; 3] {
    let sum: u64 = [PING_HEADER, id, nonce].iter().map(|word| word % 0xffff).sum();
    let checksum = 0xffff - sum % 0xffff;
    [PING_HEADER | (checksum << 32), id, nonce]
}

async fn probe_listener(local: IpAddr, target: SocketAddr, id: NodeId) -> Option<Input> {
    let started = Instant::now();
    let response = match tokio::time::timeout(MAX_RTT, connect(local, target)).await {
        Ok(Ok(())) => Response::Accepted,
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Response::Refused,
        _ => return None,
    };
    Some(Input::Response { id, response, rtt: started.elapsed() })
}

async fn connect(local: IpAddr, target: SocketAddr) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    // Closing with a reset leaves no socket in TIME_WAIT.
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    socket.bind(SocketAddr::new(local, 0))?;
    socket.connect(target).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes the transport's own address until each expected response has arrived in time.
    async fn expect(transport: &mut Transport, mut expected: Vec<Response>) {
        let mut probes = tokio::time::interval(MAX_RTT);
        let deadline = Instant::now() + Duration::from_secs(60);
        let to = transport.local.ip();
        while !expected.is_empty() {
            assert!(Instant::now() < deadline, "missing: {expected:?}");
            tokio::select! {
                _ = probes.tick() => transport.send(Output::Probe { to, id: 7, probe: Probe::Full }).unwrap(),
                input = transport.receive() => {
                    if let Some(Input::Response { id: 7, response, rtt }) = input.unwrap() {
                        expected.retain(|missing| *missing != response || rtt > MAX_RTT);
                    }
                }
            }
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn real_sockets_yield_every_kind_of_response() {
        let ran = crate::bench::isolated(async || {
            assert!(std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status()?.success());
            let (_, is_starting) = watch::channel(true);
            let mut transport = Transport::bind(SocketAddr::from(([127, 0, 0, 1], PORT)), is_starting)?;
            expect(&mut transport, vec![Response::Starting]).await;

            transport.started -= STARTING_TIMEOUT;
            expect(&mut transport, vec![Response::Echo, Response::Ping, Response::Refused]).await;

            let _listener = crate::sockets::tcp(SocketAddr::new(transport.local.ip(), TRANSLATED_PORT))?;
            expect(&mut transport, vec![Response::Accepted]).await;

            transport.mtu = 1450;
            let sample = Sample { id: 7, sequence: 9, is_translated: false };
            let secondary = IpAddr::from(std::net::Ipv6Addr::LOCALHOST);
            transport.bind_secondary(secondary);
            for to in [transport.local.ip(), secondary] {
                transport.send(Output::Sample { to, sample })?;
                let mut missing = vec![Part::Small, Part::Receipt, Part::Large];
                while !missing.is_empty() {
                    let input = tokio::time::timeout(Duration::from_secs(60), transport.receive()).await.unwrap()?;
                    if let Some(Input::Sample { from, sequence: 9, part }) = input {
                        assert_eq!(from, to);
                        missing.retain(|other| *other != part);
                    }
                }
            }

            assert_eq!(transport.handle_datagram(&RESPONSE.to_be_bytes(), transport.local), None);
            // What another node has received does not let it respond for this one.
            for forged in [0, transport.nonce(8), transport.sample_offset(secondary)] {
                assert_eq!(transport.response(7, Response::Starting, forged), None);
            }
            Ok(())
        });
        ran.unwrap_or_else(|error| panic!("{error}"));
    }
}
