//! Lifeguard's rule: an observer that has lost most of the others is more likely at fault than they are.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use k8s_openapi::api::core::v1::Node;
use state::resource::NODES;
use state::{Key, State};

use crate::failover::gate::is_mass_failure;
use crate::node::placement::ZONE;
use crate::object::header::NodeHeader;
use crate::object::record;

/// Returns whether an observer that has lost `lost` of the `others` that it watches must doubt itself first.
pub(super) fn doubts_itself(lost: usize, others: usize) -> bool {
    if state::mutants::is_chosen("observer-never-doubts") {
        return false;
    }
    problem::damping::is_most(lost, others)
}

/// The nodes that the leader has just lost, and the witnesses of that.
pub(crate) struct Loss<'a> {
    /// The names of the nodes that are missing without an explanation.
    pub lost: BTreeSet<&'a str>,
    /// The number of nodes that remain.
    pub witnesses: usize,
    /// Whether a master runs on another machine than the only witness.
    pub has_remote_master: bool,
}

impl Loss<'_> {
    /// Returns whether a witness has lost most of the other nodes. They may be sound, so they earn no penalty.
    pub(super) fn is_most(&self) -> bool {
        doubts_itself(self.lost.len(), (self.lost.len() + self.witnesses).saturating_sub(1))
    }

    /// Returns whether two machines that reach each other see the loss, so that no single cable explains it.
    fn is_confirmed(&self) -> bool {
        self.witnesses + usize::from(self.has_remote_master) >= 2
    }

    /// Returns the only lost node, if the observer's own cable would explain its loss just as well.
    pub(super) fn unconfirmed(&self) -> Option<&str> {
        if self.lost.len() == 1 && !self.is_confirmed() { self.lost.first().copied() } else { None }
    }

    /// Returns whether even reversible steps wait for `timing::DOUBT_PERIOD`. Reads all Nodes only if most are lost.
    pub(crate) fn is_doubtful(&self, state: &State) -> bool {
        self.is_most()
            && (!self.is_confirmed() || is_mass_failure(self.count_causes(state), self.lost.len(), self.witnesses))
    }

    fn count_causes(&self, state: &State) -> usize {
        let mut lost_by_zone = BTreeMap::<&str, usize>::new();
        let mut live_zones = BTreeSet::<&str>::new();
        for (key, node) in state.list(NODES, None) {
            let zone = node.header.labels.get(ZONE).unwrap_or("");
            if self.lost.contains(key.name.as_str()) {
                *lost_by_zone.entry(zone).or_default() += 1;
            } else if NodeHeader::new(node).is_ready() {
                live_zones.insert(zone);
            }
        }
        lost_by_zone.into_iter().map(|(zone, lost)| if live_zones.contains(zone) { lost } else { 1 }).sum()
    }
}

/// Returns whether one of the `masters` is known to run on another machine than the Node `name`.
pub(super) fn has_remote_master(state: &State, name: &str, masters: &[SocketAddr]) -> bool {
    let [master] = masters else { return !masters.is_empty() };
    // A damaged Node confirms nothing. The node lifecycle controller reports it.
    let node = state.get(&Key::node(name)).and_then(|node| record::decode_or_skip::<Node>(node));
    let listed = node.and_then(|node| node.status?.addresses).unwrap_or_default();
    let addresses = Vec::from_iter(listed.iter().filter_map(|entry| entry.address.parse::<IpAddr>().ok()));
    !master.ip().is_loopback() && !addresses.is_empty() && !addresses.contains(&master.ip())
}
