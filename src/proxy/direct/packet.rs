//! The wire format of a probe: a whole IP packet with a UDP datagram, optionally inside VXLAN.
//!
//! The payload is a byte of flags, a zero byte and a 64-bit token. Unknown flags and further bytes are ignored.

use std::net::IpAddr;

use objects::ip::IpFamily;
use socket2::SockFilter;

use crate::mesh::hardware_address;
use crate::reachability::PORT;

const UDP: u8 = 17;
const HOP_LIMIT: u8 = 64;
const DATAGRAM_BYTES: u8 = 18;
/// The offset from which a BPF program loads a packet's Ethernet type.
const ETHER_TYPE_OFFSET: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL) as u32;

/// A request or its response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Whether it responds to a request, whose path it takes and whose token it repeats.
    pub is_response: bool,
    /// Whether it travels through the tunnel.
    pub is_tunnelled: bool,
    /// Whether the sender finds the direct path blocked.
    pub is_blocked: bool,
    /// The requester's secret for this neighbour.
    pub token: u64,
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Returns the checksum of RFC 1071 for an even number of bytes. It is never zero.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum: u32 = bytes.as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    (0xffff - (sum % 0xffff) as u16).to_be_bytes()
}

/// Returns the IP packet of a probe between two addresses of one family.
pub fn encode(probe: Probe, from: IpAddr, to: IpAddr) -> Vec<u8> {
    let addresses = [octets(from), octets(to)].concat();
    let flags = u8::from(probe.is_response) | (u8::from(probe.is_tunnelled) << 1) | (u8::from(probe.is_blocked) << 2);
    let mut datagram = PORT.to_be_bytes().repeat(2);
    datagram.extend([0, DATAGRAM_BYTES, 0, 0, flags, 0]);
    datagram.extend(probe.token.to_be_bytes());
    let sum = checksum(&[&addresses[..], &[0, UDP, 0, DATAGRAM_BYTES][..], &datagram[..]].concat());
    datagram[6..8].copy_from_slice(&sum);

    let mut packet = match from {
        IpAddr::V4(_) => vec![0x45, 0, 0, 20 + DATAGRAM_BYTES, 0, 0, 0, 0, HOP_LIMIT, UDP, 0, 0],
        IpAddr::V6(_) => vec![0x60, 0, 0, 0, 0, DATAGRAM_BYTES, UDP, HOP_LIMIT],
    };
    packet.extend(addresses);
    if from.is_ipv4() {
        let sum = checksum(&packet);
        packet[10..12].copy_from_slice(&sum);
    }
    packet.extend(datagram);
    packet
}

/// Returns the sender and the probe of an IP packet, or `None` unless it is a probe for the address `own`.
pub fn decode(packet: &[u8], own: IpAddr) -> Option<(IpAddr, Probe)> {
    let (from, rest) = match own {
        IpAddr::V4(_) => packet.get(12..)?.split_first_chunk::<4>().map(|(from, rest)| (IpAddr::from(*from), rest))?,
        IpAddr::V6(_) => packet.get(8..)?.split_first_chunk::<16>().map(|(from, rest)| (IpAddr::from(*from), rest))?,
    };
    let datagram = rest.strip_prefix(octets(own).as_slice())?;
    let flags = *datagram.get(8)?;
    let token = u64::from_be_bytes(*datagram.get(10..)?.first_chunk::<8>()?);
    let probe = Probe { is_response: flags & 1 != 0, is_tunnelled: flags & 2 != 0, is_blocked: flags & 4 != 0, token };
    Some((from, probe))
}

/// Returns the Ethernet type of a family's packets.
fn ether_type(family: IpFamily) -> u16 {
    match family {
        IpFamily::V4 => libc::ETH_P_IP as u16,
        IpFamily::V6 => libc::ETH_P_IPV6 as u16,
    }
}

/// Returns the VXLAN and Ethernet headers for an IP packet of `family` between two machines.
pub fn vxlan_headers(vni: u32, from: IpAddr, to: IpAddr, family: IpFamily) -> Vec<u8> {
    let mut headers: Vec<u8> = vec![8, 0, 0, 0];
    headers.extend((vni << 8).to_be_bytes());
    headers.extend(hardware_address(to));
    headers.extend(hardware_address(from));
    headers.extend(ether_type(family).to_be_bytes());
    headers
}

/// Returns the BPF program that passes only UDP to the probes' port from an address that ends in 0, as no pod's does.
pub fn filter(family: IpFamily) -> [SockFilter; 10] {
    use libc::{BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
    let load = |size: u32, ipv4_offset: u32, ipv6_offset: u32| {
        let offset = if family == IpFamily::V4 { ipv4_offset } else { ipv6_offset };
        SockFilter::new((BPF_LD | BPF_ABS | size) as u16, 0, 0, offset)
    };
    let skip_unless = |value: u32, count: u8| SockFilter::new((BPF_JMP | BPF_JEQ) as u16, 0, count, value);
    let keep = |bytes: u32| SockFilter::new(BPF_RET as u16, 0, 0, bytes);
    [
        load(BPF_H, ETHER_TYPE_OFFSET, ETHER_TYPE_OFFSET),
        skip_unless(ether_type(family).into(), 7),
        load(BPF_B, 9, 6),
        skip_unless(UDP.into(), 5),
        load(BPF_B, 15, 23),
        skip_unless(0, 3),
        load(BPF_H, 22, 42),
        skip_unless(PORT.into(), 1),
        keep(u32::MAX),
        keep(0),
    ]
}
