//! Sends and receives the messages of the elections as ARP packets (RFC 826 and RFC 5227).
//!
//! A message is a broadcast request for the floating address. Its unused target hardware address holds the cluster's
//! tag and the sender's priority, and what would be the frame's padding holds the rest:
//!
//! | Packet | Sender address | Padding |
//! |---|---|---|
//! | announcement | the floating one | digest (8 bytes); not in older versions: interval in ms (2), 1 if new (1) |
//! | tentative announcement | 0.0.0.0 | the same |
//! | probe | 0.0.0.0 | 11 zero bytes |
//! | confirmation | 0.0.0.0 | the same, with the priority 255 |
//! | reply to a request | the floating one | the tag |

use std::io::{self, Read as _};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::sys::socket::LinkAddr;
use socket2::{Domain, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

use super::Candidate;
use super::election::{Announcement, MAX_INTERVAL, MIN_INTERVAL, MacAddress, Message};

/// The EtherType, followed by the ARP header for IPv4 over Ethernet up to the low byte of the operation.
const ARP: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
/// No candidate has this priority.
const CONFIRMATION: u8 = u8::MAX;
const PADDING_BYTES: usize = 11;

/// Distinguishes the packets of this cluster from all others.
pub type Tag = [u8; 5];

/// An ARP packet for IPv4 over Ethernet.
pub struct Packet {
    operation: u8,
    /// The addresses of the machine that sent the packet.
    pub sender: (MacAddress, Ipv4Addr),
    /// The addresses that the packet asks for, or replies to.
    pub target: (MacAddress, Ipv4Addr),
    padding: [u8; PADDING_BYTES],
}

impl Packet {
    /// Returns the packet with which the machine `from` broadcasts `message` about `address`.
    pub fn broadcast(tag: Tag, from: MacAddress, address: Ipv4Addr, message: Message) -> Self {
        let mut sender = (from, Ipv4Addr::UNSPECIFIED);
        let mut padding = [0; PADDING_BYTES];
        let priority = match message {
            Message::Probe(priority) => priority,
            Message::Confirmation => Some(CONFIRMATION),
            Message::Announcement(Announcement { candidate, interval, is_tentative, is_new }) => {
                if !is_tentative {
                    sender.1 = address;
                }
                padding[..8].copy_from_slice(&candidate.backends_digest.to_be_bytes());
                padding[8..10].copy_from_slice(&(interval.as_millis() as u16).to_be_bytes());
                padding[10] = u8::from(is_new);
                Some(candidate.priority)
            }
        };

        let [a, b, c, d, e] = tag;
        let target_mac = priority.map_or([0; 6], |priority| [a, b, c, d, e, priority]);
        Self { operation: REQUEST, sender, target: (target_mac, address), padding }
    }

    /// Returns the reply of the holder `from`, or `None` if this is not an ordinary request.
    pub fn reply(&self, tag: Tag, from: MacAddress) -> Option<Self> {
        let mut padding = [0; PADDING_BYTES];
        padding[..tag.len()].copy_from_slice(&tag);

        let is_ordinary = self.operation == REQUEST && self.sender.1 != self.target.1 && !self.has_tag(tag);
        is_ordinary.then_some(Self { operation: REPLY, sender: (from, self.target.1), target: self.sender, padding })
    }

    /// Returns whether the packet is marked as one of this cluster.
    pub fn has_tag(&self, tag: Tag) -> bool {
        if self.operation == REQUEST { self.target.0.starts_with(&tag) } else { self.padding.starts_with(&tag) }
    }

    /// Returns the message about the target address, if the packet is one.
    pub fn message(&self, tag: Tag) -> Option<Message> {
        let is_anonymous = self.sender.1.is_unspecified();
        if self.operation != REQUEST || !(is_anonymous || self.sender.1 == self.target.1) {
            return None;
        }
        if !self.has_tag(tag) {
            return is_anonymous.then_some(Message::Probe(None));
        }

        let priority = self.target.0[5];
        let [digest @ .., high, low, new] = self.padding;
        let interval = match u16::from_be_bytes([high, low]) {
            0 if is_anonymous && priority == CONFIRMATION => return Some(Message::Confirmation),
            0 if is_anonymous => return Some(Message::Probe(Some(priority))),
            0 => MAX_INTERVAL,
            interval_ms => Duration::from_millis(interval_ms.into()).clamp(MIN_INTERVAL, MAX_INTERVAL),
        };
        let candidate = Candidate { priority, backends_digest: u64::from_be_bytes(digest) };
        Some(Message::Announcement(Announcement { candidate, interval, is_tentative: is_anonymous, is_new: new == 1 }))
    }

    /// Returns the Ethernet frame.
    pub fn encode(&self) -> Vec<u8> {
        let to = if self.operation == REPLY { self.target.0 } else { [0xff; 6] };
        [
            &to[..],
            &self.sender.0,
            &ARP,
            &[self.operation],
            &self.sender.0,
            &self.sender.1.octets(),
            &self.target.0,
            &self.target.1.octets(),
            &self.padding,
        ]
        .concat()
    }

    /// Parses an Ethernet frame. Missing padding counts as zeros.
    pub fn decode(frame: &[u8]) -> Option<Self> {
        let (&operation, rest) = frame.get(12..)?.strip_prefix(&ARP)?.split_first()?;
        let party = |at: usize| {
            Some((*rest.get(at..)?.first_chunk::<6>()?, Ipv4Addr::from(*rest.get(at + 6..)?.first_chunk::<4>()?)))
        };
        let padding = std::array::from_fn(|at| rest.get(20 + at).copied().unwrap_or_default());
        Some(Self { operation, sender: party(0)?, target: party(10)?, padding })
    }
}

/// A packet socket for the ARP packets of one interface.
pub struct ArpSocket(AsyncFd<Socket>);

impl ArpSocket {
    /// Opens the socket, which needs `CAP_NET_RAW`.
    pub fn open(link: LinkAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(0x0806_u16.to_be()).into()))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &link)?;
        // SAFETY: the socket owns its descriptor, and keeps it until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(socket) }?))
    }

    /// Sends a packet without waiting. Fails if the interface is down or its queue is full.
    pub fn send(&self, packet: &Packet) -> io::Result<usize> {
        self.0.get_ref().send(&packet.encode())
    }

    /// Waits for the next frame. Returns `None` if it is malformed, or the interface went down.
    pub async fn receive(&self) -> Option<Packet> {
        let mut frame = [0; 64];
        let length = self.0.async_io(Interest::READABLE, |mut socket| socket.read(&mut frame)).await.ok()?;
        Packet::decode(frame.get(..length)?)
    }
}
