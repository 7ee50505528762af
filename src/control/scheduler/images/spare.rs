//! Chooses the node for a workload's one spare copy: a node without a replica, because a replacement goes to such a
//! node.
//!
//! **Invariant:** in a cluster that does not change, a copy moves only to a strictly better node or after one of a few
//! failures, so the moves end.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use objects::workload_images::CopyState;
use state::State;

use super::{Workload, has_replica, lists_all};
use crate::images::{self, ImageRecord, SpareCopy};
use crate::node::placement::ZONE;
use crate::object::header::PodHeader;
use crate::object::json;
use crate::scheduler::cache::SchedulerCache;
use crate::scheduler::node::PodInfo;
use crate::scheduler::scores::FeasibleNode;
use crate::timers;

/// Time for which a copy stays on a node that fits, although it has failed there or another node is better.
const MIN_STAY_MS: i64 = 30_000;
/// Maximum number of nodes that are given up because the copy has failed there. The next one keeps trying.
const MAX_DECLINED: usize = 3;
/// A node with this many copies gets no more.
const MAX_NODE_COPIES: usize = 256;
/// A node with this many copies of one namespace gets no more of that namespace.
const MAX_NAMESPACE_COPIES: usize = 64;
/// Maximum number of nodes whose copies are counted in one attempt.
const MAX_COUNTED_NODES: usize = 8;

/// The inputs for choosing the node of a copy.
pub(super) struct Choice<'a> {
    pub state: &'a State,
    pub cluster: &'a SchedulerCache,
    pub workload: &'a Workload<'a>,
    /// The result of [`super::usable_ids`].
    pub usable: Vec<Vec<u32>>,
}

impl Choice<'_> {
    /// Updates the copy in `images`. `fits` are nodes for the replacement of `pod`, and include that of the copy if it
    /// is one.
    pub fn update(&self, images: &mut ImageRecord, pod: &PodInfo, mut fits: Vec<FeasibleNode>, now_ms: i64) {
        let nodes = &self.cluster.nodes;
        fits.retain(|fit| !has_replica(&nodes[fit.node], pod));
        let zone = |node: usize| nodes[node].properties.labels.get(ZONE);
        let used = self.workload.pods.iter().filter_map(|(_, pod)| self.cluster.by_name.get(&pod.header.node));
        let zones = BTreeSet::from_iter(used.filter_map(|node| zone(*node)));
        let rank = |fit: FeasibleNode| (fit.preference, zone(fit.node).is_some_and(|zone| !zones.contains(zone)));

        let mut failed_node = None;
        if let Some(spare) = images.spare.clone() {
            if let Some(current) = fits.iter().copied().find(|fit| nodes[fit.node].name == spare.node) {
                let is_recent = timers::delay_end_ms(spare.since_ms, MIN_STAY_MS, now_ms) > now_ms;
                if is_recent || images.declined.len() >= MAX_DECLINED {
                    return;
                }
                if spare.state == CopyState::Failed {
                    fits.retain(|fit| fit.node != current.node);
                    failed_node = Some(spare.node);
                } else if current.preference.is_sound && !images.secret_uids.is_empty() {
                    // A node chooses its own labels, and would get the pull Secrets by claiming a better zone.
                    return;
                } else {
                    fits.retain(|fit| rank(*fit) > rank(current));
                }
            } else if self.is_starting_on(&spare.node) {
                return;
            } else {
                // A complete copy is better than none, and its node may fit again.
                let node = self.cluster.by_name.get(&spare.node).map(|node| &nodes[*node]);
                if spare.state != CopyState::Held || node.is_none_or(|node| !node.exists || has_replica(node, pod)) {
                    images.spare = None;
                }
                images.declined.clear();
            }
        } else {
            images.declined.clear();
        }

        fits.retain(|fit| !images.declined.contains(&nodes[fit.node].name));
        fits.sort_by_cached_key(|fit| {
            let node = &nodes[fit.node];
            // The hash spreads the copies of different workloads.
            let hash = json::fnv32(format!("{} {}", node.name, self.workload.uid).as_bytes());
            let has_images = lists_all(node, &self.usable);
            // After a failure the registry may be down, so a node that needs no pull comes first.
            (Reverse(has_images && failed_node.is_some()), Reverse((rank(*fit), has_images)), hash)
        });
        let mut best = fits.iter().take(MAX_COUNTED_NODES).map(|fit| nodes[fit.node].name.as_str());
        if let Some(node) = best.find(|node| self.accepts_copy(node)) {
            images.spare = Some(SpareCopy { node: node.to_owned(), state: CopyState::Wanted, since_ms: now_ms });
            images.declined.extend(failed_node);
        }
    }

    fn is_starting_on(&self, node: &str) -> bool {
        self.workload.pods.iter().any(|(_, pod)| pod.header.node == node && PodHeader::new(pod).is_pending())
    }

    fn accepts_copy(&self, node: &str) -> bool {
        let copies = images::copies_on(self.state, node);
        let own = copies.iter().filter(|(_, copy)| images::namespace_of(copy) == self.workload.key.namespace).count();
        copies.len() < MAX_NODE_COPIES && own < MAX_NAMESPACE_COPIES
    }
}
