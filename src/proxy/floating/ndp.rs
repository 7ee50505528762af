//! Encodes the packets about IPv6 addresses as neighbour discovery (RFC 4861). Pure.
//!
//! | Packet | Message |
//! |---|---|
//! | announcement | unsolicited advertisement to all nodes, which overrides their caches |
//! | request without a sender address | solicitation for duplicate address detection (RFC 4862) |
//! | reply | solicited advertisement, or an unsolicited one if the request had no sender address |
//!
//! An option, which other machines ignore, holds the operation, the target hardware address and the padding. A second
//! one holds the signature.

use std::net::Ipv6Addr;

use super::election::MacAddress;
use super::packet::{BROADCAST, PADDING_BYTES, Packet, REPLY, REQUEST};

/// The offset in a frame of the IPv6 next header, which the hop limit follows.
pub const NEXT_HEADER_OFFSET: usize = 20;
/// ICMPv6 with the hop limit 255, which proves that no router has forwarded the packet.
pub const ON_LINK_ICMP: [u8; 2] = [58, 255];
/// The offset in a frame of the ICMPv6 message, which begins with its type.
pub const ICMP_OFFSET: usize = 54;
/// The ICMPv6 type of a neighbour solicitation.
pub const SOLICITATION: u8 = 135;
/// The ICMPv6 type of a neighbour advertisement.
pub const ADVERTISEMENT: u8 = 136;

const ETHER_TYPE: [u8; 2] = [0x86, 0xdd];
const ALL_NODES: (MacAddress, Ipv6Addr) = ([0x33, 0x33, 0, 0, 0, 1], Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1));
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;
/// The type of the option with the target's hardware address, and its length in units of 8 bytes.
const TARGET_MAC_OPTION: [u8; 2] = [2, 1];
/// The same for the option of the elections. RFC 4727 reserves the type for experiments.
const ELECTION_OPTION: [u8; 2] = [253, 3];
/// The same for the signature.
const SIGNATURE_OPTION: [u8; 2] = [254, 1];

/// Returns the multicast group to which solicitations for `address` are sent (RFC 4291, section 2.7.1).
pub fn solicited_node_group(address: Ipv6Addr) -> Ipv6Addr {
    let [.., high, low] = address.segments();
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | high, low)
}

/// Returns the Ethernet frame of a packet with the IP addresses `sender` and `target`.
pub fn encode(packet: &Packet, sender: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let from = packet.sender.0;
    let header =
        |kind: u8, flags: u8, about: Ipv6Addr| [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &about.octets()].concat();
    let advertisement = |flags: u8| [&header(ADVERTISEMENT, flags, sender)[..], &TARGET_MAC_OPTION, &from].concat();

    let (to, start) = if sender.is_unspecified() {
        // The frame is broadcast, so that an election does not depend on what a switch has learned about the group.
        ((BROADCAST, solicited_node_group(target)), header(SOLICITATION, 0, target))
    } else if packet.operation == REPLY && !target.is_unspecified() {
        ((packet.target.0, target), advertisement(SOLICITED | OVERRIDE))
    } else {
        (ALL_NODES, advertisement(OVERRIDE))
    };

    let mut icmp =
        [&start[..], &ELECTION_OPTION, &[packet.operation], &packet.target.0, &packet.padding, &[0; 4]].concat();
    if let Some(signature) = packet.signature {
        icmp.extend(SIGNATURE_OPTION);
        icmp.extend(signature);
    }
    let sum = checksum(sender, to.1, &icmp);
    icmp[2..4].copy_from_slice(&sum.to_be_bytes());

    let version = [0x60, 0, 0, 0];
    let length = (icmp.len() as u16).to_be_bytes();
    [&to.0[..], &from, &ETHER_TYPE, &version, &length, &ON_LINK_ICMP, &sender.octets(), &to.1.octets(), &icmp].concat()
}

/// Parses an Ethernet frame. Returns `None` unless it is an intact solicitation or advertisement from this link.
pub fn decode(frame: &[u8]) -> Option<Packet> {
    let from: MacAddress = field(frame, 6)?;
    let length = usize::from(u16::from_be_bytes(field(frame, 18)?));
    let source = Ipv6Addr::from(field::<16>(frame, 22)?);
    let destination = Ipv6Addr::from(field::<16>(frame, 38)?);
    let icmp = frame.get(ICMP_OFFSET..ICMP_OFFSET + length)?;
    let is_on_link = field::<2>(frame, 12)? == ETHER_TYPE && field::<2>(frame, NEXT_HEADER_OFFSET)? == ON_LINK_ICMP;
    if !is_on_link || source.is_multicast() || checksum(source, destination, icmp) != 0 {
        return None;
    }

    let about = Ipv6Addr::from(field::<16>(icmp, 8)?);
    let options = icmp.get(24..)?;
    let option = find_option(options, ELECTION_OPTION)?;
    let signature = field(find_option(options, SIGNATURE_OPTION)?, 0);
    let target_mac = field(option, 1).unwrap_or([0; 6]);
    let padding = field(option, 7).unwrap_or([0; PADDING_BYTES]);
    let packet = |operation: u8, sender: Ipv6Addr, target: Ipv6Addr| Packet {
        operation,
        sender: (from, sender.into()),
        target: (target_mac, target.into()),
        padding,
        signature,
    };
    match field::<2>(icmp, 0)? {
        [SOLICITATION, 0] => Some(packet(REQUEST, source, about)),
        [ADVERTISEMENT, 0] if option.first() == Some(&REQUEST) => Some(packet(REQUEST, about, about)),
        [ADVERTISEMENT, 0] => Some(packet(REPLY, about, destination)),
        _ => None,
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Returns the value of an option, which is empty if it is absent, or `None` if any option is malformed.
fn find_option(mut options: &[u8], header: [u8; 2]) -> Option<&[u8]> {
    let mut value: &[u8] = &[];
    while !options.is_empty() {
        let units = options.get(1).copied().filter(|units| *units != 0)?;
        let (option, rest) = options.split_at_checked(8 * usize::from(units))?;
        value = option.strip_prefix(&header).unwrap_or(value);
        options = rest;
    }
    Some(value)
}

/// Returns the checksum of RFC 4443, section 2.3. It is 0 for a message that contains its correct checksum.
fn checksum(source: Ipv6Addr, destination: Ipv6Addr, icmp: &[u8]) -> u16 {
    let words = icmp.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let addresses = source.segments().into_iter().chain(destination.segments());
    let pseudo_header = addresses.chain([icmp.len() as u16, u16::from(ON_LINK_ICMP[0])]);
    !pseudo_header.chain(words).fold(0_u16, |sum, word| {
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    })
}
