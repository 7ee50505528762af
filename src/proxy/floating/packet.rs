//! Expresses the messages of the elections as requests and replies with the fields of ARP in both families. Pure.
//!
//! A message is a broadcast request for the floating address. Its unused target hardware address holds the cluster's
//! tag and the sender's priority, and what would be the frame's padding holds the rest:
//!
//! | Packet | Sender address | Padding |
//! |---|---|---|
//! | announcement | the floating one | digest (8 bytes), interval in ms (2), 1 if new (1) |
//! | tentative announcement | unspecified | the same |
//! | probe | unspecified | 11 zero bytes |
//! | confirmation | unspecified | the same, with the priority 255 |
//! | reply to a request | the floating one | the tag |
//!
//! A message ends with a signature of all its fields: the start of an HMAC-SHA256 under the election's key.

use std::net::IpAddr;
use std::time::Duration;

use objects::ip::IpFamily;
use ring::hmac;

use super::Candidate;
use super::election::{Announcement, MAX_INTERVAL, MIN_INTERVAL, MacAddress, Message};

/// The hardware address of all machines on a link.
pub const BROADCAST: MacAddress = [0xff; 6];
/// The operation that asks for a hardware address.
pub const REQUEST: u8 = 1;
/// The operation that responds to a request.
pub const REPLY: u8 = 2;
/// No candidate has this priority.
const CONFIRMATION: u8 = u8::MAX;
/// The size of [`Packet::padding`].
pub const PADDING_BYTES: usize = 11;

/// Distinguishes the packets of this cluster from all others.
pub type Tag = [u8; 5];
/// Authenticates a message. It fits into the shortest Ethernet frame.
pub type Signature = [u8; 6];

/// A packet of ARP or of neighbour discovery.
pub struct Packet {
    /// [`REQUEST`] or [`REPLY`].
    pub operation: u8,
    /// The addresses of the machine that sent the packet.
    pub sender: (MacAddress, IpAddr),
    /// The addresses that the packet asks for, or replies to.
    pub target: (MacAddress, IpAddr),
    /// The bytes that only the machines of a cluster read.
    pub padding: [u8; PADDING_BYTES],
    /// The bytes in the place of a signature, which [`Self::is_authentic`] checks.
    pub signature: Option<Signature>,
}

impl Packet {
    /// Returns the packet with which the machine `from` broadcasts `message` about `address`.
    pub fn broadcast(tag: Tag, from: MacAddress, address: IpAddr, message: Message) -> Self {
        let mut sender = (from, IpFamily::of(address).unspecified());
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
        Self { operation: REQUEST, sender, target: (target_mac, address), padding, signature: None }
    }

    /// Signs the packet, unless `key` is empty.
    pub fn signed(self, key: &str) -> Self {
        Self { signature: self.signature_with(key), ..self }
    }

    /// Returns whether the packet was signed with `key`. That is never so for an empty key.
    pub fn is_authentic(&self, key: &str) -> bool {
        self.signature.is_some() && self.signature == self.signature_with(key)
    }

    fn signature_with(&self, key: &str) -> Option<Signature> {
        if key.is_empty() {
            return None;
        }

        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()));
        context.update(&[self.operation]);
        for (mac, address) in [self.sender, self.target] {
            context.update(&mac);
            match address {
                IpAddr::V4(address) => context.update(&address.octets()),
                IpAddr::V6(address) => context.update(&address.octets()),
            }
        }
        context.update(&self.padding);
        context.sign().as_ref().first_chunk().copied()
    }

    /// Returns the reply of the holder `from`, or `None` if this is not an ordinary request.
    pub fn reply(&self, tag: Tag, from: MacAddress) -> Option<Self> {
        let mut padding = [0; PADDING_BYTES];
        padding[..tag.len()].copy_from_slice(&tag);

        let is_ordinary = self.operation == REQUEST && self.sender.1 != self.target.1 && !self.has_tag(tag);
        is_ordinary.then_some(Self {
            operation: REPLY,
            sender: (from, self.target.1),
            target: self.sender,
            padding,
            signature: None,
        })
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
            // The frame has lost its padding.
            0 => MAX_INTERVAL,
            interval_ms => Duration::from_millis(interval_ms.into()).clamp(MIN_INTERVAL, MAX_INTERVAL),
        };
        let candidate = Candidate { priority, backends_digest: u64::from_be_bytes(digest) };
        Some(Message::Announcement(Announcement { candidate, interval, is_tentative: is_anonymous, is_new: new == 1 }))
    }
}
