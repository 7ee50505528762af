//! Floating addresses: of all machines that want one, one answers ARP for it.
//!
//! No master has a say, so an address moves also while they elect. It is on no interface: this process answers, so it is gone with
//! the process, and no port of the machine is reached by it but those that a rule leads to.
//!
//! **Invariant:** an address for which a stranger answers is not announced (RFC 5227).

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

use election::{Election, Hardware, Phase};

/// For links that came or went.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// The type of the frame, then ARP's head for IPv4 over Ethernet up to the low byte of the operation (RFC 826).
const ARP: [u8; 9] = [8, 6, 0, 1, 8, 0, 6, 4, 0];
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

/// This machine's bid for one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidacy {
    pub priority: u8,
    /// See [`Election::effective_priority`].
    pub backends_digest: u64,
}

pub type Wanted = BTreeMap<Ipv4Addr, Candidacy>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub held: BTreeSet<Ipv4Addr>,
    /// With why.
    pub refused: BTreeMap<Ipv4Addr, String>,
    /// On no link of this machine.
    pub elsewhere: BTreeSet<Ipv4Addr>,
}

struct Packet {
    operation: u8,
    sender: (Hardware, Ipv4Addr),
    target: (Hardware, Ipv4Addr),
    /// Follows the ARP packet of an announcement, in what would be the frame's padding.
    backends_digest: u64,
}

struct Wire {
    socket: AsyncFd<Socket>,
    own: Hardware,
}

impl Wire {
    fn open(link: LinkAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(i32::from(0x0806_u16.to_be()).into()))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &link)?;
        // SAFETY: the socket owns its descriptor, and keeps it until it is dropped.
        Ok(Self { socket: unsafe { AsyncFd::register(socket) }?, own: link.addr().unwrap_or_default() })
    }

    fn send(&self, operation: u8, sender: Ipv4Addr, target: (Hardware, Ipv4Addr), trailer: &[u8]) -> io::Result<usize> {
        let to = if operation == REPLY { target.0 } else { [0xff; 6] };
        let frame = [
            &to[..],
            &self.own,
            &ARP,
            &[operation],
            &self.own,
            &sender.octets(),
            &target.0,
            &target.1.octets(),
            trailer,
        ]
        .concat();
        self.socket.get_ref().send(&frame)
    }

    async fn receive(&self) -> Option<Packet> {
        let mut frame = [0; 64];
        let length = self.socket.async_io(Interest::READABLE, |mut socket| socket.read(&mut frame)).await.ok()?;
        let (&operation, rest) = frame.get(12..length)?.strip_prefix(&ARP)?.split_first()?;
        let party = |at: usize| {
            Some((*rest.get(at..)?.first_chunk()?, Ipv4Addr::from(*rest.get(at + 6..)?.first_chunk::<4>()?)))
        };
        let backends_digest =
            rest.get(20..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes));
        Some(Packet { operation, sender: party(0)?, target: party(10)?, backends_digest })
    }
}

#[derive(Default)]
struct Holder {
    /// With the priority, it fills the field of an announcement that ARP leaves unused.
    tag: [u8; 5],
    /// By the index of the link.
    wires: BTreeMap<usize, Wire>,
    elections: BTreeMap<Ipv4Addr, (usize, Election)>,
    refused: BTreeMap<Ipv4Addr, String>,
    /// The election results of the previous process on this machine, used until this one has its own.
    inherited: Standing,
}

/// `prefix` tells this cluster's machines from others. Continues from the current value of `standing`. Ends with the sender of
/// `wanted`.
pub async fn run(prefix: &str, mut wanted: watch::Receiver<Wanted>, standing: &watch::Sender<Standing>) {
    let [a, b, c, d, ..] = crate::digest(prefix);
    let inherited = standing.borrow().clone();
    let (mut holder, mut look_at) = (Holder { tag: [2, a, b, c, d], inherited, ..Holder::default() }, Instant::now());
    loop {
        let due = holder.elections.values().map(|(_, election)| election.due).fold(look_at, Instant::min);
        let wants_any = !wanted.borrow().is_empty();
        let receive = async {
            let all = holder.wires.iter().map(|(link, wire)| async move { (*link, wire.receive().await) });
            FuturesUnordered::from_iter(all).next().await
        };
        tokio::select! {
            // After a stall, what was said meanwhile counts before the silence.
            biased;
            changed = wanted.changed() => if changed.is_ok() { look_at = Instant::now() } else { return },
            Some((link, packet)) = receive => {
                if let Some(packet) = packet {
                    holder.hear(link, &packet);
                }
                continue;
            }
            () = tokio::time::sleep_until(due), if wants_any => {}
        }
        if look_at <= Instant::now() {
            look_at = Instant::now() + LOOK_EVERY;
            holder.want(&wanted.borrow());
        }
        holder.advance();
        crate::run::publish(standing, holder.standing(&wanted.borrow()));
    }
}

/// The machine's addresses on Ethernet.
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
    wire: &Wire,
    [a, b, c, d, e]: [u8; 5],
    address: Ipv4Addr,
    priority: u8,
    backends_digest: u64,
) -> io::Result<usize> {
    wire.send(REQUEST, address, ([a, b, c, d, e, priority], address), &backends_digest.to_be_bytes())
}

impl Holder {
    fn want(&mut self, wanted: &Wanted) {
        let (networks, mut before) = (networks(), std::mem::take(&mut self.elections));
        self.refused.clear();
        for (address, Candidacy { priority, backends_digest }) in wanted {
            let Some((_, link)) = networks.iter().find(|(network, _)| network.contains(address)) else { continue };
            let (index, own) = (link.ifindex(), link.addr().unwrap_or_default());
            let opened = match self.wires.contains_key(&index) {
                _ if networks.iter().any(|(network, _)| network.addr() == *address) => {
                    Err("it is a machine's own".to_owned())
                }
                true => Ok(None),
                false => Wire::open(*link)
                    .map(|wire| self.wires.insert(index, wire))
                    .map_err(|error| format!("ARP: {error}")),
            };
            if let Err(why) = opened {
                self.refused.insert(*address, why);
                continue;
            }
            let known = before.remove(address).filter(|(known, _)| *known == index).map(|(_, election)| election);
            let mut election = known.unwrap_or_else(|| Election::new(own, *priority, rand::random(), Instant::now()));
            (election.priority, election.backends_digest) = (*priority, *backends_digest);
            if self.inherited.held.contains(address) {
                (election.phase, election.due) = (Phase::Holding, Instant::now());
            }
            self.elections.insert(*address, (index, election));
        }
        self.inherited.held.clear();
        self.inherited.refused.retain(|address, _| self.elections.contains_key(address));
        for (address, (link, _)) in before.iter().filter(|(_, (_, election))| election.phase == Phase::Holding) {
            // Silence says the same, later.
            let _ = announce(&self.wires[link], self.tag, *address, 0, 0);
        }
        self.wires.retain(|index, _| self.elections.values().any(|(link, _)| link == index));
    }

    fn hear(&mut self, link: usize, Packet { operation, sender, target, backends_digest }: &Packet) {
        if let Some((_, election)) = self.elections.get_mut(&sender.1).filter(|(own, _)| *own == link) {
            let announced = target.0.starts_with(&self.tag).then_some(target.0[5]);
            let priority = announced.map(|announced| election.effective_priority(announced, *backends_digest));
            election.heard(sender.0, priority, Instant::now());
            self.inherited.refused.remove(&sender.1);
        } else if *operation == REQUEST
            && self.elections.get(&target.1).is_some_and(|(own, one)| *own == link && one.phase == Phase::Holding)
        {
            // It asks again.
            let _ = self.wires[&link].send(REPLY, target.1, *sender, &[]);
        }
    }

    fn advance(&mut self) {
        let now = Instant::now();
        for (address, (link, election)) in self.elections.iter_mut().filter(|(_, (_, election))| election.due <= now) {
            election.advance(now);
            let sent = match election.phase {
                Phase::Holding => {
                    self.inherited.refused.remove(address);
                    announce(&self.wires[link], self.tag, *address, election.priority, election.backends_digest)
                }
                _ => self.wires[link].send(REQUEST, Ipv4Addr::UNSPECIFIED, ([0; 6], *address), &[]),
            };
            if sent.is_err() {
                election.listen(now);
            }
        }
    }

    fn standing(&self, wanted: &Wanted) -> Standing {
        let mut standing = Standing { refused: self.refused.clone(), ..Standing::default() };
        standing.refused.extend(self.inherited.refused.clone());
        for address in wanted.keys().filter(|address| !self.refused.contains_key(address)) {
            let election = self.elections.get(address).map(|(_, election)| election);
            let stranger =
                election.and_then(|one| one.stranger).map(|one| one.map(|byte| format!("{byte:02x}")).join(":"));
            standing.refused.extend(stranger.map(|stranger| (*address, format!("the machine {stranger} has it"))));
            standing.held.extend(election.filter(|one| one.phase == Phase::Holding).map(|_| address));
            standing.elsewhere.extend(election.is_none().then_some(address));
        }
        standing
    }
}
