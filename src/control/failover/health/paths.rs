//! Finds the machines at fault in what the nodes' probe meshes report about the paths between them.
//!
//! **Invariant:** a node is not trusted. Alone, it can accuse no other node that sends heartbeats, and several count
//! only as far as `witnesses` says.

use std::collections::{BTreeMap, BTreeSet};

use state::{Key, State};

use super::doubt::doubts_itself;
use super::witnesses::Witnesses;
use crate::object::header::NodeHeader;

/// Maximum number of faults that one report names.
pub const MAX_PATH_FAULTS: usize = 16;
/// Maximum number of nodes whose reports are collected. So many report only what all of them see.
pub const MAX_PATH_REPORTS: usize = 512;
/// The number of faulty paths that show which of their ends is at fault.
const MIN_WITNESSES: usize = 2;

/// What is wrong with the path to a node, from the least to the most that it proves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathFault {
    /// The kernel responds, and the dataplane does not. The pods may still serve.
    Frozen,
    /// Many packets are lost.
    Loss,
    /// Small packets pass, and full-sized ones do not.
    LargePackets,
    /// Nothing responds.
    Unreachable,
}

/// What one node's mesh sees of the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PathReport {
    /// The number of other nodes that it probes.
    pub peers: u32,
    /// The number of those with a fault, of which `faults` may name only some.
    pub faulty_peers: u32,
    /// At most [`MAX_PATH_FAULTS`] faults, by the name of the other node.
    pub faults: BTreeMap<String, PathFault>,
    /// The nodes among `faults` that are new and have never responded. They may be invented.
    pub unproven: BTreeSet<String>,
}

impl PathReport {
    /// Leaves out the peers that tell the leader nothing: the `reporter` itself, those without a Node, and unreachable
    /// ones that are already Unknown. A dead machine thus does not make every node report for ever.
    pub fn retain_relevant(&mut self, reporter: &str, state: &State) {
        let named = self.faults.len();
        self.faults.retain(|name, fault| {
            let Some(node) = state.get(&Key::node(name)) else { return false };
            let is_known = *fault == PathFault::Unreachable && NodeHeader::new(node).is_unknown();
            name != reporter && !is_known
        });
        self.unproven.retain(|name| self.faults.contains_key(name));
        let removed = (named - self.faults.len()) as u32;
        self.peers = self.peers.saturating_sub(removed);
        self.faulty_peers = self.faulty_peers.saturating_sub(removed);
    }

    /// Returns whether the path to `peer` has a fault, and the peer is known to exist.
    fn has_lost(&self, peer: &str) -> bool {
        self.faults.contains_key(peer) && !self.unproven.contains(peer)
    }

    fn is_doubtful(&self) -> bool {
        let faulty = self.faults.len().max(self.faulty_peers as usize);
        let unproven = self.unproven.len();
        doubts_itself(faulty.saturating_sub(unproven), (self.peers as usize).saturating_sub(unproven))
    }
}

/// Returns whether most of the `nodes` have lost most of the others, so that the network itself is at fault.
pub(super) fn is_shared(reports: &BTreeMap<String, PathReport>, nodes: usize) -> bool {
    doubts_itself(reports.values().filter(|report| report.is_doubtful()).count(), nodes.min(MAX_PATH_REPORTS))
}

/// Returns the fault of each machine that enough witnesses confirm. `reports` are by reporter, `late` are the nodes
/// without a recent heartbeat, and `nodes` is the number of all nodes.
pub(super) fn attribute<'a>(
    reports: &'a BTreeMap<String, PathReport>,
    late: &BTreeSet<&str>,
    nodes: usize,
    witnesses: &Witnesses,
) -> BTreeMap<&'a str, PathFault> {
    let is_live = |name: &str| !late.contains(name);
    let mut accusers = BTreeMap::<&str, usize>::new();
    for name in reports.values().flat_map(|report| report.faults.keys()) {
        *accusers.entry(name.as_str()).or_default() += 1;
    }

    // For each accused machine, the faults of its paths by their other end.
    let mut accused = BTreeMap::<&str, BTreeMap<&str, PathFault>>::new();
    for (reporter, report) in reports.iter().filter(|(reporter, _)| is_live(reporter)) {
        let own_faults = report.faults.keys().filter(|peer| is_live(peer) && report.has_lost(peer)).count();
        for (peer, fault) in &report.faults {
            if report.is_doubtful() {
                if is_live(peer) && report.has_lost(peer) && !reports.get(peer).is_some_and(PathReport::is_doubtful) {
                    accused.entry(reporter.as_str()).or_default().insert(peer.as_str(), *fault);
                }
            } else if !is_live(peer) || accusers[peer.as_str()] >= 2 * own_faults {
                // A path counts against the end that has far more faulty paths.
                accused.entry(peer.as_str()).or_default().insert(reporter.as_str(), *fault);
            }
        }
    }

    let has_one_witness = nodes.saturating_sub(late.len()) == 1;
    let confirmed = accused.into_iter().filter_map(|(name, paths)| {
        // The leader, which misses the heartbeats, is the second witness if no node can be.
        let needed = if has_one_witness && !is_live(name) { 1 } else { MIN_WITNESSES };
        // A late machine reports nothing, and its silence speaks against it.
        let was_probed = |peer: &str| !is_live(name) || reports.get(name).is_some_and(|own| own.has_lost(peer));
        let is_confirmed = |least: &PathFault| {
            let ends = Vec::from_iter(paths.iter().filter(|(_, fault)| **fault >= *least).map(|(end, _)| *end));
            ends.len() >= needed && witnesses.confirm(name, &ends, was_probed)
        };
        let worst = BTreeSet::from_iter(paths.values().copied()).into_iter().rfind(is_confirmed)?;
        Some((name, worst))
    });
    confirmed.collect()
}
