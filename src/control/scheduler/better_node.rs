//! Finds the node for a new pod, and says whether another node suits a running pod better. `maintenance` moves pods.

use std::sync::Arc;

use super::cache::SchedulerCache;
use super::node::PodInfo;
use super::pod::PodBeingScheduled;
use super::scores::{self, FeasibleNode, NodePreferenceScore};
use super::{Scheduler, filters};

/// Maximum number of moves in flight in the cluster.
pub(crate) const MAX_MOVES: usize = 10;

impl Scheduler {
    /// Returns the node that the scheduler would choose for the pod's replacement, if it is better than `from`.
    pub(crate) fn find_better_node(
        &mut self,
        pod: &PodBeingScheduled<'_>,
        from: usize,
        can_overlap: bool,
    ) -> Option<usize> {
        let best = if can_overlap {
            self.best_node(pod, Some((from, pod.info.clone())))
        } else {
            self.cache.count(from, &pod.info, -1);
            let best = self.best_node(pod, None);
            self.cache.count(from, &pod.info, 1);
            best
        };
        best.filter(|to| self.is_better(pod, from, *to))
    }

    /// Returns the moving pod of the same controller, with the index of its node.
    pub(super) fn moving_replica(&self, pod: &PodBeingScheduled<'_>) -> Option<(usize, Arc<PodInfo>)> {
        let owner = pod.info.owner?;
        self.cache.moving.values().take(MAX_MOVES).find(|(_, moving)| moving.owner == Some(owner)).cloned()
    }

    /// Returns the feasible node with the highest score. With the default profile, the replacement of a moving pod
    /// prefers the nodes that are better than that pod's, so that images and free resources cannot undo the move.
    pub(super) fn best_node(
        &mut self,
        pod: &PodBeingScheduled<'_>,
        replaced: Option<(usize, Arc<PodInfo>)>,
    ) -> Option<usize> {
        let fits = self.find_feasible_nodes(pod);
        let better = match replaced {
            Some((from, old)) if pod.profile.name == scores::PROFILES[0].name => {
                self.better_nodes(pod, &old, from, &fits)
            }
            _ => Vec::new(),
        };

        let candidates = if better.is_empty() { fits } else { better };
        scores::best(pod, &self.cache, &candidates)
    }

    /// Returns whether the node `to` suits a pod better than `from`, on which it runs.
    pub(crate) fn is_better(&mut self, pod: &PodBeingScheduled<'_>, from: usize, to: usize) -> bool {
        let preference = NodePreferenceScore::compute(&pod.spec, &self.cache.nodes[to]);
        !self.better_nodes(pod, &pod.info, from, &[FeasibleNode { node: to, preference }]).is_empty()
    }

    /// Returns the candidates that suit a pod better than `from`, on which the cache counts it as `old`. More free
    /// resources are not enough, because they change constantly. Without the annotation, the replicas must also spread.
    fn better_nodes(
        &mut self,
        pod: &PodBeingScheduled<'_>,
        old: &PodInfo,
        from: usize,
        candidates: &[FeasibleNode],
    ) -> Vec<FeasibleNode> {
        self.cache.count(from, old, -1);
        let cluster = &self.cache;
        let fits = |node: usize| filters::all_failures(pod, cluster, node).next().is_none();
        let rank = |fit: FeasibleNode| Rank {
            preference: fit.preference,
            affinity: scores::inter_pod_affinity(pod, cluster, fit),
            spread: [scores::topology_spread(pod, cluster, fit), node_spread(pod, cluster, fit)],
        };

        let preference = NodePreferenceScore::compute(&pod.spec, &cluster.nodes[from]);
        let here = rank(FeasibleNode { node: from, preference });
        let must_leave = old.deschedule && !fits(from);
        let is_gain = |there: Rank| {
            let spreads = there.spread > here.spread && !pod.profile.bin_packs;
            must_leave || (there > here && (old.deschedule || spreads))
        };
        let better = candidates
            .iter()
            .copied()
            .filter(|fit| fit.preference.is_sound && is_gain(rank(*fit)) && fits(fit.node))
            .collect();
        self.cache.count(from, old, 1);
        better
    }
}

/// The scores of a node that do not depend on its load, the most important first. Higher is better.
#[derive(PartialEq, PartialOrd)]
struct Rank {
    preference: NodePreferenceScore,
    affinity: i64,
    /// The spread over topology domains, and over nodes.
    spread: [i64; 2],
}

/// Scores a node higher if it has fewer replicas. Unlike in the scheduler, this also applies to a pod with soft spread
/// constraints, because they may be satisfied on one node, as in a cluster without zones.
fn node_spread(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    // An annotated pod may be evicted first, and then only the scheduler's own scores place its replacement.
    if pod.info.deschedule {
        return scores::owner_spread(pod, cluster, fit);
    }

    let owners = &cluster.nodes[fit.node].requested.owners;
    let replicas = pod.info.owner.and_then(|owner| owners.get(&owner));
    -replicas.copied().unwrap_or(0)
}
