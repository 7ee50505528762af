//! Sends ICMP echo requests to the pods of other nodes, so that the leader can tell a silent kubelet from a dead
//! machine.
//!
//! The pod's kernel responds, so the result does not depend on the application or its ports. NetworkPolicies let these
//! packets pass. A reply does not show that the pod serves; `pod::probe::remote` checks that.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rpc::pb;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

/// Number of echo requests per address. They are spaced by the timeout, which tolerates both packet loss and slow
/// links.
const ATTEMPTS: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;

/// Reports for each target whether any of its addresses responds. Takes at most 900 ms.
///
/// A target that this machine could not try, for example because it has no route, gets no result.
///
/// # Errors
/// If the routing table cannot be read or a raw socket cannot be used, which needs `CAP_NET_RAW`.
pub async fn ping(targets: &[pb::PingTarget]) -> io::Result<Vec<pb::PingResult>> {
    let routes = Routes::read().await?;
    let mut addresses: Vec<(Ipv4Addr, &str)> = Vec::new();
    for target in targets {
        let is_routed = |address: &Ipv4Addr| routes.lead_to(target, *address);
        let parsed = target.addresses.iter().filter_map(|address| address.parse().ok());
        addresses.extend(parsed.filter(is_routed).map(|address| (address, target.node.as_str())));
    }
    let socket = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4))?;
    // Tokio has no raw socket type, but this one issues the same system calls.
    let socket = UdpSocket::from_std(socket.into())?;
    socket.writable().await?;
    let request = echo_request(rand::random());
    let mut reachable: BTreeMap<&str, bool> = BTreeMap::new();
    for _ in 0..ATTEMPTS {
        for (address, node) in &addresses {
            // A packet that could not be sent says nothing about the target.
            if socket.try_send_to(&request, (*address, 0).into()).is_ok() {
                reachable.entry(node).or_insert(false);
            }
        }
        let deadline = tokio::time::Instant::now() + ATTEMPT_TIMEOUT;
        let mut packet = [0; 128];
        while !addresses.is_empty()
            && let Ok(received) = tokio::time::timeout_at(deadline, socket.recv_from(&mut packet)).await
        {
            let (length, sender) = received?;
            if is_reply(&packet[..length], &request) {
                let responders = addresses.iter().filter(|(address, _)| IpAddr::V4(*address) == sender.ip());
                reachable.extend(responders.map(|(_, node)| (*node, true)));
                addresses.retain(|(_, node)| reachable.get(node) != Some(&true));
            }
        }
    }
    Ok(reachable
        .into_iter()
        .map(|(node, reachable)| pb::PingResult { node: node.to_owned(), reachable, serving: None })
        .collect())
}

/// The networks and masks to which this machine has a route other than the default one.
pub struct Routes(Vec<(Ipv4Addr, Ipv4Addr)>);

impl Routes {
    /// Reads the kernel's routing table.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub async fn read() -> io::Result<Self> {
        let table = tokio::fs::read_to_string("/proc/thread-self/net/route").await?;
        Ok(Self(specific_routes(&table)))
    }

    /// Returns whether a packet for this address of the target can be expected to arrive there.
    pub fn lead_to(&self, target: &pb::PingTarget, address: Ipv4Addr) -> bool {
        target.allow_default_route || self.0.iter().any(|(network, mask)| address & *mask == *network)
    }
}

/// Parses `/proc/net/route` into networks and masks, without the default route.
fn specific_routes(table: &str) -> Vec<(Ipv4Addr, Ipv4Addr)> {
    let route = |line: &str| {
        let column = |index| u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok();
        let network = column(1)?;
        let mask = column(7).filter(|mask| *mask != 0)?;
        Some((network.to_ne_bytes().into(), mask.to_ne_bytes().into()))
    };
    table.lines().filter_map(route).collect()
}

/// Builds an echo request without payload (RFC 792). `token` fills the identifier and sequence number.
fn echo_request(token: [u8; 4]) -> [u8; 8] {
    let mut packet = [ECHO_REQUEST, 0, 0, 0, token[0], token[1], token[2], token[3]];
    let sum: u32 = packet.chunks_exact(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !((folded + (folded >> 16)) as u16);
    packet[2..4].copy_from_slice(&checksum.to_be_bytes());
    packet
}

/// Whether an IPv4 packet is the reply to `request`. A raw socket receives all of the machine's ICMP traffic.
fn is_reply(packet: &[u8], request: &[u8; 8]) -> bool {
    let header_length = packet.first().map_or(0, |first| usize::from(first & 0x0f) * 4);
    packet.get(header_length..header_length + 8).is_some_and(|icmp| icmp[0] == ECHO_REPLY && icmp[4..] == request[4..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_are_reachable_unreachable_or_not_tried() {
        let test = || {
            // A network namespace of this thread, with one link on which nobody responds.
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("tests run as root");
            let script = "ip link set lo up; ip link add eth0 up type veth peer name eth1; ip link set eth1 up
                          ip address add 192.0.2.1/24 dev eth0; ip route add default via 192.0.2.254";
            assert!(std::process::Command::new("sh").args(["-ec", script]).status().expect("sh").success());
            let target = |node: &str, addresses: &[&str], allow_default_route| pb::PingTarget {
                node: node.into(),
                addresses: addresses.iter().map(ToString::to_string).collect(),
                allow_default_route,
                ..Default::default()
            };
            let targets = [
                target("alive", &["192.0.2.7", "not an address", "192.0.2.1"], false),
                target("dead", &["192.0.2.8"], false),
                target("dead behind the gateway", &["198.51.100.1"], true),
                target("no route", &["198.51.100.2"], false),
            ];
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(ping(&targets)).expect("a raw socket")
        };
        let results = std::thread::spawn(test).join().expect("no panic");
        let results = Vec::from_iter(results.iter().map(|result| (result.node.as_str(), result.reachable)));
        assert_eq!(results, [("alive", true), ("dead", false), ("dead behind the gateway", false)]);
    }
}
