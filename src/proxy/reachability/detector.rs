//! Decides which nodes to check and whom to alert. Pure.
//!
//! **Invariant:** the rate of probes has a limit that does not depend on the number of nodes, failures or hints.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use edge::last_choices::{LastChoices, Rank};
use objects::ip::IpFamily;
use problem::damping::is_most;
use rpc::pb;
use rpc::pb::path_fault::{Direction, Kind};

use super::Suspects;
use super::doubt::SelfDoubt;
use super::observations::{MAX_REPORTED_FAULTS, Observations};
use super::peer::{INTERVAL, Node, NodeId, Peer, Probe, Response, STARTUP_GRACE, Verdict};
use super::sampler::{Faults, IDLE_ROUNDS, Part, Sample, Sampler};
use crate::network::gateway;

/// The maximum number of nodes that one alert names.
pub const MAX_ALERTED_NODES: usize = 32;
const NEIGHBOURS_PER_SIDE: usize = 2;
/// At most this many queued checks start per round, and none while this many checks are running.
const MAX_CHECKS: usize = 32;
/// The maximum number of running checks of nodes that are down.
const MAX_DOWN_CHECKS: usize = 8;
const MIN_ALERT_INTERVAL: Duration = Duration::from_secs(1);
/// A node that gets no response at all for this long has lost all others, even those that it has yet to check.
const ISOLATION_TIMEOUT: Duration = Duration::from_millis(600);

/// The nodes on other machines.
pub type Nodes = BTreeMap<NodeId, Node>;

/// Something to send to the gateway address `to`.
#[derive(Debug)]
pub enum Output {
    /// A probe of the node `id`.
    Probe { to: IpAddr, id: NodeId, probe: Probe },
    /// A request to check these nodes.
    Alert { to: IpAddr, nodes: Vec<NodeId> },
    /// The two requests of a sample.
    Sample { to: IpAddr, sample: Sample },
}

/// Something that another node has sent.
#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    /// The response of the node `id` to a probe that was sent `rtt` ago.
    Response { id: NodeId, response: Response, rtt: Duration },
    /// A request to check these nodes.
    Alert(Vec<NodeId>),
    /// A probe from this address, which has been responded to.
    Request(IpAddr),
    /// One of the responses to a sample, from this address.
    Sample { from: IpAddr, sequence: u64, part: Part },
}

/// The nodes that wait for a check, each at most once.
#[derive(Default)]
struct Queue {
    order: VecDeque<NodeId>,
    members: BTreeSet<NodeId>,
}

impl Queue {
    fn push(&mut self, id: NodeId) {
        if self.members.insert(id) {
            self.order.push_back(id);
        }
    }

    fn pop(&mut self) -> Option<NodeId> {
        let id = self.order.pop_front()?;
        self.members.remove(&id);
        Some(id)
    }
}

/// The failure detector of one node.
pub struct Detector {
    own: NodeId,
    peers: BTreeMap<NodeId, Peer>,
    /// The nodes by their machines' addresses, and by the first addresses of their subnets.
    addresses: BTreeSet<(IpAddr, NodeId)>,
    verdicts: BTreeMap<NodeId, Verdict>,
    has_changed: bool,
    neighbours: Vec<NodeId>,
    running: BTreeSet<NodeId>,
    /// The nodes that are recovering, or that an alert has named.
    queue: Queue,
    /// These wait for `queue`, because any tenant's slow pods cause hints without end.
    hinted: Queue,
    /// The number of queued checks that may still start in this round.
    budget: usize,
    rotation_cursor: NodeId,
    down_cursor: NodeId,
    unannounced: Vec<NodeId>,
    next_round: Instant,
    next_alert: Instant,
    started: Instant,
    /// Starts at a different number on each node, so that they take different turns.
    round: u64,
    last_response: Instant,
    sampler: Sampler,
    sample_cursor: NodeId,
    /// The paths that lose packets in either family.
    impaired: Faults,
    /// The nodes whose past faults may still lower their rank.
    penalized: BTreeSet<NodeId>,
    last_choices: LastChoices,
    doubt: SelfDoubt,
    observations: Option<Observations>,
}

/// Returns all keys, beginning after `start` and wrapping around.
fn ring<T>(map: &BTreeMap<NodeId, T>, start: NodeId) -> impl DoubleEndedIterator<Item = NodeId> {
    map.range((Excluded(start), Unbounded)).chain(map.range(..=start)).map(|(id, _)| *id)
}

/// Returns the addresses to which a node's samples are sent, one for each family.
fn gateways(node: &Node) -> impl Iterator<Item = IpAddr> {
    std::iter::once(node.subnet).chain(node.secondary_subnet).map(gateway)
}

impl Detector {
    /// Creates the detector of the node `own`, without peers.
    pub fn new(own: NodeId, now: Instant) -> Self {
        Self {
            own,
            peers: BTreeMap::new(),
            addresses: BTreeSet::new(),
            verdicts: BTreeMap::new(),
            has_changed: false,
            neighbours: Vec::new(),
            running: BTreeSet::new(),
            queue: Queue::default(),
            hinted: Queue::default(),
            budget: 0,
            rotation_cursor: own,
            down_cursor: own,
            unannounced: Vec::new(),
            next_round: now,
            next_alert: now,
            started: now,
            round: own % 1024,
            last_response: now,
            sampler: Sampler::default(),
            sample_cursor: own,
            impaired: Faults::new(),
            penalized: BTreeSet::new(),
            last_choices: LastChoices::default(),
            doubt: SelfDoubt::default(),
            observations: None,
        }
    }

    /// Replaces the set of peers. A new or changed one starts as a suspect if it is in `suspects`.
    pub fn set_nodes(&mut self, nodes: &Nodes, suspects: &Suspects, now: Instant) {
        self.peers.retain(|id, peer| nodes.get(id) == Some(&peer.node));
        self.running.retain(|id| self.peers.contains_key(id));
        self.penalized.retain(|id| self.peers.contains_key(id));
        self.impaired.retain(|id, _| self.peers.contains_key(id));
        self.sampler.retain(|id| self.peers.contains_key(&id));
        for (id, node) in nodes {
            self.peers.entry(*id).or_insert_with(|| Peer::new(node.clone(), suspects.contains(&node.name), now));
        }

        self.addresses =
            nodes.iter().flat_map(|(id, node)| node.ranges.iter().map(move |range| (range.network(), *id))).collect();
        self.verdicts = self.peers.iter().filter_map(|(id, peer)| Some((*id, peer.verdict()?))).collect();
        self.has_changed = true;
    }

    /// Returns the nodes to route around, if they may have changed since the last call.
    pub fn take_suspects(&mut self) -> Option<Suspects> {
        if !std::mem::take(&mut self.has_changed) {
            return None;
        }

        // The cause is probably overload, which would get worse on the remaining nodes.
        let frozen = self.verdicts.values().filter(|verdict| **verdict == Verdict::Frozen).count();
        let ignores_frozen = is_most(frozen, self.peers.len());

        let counted = self.verdicts.iter().filter(|(_, verdict)| !ignores_frozen || **verdict != Verdict::Frozen);
        let suspects = Suspects::from_iter(counted.map(|(id, _)| self.peers[id].node.name.as_str()));
        Some(suspects.with_last_choices(self.last_choices.clone()))
    }

    /// Returns the findings, once for each round.
    pub fn take_observations(&mut self) -> Option<Observations> {
        self.observations.take()
    }

    /// Returns the node that has `address`, as its own or in its subnet.
    fn owner(&self, address: IpAddr) -> Option<NodeId> {
        let &(_, id) = self.addresses.range(..=(address, NodeId::MAX)).next_back()?;
        self.peers[&id].node.ranges.iter().any(|range| range.contains(&address)).then_some(id)
    }

    /// Requests a check of the node that has `address`, as its own or in its subnet.
    pub fn hint(&mut self, address: IpAddr, now: Instant) {
        let Some(id) = self.owner(address) else { return };
        let peer = &self.peers[&id];
        let is_useful = peer.verdict().is_none() && peer.due().is_none() && !peer.has_just_passed(now);
        if is_useful {
            self.hinted.push(id);
        }
    }

    /// Processes a message. Unknown nodes are ignored.
    pub fn receive(&mut self, input: Input, now: Instant) {
        match input {
            Input::Response { id, response, rtt } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.record(response, rtt, now);
                    self.last_response = now;
                    self.update_indexes(id, now);
                }
            }
            Input::Request(address) => {
                if let Some(id) = self.owner(address)
                    && let Some(peer) = self.peers.get_mut(&id)
                {
                    peer.record_request(now);
                }
            }
            Input::Sample { from, sequence, part } => {
                // Sequence numbers are consecutive, so a node can guess those that were sent to others.
                let recipient = self.sampler.recipient(sequence).and_then(|id| self.peers.get(&id));
                if recipient.is_some_and(|peer| gateways(&peer.node).any(|address| address == from)) {
                    self.sampler.record(sequence, IpFamily::of(from), part);
                }
            }
            Input::Alert(nodes) => {
                for id in nodes {
                    if let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.verdict().is_none()) {
                        peer.expect_echo();
                        self.sampler.watch(id);
                        self.enqueue(id);
                    }
                }
            }
        }
    }

    /// Returns when [`Self::poll`] must be called if nothing else happens.
    pub fn due(&self) -> Instant {
        self.running.iter().filter_map(|id| self.peers[id].due()).fold(self.next_round, Instant::min)
    }

    /// Returns what must be sent now. Call it after every input, and at [`Self::due`].
    pub fn poll(&mut self, now: Instant) -> Vec<Output> {
        let mut outputs = Vec::new();
        if now >= self.next_round {
            self.start_round(now);
            outputs = self.sample();
            self.update_impaired(now);
            self.assess(now);
        }
        while self.budget > 0
            && self.running.len() < MAX_CHECKS
            && let Some(id) = self.queue.pop().or_else(|| self.hinted.pop())
        {
            self.budget -= 1;
            self.start_check(id, now);
        }

        for id in self.running.clone() {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            match peer.poll(now) {
                Some(probe) => outputs.push(Output::Probe { to: gateway(peer.node.subnet), id, probe }),
                None if peer.due().is_none() => self.update_indexes(id, now),
                None => {}
            }
        }

        if !self.unannounced.is_empty() && now >= self.next_alert {
            self.next_alert = now + MIN_ALERT_INTERVAL;
            let nodes = std::mem::take(&mut self.unannounced);
            for peer in self.peers.values().filter(|peer| !peer.is_down()) {
                outputs.push(Output::Alert { to: gateway(peer.node.subnet), nodes: nodes.clone() });
            }
        }
        outputs
    }

    fn start_round(&mut self, now: Instant) {
        self.next_round = now + INTERVAL;
        self.budget = MAX_CHECKS;

        let is_healthy = |id: &NodeId| !self.verdicts.contains_key(id);
        let successors = ring(&self.peers, self.own).filter(is_healthy).take(NEIGHBOURS_PER_SIDE);
        let predecessors = ring(&self.peers, self.own).rev().filter(is_healthy).take(NEIGHBOURS_PER_SIDE);
        self.neighbours = successors.chain(predecessors).collect();
        self.neighbours.sort_unstable();
        self.neighbours.dedup();

        let rotating = ring(&self.peers, self.rotation_cursor).find(is_healthy);
        self.rotation_cursor = rotating.unwrap_or(self.rotation_cursor);

        let is_down = |id: &NodeId| self.peers[id].is_down();
        let free = MAX_DOWN_CHECKS.saturating_sub(self.running.iter().copied().filter(is_down).count());
        let down = Vec::from_iter(ring(&self.verdicts, self.down_cursor).filter(is_down).take(free));
        let recovering = Vec::from_iter(self.verdicts.keys().copied().filter(|id| !is_down(id)));
        self.down_cursor = down.last().copied().unwrap_or(self.down_cursor);

        for id in self.neighbours.clone().into_iter().chain(rotating).chain(down) {
            self.start_check(id, now);
        }
        for id in recovering {
            self.enqueue(id);
        }
    }

    /// Returns the samples of a new round.
    fn sample(&mut self) -> Vec<Output> {
        self.round += 1;
        let rotates = self.round.is_multiple_of(IDLE_ROUNDS);
        let rotating = if rotates { ring(&self.peers, self.sample_cursor).next() } else { None };
        self.sample_cursor = rotating.unwrap_or(self.sample_cursor);

        let mut outputs = Vec::new();
        for sample in self.sampler.start_round(self.round, &self.neighbours, rotating, self.peers.len()) {
            let peer = &self.peers[&sample.id];
            // Full-sized packets would displace the probes that wait for a dead machine's ARP response.
            if !peer.is_down() {
                outputs.extend(gateways(&peer.node).map(|to| Output::Sample { to, sample }));
            }
        }
        outputs
    }

    /// Announces the paths that have begun to lose packets, and penalizes those that have recovered.
    fn update_impaired(&mut self, now: Instant) {
        let mut impaired = self.sampler.faults(IpFamily::V6);
        impaired.extend(self.sampler.faults(IpFamily::V4));
        let previous = std::mem::take(&mut self.impaired);
        for id in impaired.keys().filter(|id| !previous.contains_key(id)) {
            self.announce(*id);
        }
        for id in previous.keys().filter(|id| !impaired.contains_key(id)) {
            if let Some(peer) = self.peers.get_mut(id).filter(|peer| peer.verdict().is_none()) {
                peer.end_fault(now);
                self.penalized.insert(*id);
            }
        }
        self.impaired = impaired;
    }

    /// Returns whether a node has joined while this detector ran, and has never responded. The holder of a join token
    /// can invent such nodes, so they are no reason for self-doubt.
    fn is_unproven(&self, id: NodeId) -> bool {
        self.peers[&id].is_unproven(self.started + STARTUP_GRACE)
    }

    /// Decides who is to blame for the current faults, and renews the last choices and the observations.
    fn assess(&mut self, now: Instant) {
        let down = Faults::from_iter(self.verdicts.keys().filter_map(|id| Some((*id, self.peers[id].fault(now)?))));
        // The kernel of a frozen node responds, so the path to it works.
        let unreachable = down.iter().filter(|(_, (kind, _))| *kind == Kind::Unreachable).map(|(id, _)| *id);
        let mut lost = BTreeSet::from_iter(unreachable.chain(self.impaired.keys().copied()));
        let unproven = lost.extract_if(.., |id| self.is_unproven(*id)).count();

        // Only the neighbours are sampled all the time, so they stand for all nodes.
        let impaired_neighbours = self.neighbours.iter().filter(|id| self.impaired.contains_key(id)).count();
        let is_loss_shared = is_most(impaired_neighbours, self.neighbours.len());
        let is_isolated = lost.len() >= 2 && now >= self.last_response + ISOLATION_TIMEOUT;
        let has_lost_most = is_loss_shared || is_isolated || is_most(lost.len(), self.peers.len() - unproven);
        let just_failed = lost.iter().filter(|id| self.peers[*id].has_just_failed(now)).count();
        if self.doubt.update(has_lost_most, is_loss_shared || just_failed >= 2, now - self.started) {
            for id in &lost {
                if let Some(peer) = self.peers.get_mut(id) {
                    peer.excuse();
                }
            }
        }

        self.rank_peers(is_loss_shared, now);
        self.observations = Some(self.observe(&down, now));
    }

    fn rank_peers(&mut self, is_loss_shared: bool, now: Instant) {
        let mut choices = LastChoices::default();
        self.penalized.retain(|id| {
            let peer = &self.peers[id];
            let rank = peer.rank(now);
            choices.demote(&peer.node.name, rank);
            rank != Rank::Healthy
        });
        for (id, (kind, _)) in &self.impaired {
            // A black hole serves nothing, whoever is to blame.
            if *kind == Kind::LargePackets {
                choices.demote(&self.peers[id].node.name, Rank::BlackHole);
            } else if !is_loss_shared {
                choices.demote(&self.peers[id].node.name, Rank::Lossy);
            }
        }
        self.has_changed |= choices != self.last_choices;
        self.last_choices = choices;
    }

    fn observe(&self, down: &Faults, now: Instant) -> Observations {
        let mut all = self.impaired.clone();
        all.extend(down);
        let mut primary = self.sampler.faults(IpFamily::V4);
        primary.extend(down);
        let mut secondary = self.sampler.faults(IpFamily::V6);
        let silent = self.sampler.without_ipv6().filter(|id| self.peers[id].node.secondary_subnet.is_some());
        secondary.extend(silent.map(|id| (id, (Kind::Unreachable, Direction::Both))));

        let report =
            pb::PathReport { peers: self.peers.len() as u32, faulty_peers: all.len() as u32, faults: self.list(&all) };
        Observations {
            report: Some(report),
            primary: self.list(&primary),
            secondary: self.list(&secondary),
            doubts_itself: self.doubt.is_lasting(now - self.started),
            is_unsteady: self.doubt.is_unsteady(now - self.started),
            may_be_faulty: self.may_be_faulty(&all),
        }
    }

    /// Returns whether this node would doubt itself if the paths with a warning were added to `faults`.
    fn may_be_faulty(&self, faults: &Faults) -> bool {
        let proven = faults.keys().copied().filter(|id| !self.is_unproven(*id));
        let doubtful = BTreeSet::from_iter(self.sampler.warnings().chain(proven));
        let neighbours = self.neighbours.iter().filter(|id| doubtful.contains(*id)).count();
        is_most(neighbours, self.neighbours.len()) || is_most(doubtful.len(), self.peers.len())
    }

    /// Lists the faults that follow this node on the ring, so that the lists of all nodes together cover many.
    fn list(&self, faults: &Faults) -> Vec<pb::PathFault> {
        let listed = ring(faults, self.own).take(MAX_REPORTED_FAULTS).map(|id| {
            let (kind, direction) = faults[&id];
            pb::PathFault {
                node: self.peers[&id].node.name.clone(),
                kind: kind.into(),
                direction: direction.into(),
                is_unproven: self.is_unproven(id),
            }
        });
        listed.collect()
    }

    fn enqueue(&mut self, id: NodeId) {
        if !self.running.contains(&id) {
            self.queue.push(id);
        }
    }

    fn start_check(&mut self, id: NodeId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.start_check(now);
            self.running.insert(id);
        }
    }

    /// Follows a change of a peer's check or verdict.
    fn update_indexes(&mut self, id: NodeId, now: Instant) {
        let peer = &self.peers[&id];
        if peer.due().is_none() {
            self.running.remove(&id);
        }

        let previous = match peer.verdict() {
            Some(verdict) => self.verdicts.insert(id, verdict),
            None => self.verdicts.remove(&id),
        };
        self.has_changed |= previous != peer.verdict();

        match (previous, peer.verdict()) {
            (None, Some(_)) => self.announce(id),
            (Some(_), None) => {
                self.last_choices.demote(&peer.node.name, peer.rank(now));
                self.penalized.insert(id);
            }
            _ => {}
        }
    }

    /// Only neighbours send alerts, so that an alert does not cause one from every node.
    fn announce(&mut self, id: NodeId) {
        if self.neighbours.contains(&id) && self.unannounced.len() < MAX_ALERTED_NODES {
            self.unannounced.push(id);
        }
    }
}
