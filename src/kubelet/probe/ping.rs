//! Sends ICMP echo requests to the pods of other nodes, so that the leader can tell a silent kubelet from a dead
//! machine.
//!
//! The pod's kernel responds, so the result does not depend on the application or its ports. NetworkPolicies let these
//! packets pass. A reply does not show that the pod serves; `remote` checks that.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use ipnet::IpNet;
use objects::ip::IpFamily;
use rpc::pb;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

/// Number of echo requests per address. They are spaced by the timeout, which tolerates both packet loss and slow
/// links.
const ATTEMPTS: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(300);

/// The numbers in which ICMP (RFC 792) and ICMPv6 (RFC 4443) differ.
struct Icmp {
    domain: Domain,
    protocol: Protocol,
    echo_request: u8,
    echo_reply: u8,
}

impl Icmp {
    fn of(family: IpFamily) -> Self {
        match family {
            IpFamily::V4 => Self { domain: Domain::IPV4, protocol: Protocol::ICMPV4, echo_request: 8, echo_reply: 0 },
            IpFamily::V6 => {
                Self { domain: Domain::IPV6, protocol: Protocol::ICMPV6, echo_request: 128, echo_reply: 129 }
            }
        }
    }
}

/// Reports for each target whether any of its addresses responds. Takes at most 900 ms.
///
/// A target that this machine could not try, for example because it has no route, gets no result.
///
/// # Errors
/// If the routing table cannot be read or a raw socket cannot be used, which needs `CAP_NET_RAW`.
pub async fn ping(targets: &[pb::PingTarget]) -> io::Result<Vec<pb::PingResult>> {
    let routes = Routes::read().await?;
    let primary = ping_family(IpFamily::V4, targets, &routes);
    let secondary = ping_family(IpFamily::V6, targets, &routes);
    let gateway = async {
        if targets.iter().any(|target| target.check_gateway) { ping_gateway(&routes).await } else { Ok(false) }
    };
    let (primary, secondary, gateway) = tokio::join!(primary, secondary, gateway);
    let gateway_responds = gateway?;
    let mut reachable = primary?;
    // The kernel may lack IPv6.
    let secondary = secondary.inspect_err(|error| tracing::warn!(%error, "failed to send ICMPv6 echo requests"));
    for (node, has_responded) in secondary.unwrap_or_default() {
        *reachable.entry(node).or_default() |= has_responded;
    }
    let results = reachable.into_iter();
    Ok(results
        .map(|(node, reachable)| pb::PingResult {
            node: node.to_owned(),
            reachable,
            gateway_responds,
            ..Default::default()
        })
        .collect())
}

/// Returns whether a default gateway responds, which shows that this machine's own link works.
async fn ping_gateway(routes: &Routes) -> io::Result<bool> {
    let addresses = routes.gateways.iter().map(ToString::to_string).collect();
    let targets = [pb::PingTarget { addresses, allow_default_route: true, ..Default::default() }];
    let results = ping_family(IpFamily::V4, &targets, routes).await?;
    Ok(results.values().any(|has_responded| *has_responded))
}

/// Pings the targets' addresses of one family. Returns, by node name, whether one has responded.
async fn ping_family<'a>(
    family: IpFamily,
    targets: &'a [pb::PingTarget],
    routes: &Routes,
) -> io::Result<BTreeMap<&'a str, bool>> {
    let mut addresses: Vec<(IpAddr, &str)> = Vec::new();
    for target in targets {
        let is_routed = |address: &IpAddr| IpFamily::of(*address) == family && routes.lead_to(target, *address);
        let parsed = target.addresses.iter().filter_map(|address| address.parse().ok());
        addresses.extend(parsed.filter(is_routed).map(|address| (address, target.node.as_str())));
    }
    if addresses.is_empty() {
        return Ok(BTreeMap::new());
    }

    let icmp = Icmp::of(family);
    let socket = Socket::new(icmp.domain, Type::RAW.nonblocking(), Some(icmp.protocol))?;
    // Tokio has no raw socket type, but this one issues the same system calls.
    let socket = UdpSocket::from_std(socket.into())?;
    socket.writable().await?;
    let request = echo_request(family, rand::random());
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
            if is_reply(family, &packet[..length], &request) {
                let responders = addresses.iter().filter(|(address, _)| *address == sender.ip());
                reachable.extend(responders.map(|(_, node)| (*node, true)));
                addresses.retain(|(_, node)| reachable.get(node) != Some(&true));
            }
        }
    }
    Ok(reachable)
}

/// This machine's routing table.
pub struct Routes {
    /// The destinations of all routes other than the default ones.
    networks: Vec<IpNet>,
    /// The next hops of the IPv4 default routes.
    gateways: Vec<Ipv4Addr>,
}

impl Routes {
    /// Reads the kernel's routing table.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub async fn read() -> io::Result<Self> {
        let ipv4 = tokio::fs::read_to_string("/proc/thread-self/net/route").await?;
        let ipv6 = match tokio::fs::read_to_string("/proc/thread-self/net/ipv6_route").await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            table => table?,
        };
        let networks = ipv4.lines().filter_map(parse_ipv4_route).chain(ipv6.lines().filter_map(parse_ipv6_route));
        Ok(Self {
            networks: networks.filter(|network| network.prefix_len() > 0).collect(),
            gateways: ipv4.lines().filter_map(parse_default_gateway).collect(),
        })
    }

    /// Returns whether a packet for this address of the target can be expected to arrive there.
    pub fn lead_to(&self, target: &pb::PingTarget, address: IpAddr) -> bool {
        target.allow_default_route || self.networks.iter().any(|network| network.contains(&address))
    }
}

/// Returns the destination of a line of `/proc/net/route`.
fn parse_ipv4_route(line: &str) -> Option<IpNet> {
    let network = parse_ipv4_column(line, 1)?;
    let mask = parse_ipv4_column(line, 7)?;
    IpNet::with_netmask(network.into(), mask.into()).ok()
}

/// Returns the next hop of a line of `/proc/net/route`, if it is a default route and has one.
fn parse_default_gateway(line: &str) -> Option<Ipv4Addr> {
    let gateway = parse_ipv4_column(line, 2)?;
    (parse_ipv4_route(line)?.prefix_len() == 0 && !gateway.is_unspecified()).then_some(gateway)
}

fn parse_ipv4_column(line: &str, index: usize) -> Option<Ipv4Addr> {
    let value = u32::from_str_radix(line.split_whitespace().nth(index)?, 16).ok()?;
    Some(Ipv4Addr::from(value.to_ne_bytes()))
}

/// Returns the destination of a line of `/proc/net/ipv6_route`.
fn parse_ipv6_route(line: &str) -> Option<IpNet> {
    let mut columns = line.split_whitespace();
    let network = Ipv6Addr::from_bits(u128::from_str_radix(columns.next()?, 16).ok()?);
    IpNet::new(network.into(), u8::from_str_radix(columns.next()?, 16).ok()?).ok()
}

/// Builds an echo request without payload. `token` fills the identifier and sequence number. For ICMPv6, the kernel
/// replaces the checksum.
fn echo_request(family: IpFamily, token: [u8; 4]) -> [u8; 8] {
    let mut packet = [Icmp::of(family).echo_request, 0, 0, 0, token[0], token[1], token[2], token[3]];
    let sum: u32 = packet.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !((folded + (folded >> 16)) as u16);
    packet[2..4].copy_from_slice(&checksum.to_be_bytes());
    packet
}

/// Whether a packet is the reply to `request`. A raw socket receives all of the machine's ICMP traffic.
fn is_reply(family: IpFamily, packet: &[u8], request: &[u8; 8]) -> bool {
    let header_length = match family {
        IpFamily::V4 => packet.first().map_or(0, |first| usize::from(first & 0x0f) * 4),
        // The socket omits the IPv6 header.
        IpFamily::V6 => 0,
    };
    let reply = Icmp::of(family).echo_reply;
    packet.get(header_length..header_length + 8).is_some_and(|icmp| icmp[0] == reply && icmp[4..] == request[4..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_the_next_hop_of_a_default_route_is_a_witness() {
        for (change, expected) in [
            ("ip route add default via 192.0.2.254; ip address add 192.0.2.254/32 dev lo", true),
            ("ip route add default via 192.0.2.254", false),
            ("ip route add 198.51.100.0/24 via 192.0.2.254; ip address add 192.0.2.254/32 dev lo", false),
        ] {
            let test = move || {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this test needs root");
                let script = format!(
                    "ip link set lo up; ip link add eth0 up type veth peer name eth1; ip link set eth1 up
                     ip address add 192.0.2.1/24 dev eth0; {change}"
                );
                assert!(std::process::Command::new("sh").arg("-ec").arg(script).status().expect("sh").success());
                let addresses = vec!["192.0.2.1".to_owned()];
                let targets = [pb::PingTarget { addresses, check_gateway: true, ..Default::default() }];
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
                runtime.block_on(ping(&targets)).expect("a raw socket")
            };
            let results = std::thread::spawn(test).join().expect("no panic");
            assert_eq!(results[0].gateway_responds, expected, "{change}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn targets_are_reachable_unreachable_or_not_tried() {
        let test = || {
            // A network namespace of this thread, with one link on which nobody responds.
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("this test needs root");
            let script = "ip link set lo up; ip link add eth0 up type veth peer name eth1; ip link set eth1 up
                          ip address add 2001:db8::1/64 dev eth0 nodad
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
                target("alive in IPv6", &["192.0.2.9", "2001:db8::1"], false),
                target("dead", &["192.0.2.8"], false),
                target("dead behind the gateway", &["198.51.100.1"], true),
                target("no route", &["198.51.100.2", "2001:db8:1::1"], false),
            ];
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(ping(&targets)).expect("a raw socket")
        };
        let results = std::thread::spawn(test).join().expect("no panic");
        let results = Vec::from_iter(results.iter().map(|result| (result.node.as_str(), result.reachable)));
        assert_eq!(
            results,
            [("alive", true), ("alive in IPv6", true), ("dead", false), ("dead behind the gateway", false)]
        );
    }
}
