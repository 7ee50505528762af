//! Decides which nodes to check and whom to alert. Pure.
//!
//! **Invariant:** the rate of probes has a limit that does not depend on the number of nodes, failures or hints.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use super::Suspects;
use super::peer::{INTERVAL, Node, NodeId, Peer, Probe, Response, Verdict};
use crate::tables::gateway;

/// The maximum number of nodes that one alert names.
pub const MAX_ALERTED_NODES: usize = 32;
const NEIGHBOURS_PER_SIDE: usize = 2;
/// At most this many queued checks start per round, and none while this many checks are running.
const MAX_CHECKS: usize = 32;
/// The maximum number of running checks of nodes that are down.
const MAX_DOWN_CHECKS: usize = 8;
const MIN_ALERT_INTERVAL: Duration = Duration::from_secs(1);

/// The nodes on other machines.
pub type Nodes = BTreeMap<NodeId, Node>;

/// Something to send to the gateway address `to`.
#[derive(Debug)]
pub enum Output {
    /// A probe of the node `id`.
    Probe { to: IpAddr, id: NodeId, probe: Probe },
    /// A request to check these nodes.
    Alert { to: IpAddr, nodes: Vec<NodeId> },
}

/// Something that another node has sent.
#[derive(Debug, PartialEq, Eq)]
pub enum Input {
    /// The response of the node `id` to a probe that was sent `rtt` ago.
    Response { id: NodeId, response: Response, rtt: Duration },
    /// A request to check these nodes.
    Alert(Vec<NodeId>),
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
}

/// Returns all keys, beginning after `start` and wrapping around.
fn ring<T>(map: &BTreeMap<NodeId, T>, start: NodeId) -> impl DoubleEndedIterator<Item = NodeId> {
    map.range((Excluded(start), Unbounded)).chain(map.range(..=start)).map(|(id, _)| *id)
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
        }
    }

    /// Replaces the set of peers. A new or changed one starts as a suspect if it is in `suspects`.
    pub fn set_nodes(&mut self, nodes: &Nodes, suspects: &Suspects, now: Instant) {
        self.peers.retain(|id, peer| nodes.get(id) == Some(&peer.node));
        self.running.retain(|id| self.peers.contains_key(id));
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

        // Envoy's panic threshold: the cause is probably overload, which would get worse on the remaining nodes.
        let frozen = self.verdicts.values().filter(|verdict| **verdict == Verdict::Frozen).count();
        let cluster_size = self.peers.len() + 1;
        let ignores_frozen = 2 * frozen > cluster_size;

        let counted = self.verdicts.iter().filter(|(_, verdict)| !ignores_frozen || **verdict != Verdict::Frozen);
        Some(counted.map(|(id, _)| self.peers[id].node.name.as_str()).collect())
    }

    /// Requests a check of the node that has `address`, as its own or in its subnet.
    pub fn hint(&mut self, address: IpAddr, now: Instant) {
        let Some(&(_, id)) = self.addresses.range(..=(address, NodeId::MAX)).next_back() else { return };
        let peer = &self.peers[&id];
        let is_owner = peer.node.ranges.iter().any(|range| range.contains(&address));
        let is_useful = peer.verdict().is_none() && peer.due().is_none() && !peer.has_just_passed(now);
        if is_owner && is_useful {
            self.hinted.push(id);
        }
    }

    /// Processes a response or an alert. Unknown nodes are ignored.
    pub fn receive(&mut self, input: Input, now: Instant) {
        match input {
            Input::Response { id, response, rtt } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    peer.record(response, rtt, now);
                    self.update_indexes(id);
                }
            }
            Input::Alert(nodes) => {
                for id in nodes {
                    if let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.verdict().is_none()) {
                        peer.expect_echo();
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
        if now >= self.next_round {
            self.start_round(now);
        }
        while self.budget > 0
            && self.running.len() < MAX_CHECKS
            && let Some(id) = self.queue.pop().or_else(|| self.hinted.pop())
        {
            self.budget -= 1;
            self.start_check(id, now);
        }

        let mut outputs = Vec::new();
        for id in self.running.clone() {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            match peer.poll(now) {
                Some(probe) => outputs.push(Output::Probe { to: gateway(peer.node.subnet), id, probe }),
                None if peer.due().is_none() => self.update_indexes(id),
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
    fn update_indexes(&mut self, id: NodeId) {
        let peer = &self.peers[&id];
        if peer.due().is_none() {
            self.running.remove(&id);
        }

        let previous = match peer.verdict() {
            Some(verdict) => self.verdicts.insert(id, verdict),
            None => self.verdicts.remove(&id),
        };
        self.has_changed |= previous != peer.verdict();

        // Only neighbours send alerts, so that an alert does not cause one from every node.
        let has_failed = previous.is_none() && peer.verdict().is_some();
        if has_failed && self.neighbours.contains(&id) && self.unannounced.len() < MAX_ALERTED_NODES {
            self.unannounced.push(id);
        }
    }
}
