//! Encodes the packets about IPv4 addresses as ARP (RFC 826 and RFC 5227). Pure.

use std::net::{IpAddr, Ipv4Addr};

use super::packet::{BROADCAST, PADDING_BYTES, Packet, REPLY, REQUEST};

/// The EtherType, followed by the ARP header for IPv4 over Ethernet up to the low byte of the operation.
const ARP: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];

/// Returns the Ethernet frame of a packet with the IP addresses `sender` and `target`.
pub fn encode(packet: &Packet, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let to = if packet.operation == REPLY { packet.target.0 } else { BROADCAST };
    [
        &to[..],
        &packet.sender.0,
        &ARP,
        &[packet.operation],
        &packet.sender.0,
        &sender.octets(),
        &packet.target.0,
        &target.octets(),
        &packet.padding,
        &packet.signature.unwrap_or_default(),
    ]
    .concat()
}

/// Parses an Ethernet frame. Missing padding counts as zeros.
pub fn decode(frame: &[u8]) -> Option<Packet> {
    let (&operation, rest) = frame.get(12..)?.strip_prefix(&ARP)?.split_first()?;
    // Other operations change no client's cache, and may pass a provider's filter, so they must not claim an address.
    if operation != REQUEST && operation != REPLY {
        return None;
    }

    let party = |at: usize| {
        Some((*rest.get(at..)?.first_chunk::<6>()?, IpAddr::from(*rest.get(at + 6..)?.first_chunk::<4>()?)))
    };
    let padding = std::array::from_fn(|at| rest.get(20 + at).copied().unwrap_or_default());
    let sender = party(0)?;

    // A signature does not count in a frame that another machine has copied it into.
    let is_from_sender = frame.get(6..)?.starts_with(&sender.0);
    let trailer = rest.get(20 + PADDING_BYTES..).unwrap_or_default();
    let signature = if is_from_sender { trailer.first_chunk().copied() } else { None };
    Some(Packet { operation, sender, target: party(10)?, padding, signature })
}
