//! Floating IP addresses, like MetalLB's layer 2 mode: of all candidate machines for an address, exactly one responds
//! to ARP requests for it.
//!
//! The masters are not involved, so an address also fails over during a leader election. The address is not assigned to
//! any interface. This process responds to ARP itself, so the address disappears with the process, and it reaches only
//! the ports that a rule forwards to.
//!
//! **Invariant:** an address for which a machine outside the cluster responds is never announced (RFC 5227).

pub mod api;
mod election;
pub mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read as _};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use ipnet::Ipv4Net;
use nix::sys::socket::LinkAddr;
use socket2::{Domain, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};
use tokio::sync::watch;
use tokio::time::Instant;

use election::{Election, ElectionPhase, MacAddress};

use crate::channels::publish;
use crate::digest::digest;

/// Interval between scans for network interfaces that were added or removed.
const LINK_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The EtherType, followed by the ARP header for IPv4 over Ethernet up to the low byte of the operation (RFC 826).
const ARP: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

/// This machine's entry in the election for one floating address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Election priority. The machine with the highest one gets the address.
    pub priority: u8,
    /// Digest of the backends to which this machine would send the traffic. See
    /// [`Election::effective_priority`].
    pub backends_digest: u64,
}

/// The floating addresses for which this machine is a candidate.
pub type DesiredFloatingIps = BTreeMap<Ipv4Addr, Candidate>;

/// The election results for the floating addresses that this machine is a candidate for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FloatingIpState {
    /// The addresses that this machine currently holds.
    pub held: BTreeSet<Ipv4Addr>,
    /// The addresses that this machine cannot use, each with the reason.
    pub rejected: BTreeMap<Ipv4Addr, String>,
    /// The addresses that are not in the subnet of any interface of this machine.
    pub off_link: BTreeSet<Ipv4Addr>,
}

struct ArpPacket {
    operation: u8,
    sender: (MacAddress, Ipv4Addr),
    target: (MacAddress, Ipv4Addr),
    /// Follows the ARP packet of an announcement, in what would be the frame's padding.
    backends_digest: u64,
}

struct ArpSocket {
    socket: AsyncFd<Socket>,
    local_mac: MacAddress,
}

impl ArpSocket {
    fn open(link: LinkAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(0x0806_u16.to_be()).into()))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &link)?;
        // SAFETY: the socket owns its descriptor, and keeps it until it is dropped.
        Ok(Self { socket: unsafe { AsyncFd::register(socket) }?, local_mac: link.addr().unwrap_or_default() })
    }

    fn send(
        &self,
        operation: u8,
        sender: Ipv4Addr,
        target: (MacAddress, Ipv4Addr),
        trailer: &[u8],
    ) -> io::Result<usize> {
        let to = if operation == REPLY { target.0 } else { [0xff; 6] };
        let frame = [
            &to[..],
            &self.local_mac,
            &ARP,
            &[operation],
            &self.local_mac,
            &sender.octets(),
            &target.0,
            &target.1.octets(),
            trailer,
        ]
        .concat();
        self.socket.get_ref().send(&frame)
    }

    async fn receive(&self) -> Option<ArpPacket> {
        let mut frame = [0; 64];
        let length = self.socket.async_io(Interest::READABLE, |mut socket| socket.read(&mut frame)).await.ok()?;
        let (&operation, rest) = frame.get(12..length)?.strip_prefix(&ARP)?.split_first()?;
        let party = |at: usize| {
            Some((*rest.get(at..)?.first_chunk()?, Ipv4Addr::from(*rest.get(at + 6..)?.first_chunk::<4>()?)))
        };
        let backends_digest =
            rest.get(20..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes));
        Some(ArpPacket { operation, sender: party(0)?, target: party(10)?, backends_digest })
    }
}

#[derive(Default)]
struct FloatingIpManager {
    /// Identifies the cluster. With the priority, it fills the target hardware address, which an ARP announcement
    /// leaves unused.
    tag: [u8; 5],
    /// The ARP sockets, by interface index.
    sockets: BTreeMap<usize, ArpSocket>,
    elections: BTreeMap<Ipv4Addr, (usize, Election)>,
    rejected: BTreeMap<Ipv4Addr, String>,
    /// The election results of the previous process on this machine, used until this one has its own.
    inherited: FloatingIpState,
}

/// Runs the elections for the addresses in `desired` and publishes the results in `state`, continuing from its current
/// value. `prefix` distinguishes this cluster's machines from others. Returns when the sender of `desired` is dropped.
pub async fn run(
    prefix: &str,
    mut desired: watch::Receiver<DesiredFloatingIps>,
    state: &watch::Sender<FloatingIpState>,
) {
    let [a, b, c, d, ..] = digest(prefix);
    let inherited = state.borrow().clone();
    let mut manager = FloatingIpManager { tag: [2, a, b, c, d], inherited, ..FloatingIpManager::default() };
    let mut next_scan = Instant::now();
    loop {
        let due = manager.elections.values().map(|(_, election)| election.deadline).fold(next_scan, Instant::min);
        let wants_any = !desired.borrow().is_empty();
        let receive = async {
            let all = manager.sockets.iter().map(|(link, socket)| async move { (*link, socket.receive().await) });
            FuturesUnordered::from_iter(all).next().await
        };
        tokio::select! {
            // After a stall, queued announcements must be handled before the timeouts.
            biased;
            changed = desired.changed() => if changed.is_ok() { next_scan = Instant::now() } else { return },
            Some((link, packet)) = receive => {
                if let Some(packet) = packet {
                    manager.handle_packet(link, &packet);
                }
                continue;
            }
            () = tokio::time::sleep_until(due), if wants_any => {}
        }
        if next_scan <= Instant::now() {
            next_scan = Instant::now() + LINK_SCAN_INTERVAL;
            manager.set_desired(&desired.borrow());
        }
        manager.advance();
        publish(state, manager.state(&desired.borrow()));
    }
}

/// Returns the machine's IPv4 addresses on Ethernet interfaces, each with its interface.
fn networks() -> Vec<(Ipv4Net, LinkAddr)> {
    let all = Vec::from_iter(nix::ifaddrs::getifaddrs().into_iter().flatten());
    let networks = all.iter().filter_map(|one| {
        let network =
            Ipv4Net::with_netmask(one.address?.as_sockaddr_in()?.ip(), one.netmask?.as_sockaddr_in()?.ip()).ok()?;
        let mut same = all.iter().filter(|other| other.interface_name == one.interface_name);
        let link = same.find_map(|other| other.address?.as_link_addr().copied())?;
        (link.hatype() == libc::ARPHRD_ETHER).then_some((network, link))
    });
    networks.collect()
}

fn announce(
    socket: &ArpSocket,
    [a, b, c, d, e]: [u8; 5],
    address: Ipv4Addr,
    priority: u8,
    backends_digest: u64,
) -> io::Result<usize> {
    socket.send(REQUEST, address, ([a, b, c, d, e, priority], address), &backends_digest.to_be_bytes())
}

impl FloatingIpManager {
    fn set_desired(&mut self, desired: &DesiredFloatingIps) {
        let networks = networks();
        let mut before = std::mem::take(&mut self.elections);
        self.rejected.clear();
        for (address, Candidate { priority, backends_digest }) in desired {
            let Some((_, link)) = networks.iter().find(|(network, _)| network.contains(address)) else { continue };
            let index = link.ifindex();
            let own = link.addr().unwrap_or_default();
            let opened = match self.sockets.contains_key(&index) {
                _ if networks.iter().any(|(network, _)| network.addr() == *address) => {
                    Err("it is assigned to an interface of this machine".to_owned())
                }
                true => Ok(None),
                false => ArpSocket::open(*link)
                    .map(|socket| self.sockets.insert(index, socket))
                    .map_err(|error| format!("ARP: {error}")),
            };
            if let Err(why) = opened {
                self.rejected.insert(*address, why);
                continue;
            }
            let known = before.remove(address).filter(|(known, _)| *known == index).map(|(_, election)| election);
            let mut election = known.unwrap_or_else(|| Election::new(own, *priority, rand::random(), Instant::now()));
            (election.priority, election.backends_digest) = (*priority, *backends_digest);
            if self.inherited.held.contains(address) {
                (election.phase, election.deadline) = (ElectionPhase::Holding, Instant::now());
            }
            self.elections.insert(*address, (index, election));
        }
        self.inherited.held.clear();
        self.inherited.rejected.retain(|address, _| self.elections.contains_key(address));
        for (address, (link, _)) in before.iter().filter(|(_, (_, election))| election.phase == ElectionPhase::Holding)
        {
            // If this announcement is lost, the other machines take over after their timeout.
            let _ = announce(&self.sockets[link], self.tag, *address, 0, 0);
        }
        self.sockets.retain(|index, _| self.elections.values().any(|(link, _)| link == index));
    }

    fn handle_packet(&mut self, link: usize, ArpPacket { operation, sender, target, backends_digest }: &ArpPacket) {
        if let Some((_, election)) = self.elections.get_mut(&sender.1).filter(|(own, _)| *own == link) {
            let announced = target.0.starts_with(&self.tag).then_some(target.0[5]);
            let priority = announced.map(|announced| election.effective_priority(announced, *backends_digest));
            election.handle_claim(sender.0, priority, Instant::now());
            self.inherited.rejected.remove(&sender.1);
        } else if *operation == REQUEST
            && self
                .elections
                .get(&target.1)
                .is_some_and(|(own, one)| *own == link && one.phase == ElectionPhase::Holding)
        {
            // If the reply is lost, the client repeats its request.
            let _ = self.sockets[&link].send(REPLY, target.1, *sender, &[]);
        }
    }

    fn advance(&mut self) {
        let now = Instant::now();
        for (address, (link, election)) in
            self.elections.iter_mut().filter(|(_, (_, election))| election.deadline <= now)
        {
            election.advance(now);
            let sent = match election.phase {
                ElectionPhase::Holding => {
                    self.inherited.rejected.remove(address);
                    announce(&self.sockets[link], self.tag, *address, election.priority, election.backends_digest)
                }
                _ => self.sockets[link].send(REQUEST, Ipv4Addr::UNSPECIFIED, ([0; 6], *address), &[]),
            };
            if sent.is_err() {
                election.listen(now);
            }
        }
    }

    fn state(&self, desired: &DesiredFloatingIps) -> FloatingIpState {
        let mut state = FloatingIpState { rejected: self.rejected.clone(), ..FloatingIpState::default() };
        state.rejected.extend(self.inherited.rejected.clone());
        for address in desired.keys().filter(|address| !self.rejected.contains_key(address)) {
            let election = self.elections.get(address).map(|(_, election)| election);
            let stranger =
                election.and_then(|one| one.conflict).map(|one| one.map(|byte| format!("{byte:02x}")).join(":"));
            state.rejected.extend(stranger.map(|stranger| (*address, format!("the machine {stranger} has it"))));
            state.held.extend(election.filter(|one| one.phase == ElectionPhase::Holding).map(|_| address));
            state.off_link.extend(election.is_none().then_some(address));
        }
        state
    }
}
