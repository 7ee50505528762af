//! Connects the elections of one process to their sockets and timers.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use objects::ip::IpFamily;
use tokio::sync::watch;
use tokio::time::Instant;

use super::election::{Election, MAX_INTERVAL, MIN_INTERVAL, MacAddress, Message, TRAFFIC_INTERVAL};
use super::interfaces::{self, Network};
use super::packet::{Packet, Tag};
use super::socket::PacketSocket;
use super::{Candidate, DesiredFloatingIps, FloatingIpState};
use crate::channels::publish;

/// Limits the announcements of all addresses to 200 a second, until their interval reaches [`MAX_INTERVAL`].
const INTERVAL_PER_ADDRESS: Duration = Duration::from_millis(5);
/// After this long without a heartbeat, the rest of the process is assumed to serve no traffic.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);

/// The elections to take part in.
#[derive(Clone, Default)]
pub struct Config {
    /// The addresses for which this machine is a candidate.
    pub desired: DesiredFloatingIps,
    /// The networks on which it can announce them.
    pub networks: Vec<Network>,
}

/// The index of an interface, with the family that a socket on it serves.
type LinkIndex = (usize, IpFamily);

/// An interface with at least one election of a family.
struct Link {
    socket: PacketSocket,
    tag: Tag,
    key: watch::Receiver<String>,
    mac: MacAddress,
    name: String,
    received_bytes: Option<u64>,
}

impl Link {
    fn broadcast(&self, address: IpAddr, message: Message) -> io::Result<usize> {
        let packet = Packet::broadcast(self.tag, self.mac, address, message).signed(&self.key.borrow());
        self.socket.send(&packet)
    }
}

/// Runs the elections for a set of addresses.
pub struct Manager {
    tag: Tag,
    key: watch::Receiver<String>,
    desired: DesiredFloatingIps,
    /// The interfaces by index.
    links: BTreeMap<LinkIndex, Link>,
    /// The elections, each with the index of its interface.
    elections: BTreeMap<IpAddr, (LinkIndex, Election)>,
    rejected: BTreeMap<IpAddr, String>,
    /// The election results of the previous process on this machine, used until this one has its own.
    inherited: FloatingIpState,
    state: watch::Sender<FloatingIpState>,
    /// Whether `state` may be outdated.
    is_dirty: bool,
    /// When the runtime that serves the traffic last ran.
    heartbeat: watch::Receiver<Instant>,
    /// Whether the elections have the entries in `desired`, and not those of a process that hangs.
    is_serving: bool,
    next_traffic_check: Instant,
}

impl Manager {
    /// Returns a manager that continues from the current value of `state`, and publishes its results there.
    pub fn new(
        tag: Tag,
        key: watch::Receiver<String>,
        state: watch::Sender<FloatingIpState>,
        heartbeat: watch::Receiver<Instant>,
    ) -> Self {
        let inherited = state.borrow().clone();
        Self {
            tag,
            key,
            desired: DesiredFloatingIps::new(),
            links: BTreeMap::new(),
            elections: BTreeMap::new(),
            rejected: BTreeMap::new(),
            inherited,
            state,
            is_dirty: false,
            heartbeat,
            is_serving: true,
            next_traffic_check: Instant::now(),
        }
    }

    /// Follows `configs` from its first change, and returns when its sender is dropped.
    pub async fn run(mut self, mut configs: watch::Receiver<Config>) {
        loop {
            let due = self.elections.values().map(|(_, election)| election.due()).min();
            tokio::select! {
                biased;
                changed = configs.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let config = configs.borrow_and_update().clone();
                    self.configure(config);
                }
                Some((index, packet)) = self.receive() => {
                    if let Some(packet) = packet {
                        self.handle_packet(index, &packet);
                    }
                }
                () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }

            // This follows every packet too, so that a flood cannot starve the timers.
            self.advance();
            if std::mem::take(&mut self.is_dirty) {
                publish(&self.state, self.results());
            }
        }
    }

    /// Waits for a frame, and returns it with the index of its interface. Returns `None` if no interface is open.
    async fn receive(&self) -> Option<(LinkIndex, Option<Packet>)> {
        let mut frames = FuturesUnordered::new();
        for (index, link) in &self.links {
            frames.push(async move { (*index, link.socket.receive().await) });
        }
        frames.next().await
    }

    fn configure(&mut self, Config { desired, networks }: Config) {
        let mut previous = std::mem::take(&mut self.elections);
        self.rejected.clear();
        for (address, candidate) in &desired {
            let Some(network) = interfaces::network_of(&networks, *address) else { continue };
            if networks.iter().any(|network| network.address.addr() == *address) {
                self.rejected.insert(*address, "it is assigned to an interface of this machine".to_owned());
                continue;
            }
            let index = (network.link.ifindex(), IpFamily::of(*address));
            if let Err(error) = self.open(index, network) {
                self.rejected.insert(*address, format!("failed to open a packet socket: {error}"));
                continue;
            }

            let now = Instant::now();
            let mut election = match previous.remove(address) {
                Some((known, election)) if known == index => election,
                _ => Election::new(self.links[&index].mac, *candidate, rand::random(), now),
            };
            election.set_candidate(*candidate, now);
            if self.inherited.held.contains(address) {
                election.resume(now);
            }
            self.elections.insert(*address, (index, election));
        }

        for (address, (index, election)) in previous {
            if let Some(release) = election.release(Instant::now()) {
                // If this announcement is lost, the other machines take over after their timeout.
                let _ = self.links[&index].broadcast(address, release);
            }
        }

        self.inherited.held.clear();
        self.inherited.rejected.retain(|address, _| self.elections.contains_key(address));
        self.links.retain(|index, _| self.elections.values().any(|(used, _)| used == index));
        self.desired = desired;
        self.is_serving = true;
        self.is_dirty = true;
    }

    fn open(&mut self, index: LinkIndex, network: &Network) -> io::Result<()> {
        if let Entry::Vacant(entry) = self.links.entry(index) {
            entry.insert(Link {
                socket: PacketSocket::open(network.link, index.1)?,
                tag: self.tag,
                key: self.key.clone(),
                mac: network.link.addr().unwrap_or_default(),
                name: network.interface.clone(),
                received_bytes: None,
            });
        }
        Ok(())
    }

    fn handle_packet(&mut self, index: LinkIndex, packet: &Packet) {
        let is_claim = self.elections.get(&packet.sender.1).is_some_and(|(used, _)| *used == index);
        let address = if is_claim { packet.sender.1 } else { packet.target.1 };
        let Some((_, election)) = self.elections.get_mut(&address).filter(|(used, _)| *used == index) else { return };

        let now = Instant::now();
        let link = &self.links[&index];
        let before = (election.is_holding(), election.conflict);
        let message = packet.message(self.tag);
        if let Some(message) = message {
            let response = if packet.is_authentic(&self.key.borrow()) {
                election.handle_message(packet.sender.0, message, now)
            } else {
                election.handle_unsigned(packet.sender.0, message, now)
            };
            if let Some(response) = response {
                // The response only brings the holder's next announcement forward.
                let _ = link.broadcast(address, response);
            }
        } else if is_claim && !packet.has_tag(self.tag) {
            election.handle_untagged_claim(packet.sender.0, now);
        }

        self.is_dirty |= before != (election.is_holding(), election.conflict);
        if is_claim || matches!(message, Some(Message::Announcement(_))) {
            self.is_dirty |= self.inherited.rejected.remove(&address).is_some();
        } else if election.should_reply(now)
            && let Some(reply) = packet.reply(self.tag, link.mac)
        {
            // If the reply is lost, the client repeats its request.
            let _ = link.socket.send(&reply);
        }
    }

    fn advance(&mut self) {
        if self.next_traffic_check <= Instant::now() {
            self.check_traffic();
        }

        let now = Instant::now();
        let is_serving = now < *self.heartbeat.borrow() + HEARTBEAT_TIMEOUT;
        let was_serving = std::mem::replace(&mut self.is_serving, is_serving);
        let interval = (INTERVAL_PER_ADDRESS * self.elections.len() as u32).clamp(MIN_INTERVAL, MAX_INTERVAL);
        for (address, (index, election)) in &mut self.elections {
            if is_serving != was_serving {
                election.set_candidate(if is_serving { self.desired[address] } else { Candidate::LAST_RESORT }, now);
            }
            if now < election.due() {
                continue;
            }

            let was_holding = election.is_holding();
            let Some(message) = election.advance(interval, now) else { continue };
            if let Err(error) = self.links[&*index].broadcast(*address, message) {
                // A full queue is ordinary packet loss, for which a holder must not give up the address.
                let is_loss = matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::EAGAIN));
                if !(was_holding && is_loss) {
                    election.rejoin(now);
                }
            }

            if was_holding != election.is_holding() {
                self.inherited.rejected.remove(address);
                self.is_dirty = true;
            }
        }
    }

    /// Tells the holders whether their interfaces still receive anything.
    fn check_traffic(&mut self) {
        let now = Instant::now();
        self.next_traffic_check = now + TRAFFIC_INTERVAL;
        for (index, link) in &mut self.links {
            let elections = self.elections.values_mut();
            let mut held = elections.filter(|(used, election)| used == index && election.is_holding()).peekable();
            let previous = link.received_bytes.take();
            if held.peek().is_none() {
                continue;
            }

            link.received_bytes = interfaces::received_bytes(&link.name);
            let Some(previous) = previous else { continue };
            let has_received = link.received_bytes != Some(previous);
            for (_, election) in held {
                election.observe_traffic(has_received, now);
            }
        }
    }

    fn results(&self) -> FloatingIpState {
        let mut state = FloatingIpState { rejected: self.rejected.clone(), ..FloatingIpState::default() };
        state.rejected.extend(self.inherited.rejected.clone());
        for address in self.desired.keys().filter(|address| !self.rejected.contains_key(address)) {
            let Some((_, election)) = self.elections.get(address) else {
                state.off_link.insert(*address);
                continue;
            };

            if let Some(mac) = election.conflict {
                let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
                state.rejected.insert(*address, format!("the machine {mac} has it"));
            }
            if election.is_holding() {
                state.held.insert(*address);
            }
        }
        state
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        for (address, (index, election)) in std::mem::take(&mut self.elections) {
            if let Some(message) = election.hand_over(Instant::now()) {
                // If this announcement is lost, the next process has only the usual timeout.
                let _ = self.links[&index].broadcast(address, message);
            }
        }
    }
}
