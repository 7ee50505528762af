//! Decides which neighbours to probe in each round, and which of them need the tunnel. It does no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use super::Choices;
use super::packet::Probe;
use crate::mesh::Neighbours;

/// The number of neighbours that a round probes in rotation.
const ROTATED: usize = 2;
/// The maximum number of watched neighbours that a round probes.
const MAX_WATCHED: usize = 32;
/// A neighbour is watched for this many rounds after a sign that its path may change.
const WATCHED_ROUNDS: u32 = 8;
/// A watched neighbour gets this many direct requests per round, so that packet loss does not look like a filter.
const COPIES: usize = 3;
/// The direct path is blocked after this many responses through the tunnel alone, or half as many if it has never
/// worked.
const RESPONSES_TO_BLOCK: u32 = 6;
/// A blocked path is used again after direct responses in this many rounds.
const ROUNDS_TO_RETURN: u32 = 40;
/// That count starts again after this many rounds without a direct response.
const MAX_MISSED_ROUNDS: u32 = 4;

#[derive(Default)]
struct Path {
    token: u64,
    is_blocked: bool,
    /// The neighbour's own verdict. Both use the same path, because a strict `rp_filter` drops packets otherwise.
    is_blocked_there: bool,
    /// The rounds of probes since the last direct response.
    missed_rounds: u32,
    /// The responses through the tunnel since the last direct one.
    tunnel_responses: u32,
    good_rounds: u32,
    watched_rounds: u32,
}

impl Path {
    fn needs_tunnel(&self) -> bool {
        self.is_blocked || self.is_blocked_there
    }

    fn requests(&mut self) -> Vec<Probe> {
        let direct = Probe { is_blocked: self.is_blocked, token: self.token, ..Probe::default() };
        let mut requests = vec![direct; if self.watched_rounds > 0 { COPIES } else { 1 }];
        if self.missed_rounds > 0 && !self.is_blocked {
            requests.push(Probe { is_tunnelled: true, ..direct });
        }
        if self.missed_rounds >= MAX_MISSED_ROUNDS {
            self.good_rounds = 0;
        }
        self.missed_rounds = self.missed_rounds.saturating_add(1);
        requests
    }

    fn record(&mut self, response: Probe) {
        self.is_blocked_there = response.is_blocked;
        if response.is_tunnelled {
            self.tunnel_responses = self.tunnel_responses.saturating_add(1);
            self.is_blocked |= self.tunnel_responses >= RESPONSES_TO_BLOCK;
            return;
        }

        self.tunnel_responses = 0;
        if std::mem::take(&mut self.missed_rounds) > 0 {
            self.good_rounds = self.good_rounds.saturating_add(1);
        }
        self.is_blocked &= self.good_rounds < ROUNDS_TO_RETURN;
    }
}

/// The paths to all neighbours, by the first address of their pod CIDR.
#[derive(Default)]
pub struct Selector {
    paths: BTreeMap<IpAddr, Path>,
    /// The neighbours without a direct route, which have no entry in `paths`.
    off_link: BTreeSet<IpAddr>,
    rotation: VecDeque<IpAddr>,
    /// The neighbours that have `watched_rounds`, each once.
    watched: VecDeque<IpAddr>,
    last_round: BTreeSet<IpAddr>,
    has_changed: bool,
}

impl Selector {
    /// Replaces the neighbours. A new one starts with the path of its route.
    pub fn set_neighbours(&mut self, neighbours: &Neighbours) {
        self.paths.retain(|id, _| neighbours.get(id).is_some_and(|neighbour| neighbour.address.is_some()));
        self.rotation.retain(|id| self.paths.contains_key(id));
        self.watched.retain(|id| self.paths.contains_key(id));
        self.off_link.clear();
        for (id, neighbour) in neighbours {
            if neighbour.address.is_none() {
                self.off_link.insert(*id);
                continue;
            }
            if self.paths.contains_key(id) {
                continue;
            }
            let path = Path {
                token: rand::random(),
                is_blocked: neighbour.is_tunnelled,
                tunnel_responses: RESPONSES_TO_BLOCK / 2,
                ..Path::default()
            };
            self.paths.insert(*id, path);
            self.rotation.push_back(*id);
            self.watch(*id);
        }
        self.has_changed = true;
    }

    fn watch(&mut self, id: IpAddr) {
        if let Some(path) = self.paths.get_mut(&id)
            && std::mem::replace(&mut path.watched_rounds, WATCHED_ROUNDS) == 0
        {
            self.watched.push_back(id);
        }
    }

    /// Starts a round, and returns its requests with their receivers.
    pub fn round(&mut self) -> Vec<(IpAddr, Probe)> {
        for id in std::mem::take(&mut self.last_round) {
            if self.paths.get(&id).is_some_and(|path| path.missed_rounds == 1) {
                self.watch(id);
            }
        }

        let watched = Vec::from_iter(self.watched.drain(..MAX_WATCHED.min(self.watched.len())));
        self.rotation.rotate_left(ROTATED.min(self.rotation.len()));
        self.last_round = self.rotation.iter().take(ROTATED).chain(&watched).copied().collect();

        let mut requests = Vec::new();
        for id in &self.last_round {
            let Some(path) = self.paths.get_mut(id) else { continue };
            requests.extend(path.requests().into_iter().map(|request| (*id, request)));
            if watched.contains(id) {
                path.watched_rounds -= 1;
                self.watched.extend((path.watched_rounds > 0).then_some(*id));
            }
        }
        requests
    }

    /// Handles a probe, and returns the response if it is a neighbour's request. A request can only cause more probes.
    pub fn receive(&mut self, from: IpAddr, probe: Probe) -> Option<Probe> {
        if probe.is_tunnelled && !probe.is_response && self.off_link.contains(&from) {
            return Some(Probe { is_response: true, is_blocked: true, ..probe });
        }

        let path = self.paths.get_mut(&from)?;
        if !probe.is_response {
            let response = Probe { is_response: true, is_blocked: path.is_blocked, ..probe };
            if probe.is_tunnelled || probe.is_blocked != path.is_blocked_there {
                self.watch(from);
            }
            return Some(response);
        }

        if probe.token == path.token {
            let needed_tunnel = path.needs_tunnel();
            path.record(probe);
            self.has_changed |= path.needs_tunnel() != needed_tunnel;
            if probe.is_tunnelled != path.needs_tunnel() {
                self.watch(from);
            }
        }
        None
    }

    /// Returns the choices if they have changed since the last call.
    pub fn take_choices(&mut self) -> Option<Choices> {
        let has_changed = std::mem::take(&mut self.has_changed);
        has_changed.then(|| self.paths.iter().map(|(id, path)| (*id, path.needs_tunnel())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::Neighbour;

    /// Each of the two nodes knows the other by this address.
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn node(is_tunnelled: bool) -> Selector {
        let neighbour = Neighbour { address: Some(OTHER), tunnel_source: OTHER, tunnel_endpoint: OTHER, is_tunnelled };
        let mut selector = Selector::default();
        selector.set_neighbours(&Neighbours::from([(OTHER, neighbour)]));
        selector
    }

    /// Returns whether each node needs the tunnel afterwards. `passes` gets the index of a probe's sender.
    fn run(nodes: &mut [Selector; 2], rounds: u32, mut passes: impl FnMut(usize, Probe) -> bool) -> [bool; 2] {
        for from in (0..rounds).flat_map(|_| 0..2_usize) {
            for (_, request) in nodes[from].round() {
                if passes(from, request)
                    && let Some(response) = nodes[1 - from].receive(OTHER, request)
                    && passes(1 - from, response)
                {
                    nodes[from].receive(OTHER, response);
                }
            }
        }
        nodes.each_ref().map(|node| node.off_link.contains(&OTHER) || node.paths[&OTHER].needs_tunnel())
    }

    #[test]
    fn a_filter_in_one_direction_moves_both_nodes_until_it_stays_away() {
        let filter = |from: usize, probe: Probe| from == 0 || probe.is_tunnelled;
        let mut nodes = [false; 2].map(node);
        assert_eq!(run(&mut nodes, 4, filter), [true; 2]);
        for _ in 0..5 {
            assert_eq!(run(&mut nodes, 30, |_, _| true), [true; 2]);
            assert_eq!(run(&mut nodes, 5, filter), [true; 2]);
        }
        assert_eq!(run(&mut nodes, 41, |_, _| true), [false; 2]);
        assert_eq!(run(&mut nodes, 7, filter), [true; 2]);
    }

    #[test]
    fn silence_loss_and_forged_responses_change_nothing() {
        let mut nodes = [false, true].map(node);
        let token = !nodes[0].paths[&OTHER].token;
        nodes[0].receive(OTHER, Probe { is_response: true, is_tunnelled: true, is_blocked: true, token });
        assert_eq!(run(&mut nodes, 100, |_, _| false), [false, true]);

        let mut nodes = [false; 2].map(node);
        let mut sent = 0;
        for _ in 0..1000 {
            let loses_a_fifth = |_: usize, _: Probe| {
                sent += 1;
                crate::digest::digest(&format!("packet {sent}"))[0] > 50
            };
            assert_eq!(run(&mut nodes, 1, loses_a_fifth), [false; 2]);
        }
    }

    #[test]
    fn a_node_without_a_direct_route_moves_the_other_to_the_tunnel() {
        let mut nodes = [false; 2].map(node);
        let neighbour = Neighbour { address: None, tunnel_source: OTHER, tunnel_endpoint: OTHER, is_tunnelled: true };
        nodes[1].set_neighbours(&Neighbours::from([(OTHER, neighbour)]));
        assert!(nodes[1].round().is_empty());
        assert_eq!(run(&mut nodes, 2, |_, _| true), [true; 2]);
        assert_eq!(run(&mut nodes, 100, |_, _| true), [true; 2]);

        nodes[1].set_neighbours(&Neighbours::from([(OTHER, Neighbour { address: Some(OTHER), ..neighbour })]));
        assert_eq!(run(&mut nodes, 42, |_, _| true), [false; 2]);
    }

    #[test]
    fn nodes_that_start_on_different_paths_agree_at_once() {
        let mut nodes = [false, true].map(node);
        assert_eq!(run(&mut nodes, 1, |_, _| true), [true; 2]);
        assert_eq!(run(&mut nodes, 41, |_, _| true), [false; 2]);
    }
}
