//! Scheduler scores, which rank feasible nodes by a weighted sum of values from 0 to 100. To add one, write a function
//! and add it to each profile.

use k8s_openapi::api::core::v1::PodSpec;
use objects::typed::items;
use state::Record;

use super::cache::SchedulerCache;
use super::images::has_replica;
use super::node::NodeInfo;
use super::pod::PodBeingScheduled;
use super::topology::CountSelector;
use crate::failover::health::taints::{NOT_READY, UNREACHABLE};
use crate::failover::health::{DEGRADED, UNSTEADY};
use crate::node::placement;
use crate::object::header::PodHeader;

/// The range of image bytes on a node over which the image locality score rises from 0 to 100, as in Kubernetes.
const IMAGE_LOCALITY_BYTES: (i64, i64) = (23 << 20, 1000 << 20);
/// The keys of the taints of a machine whose verdict makes it the last choice.
const LAST_CHOICE_TAINTS: [&str; 4] = [UNSTEADY, DEGRADED, NOT_READY, UNREACHABLE];

/// How much a pod prefers a node by `PreferNoSchedule` taints and preferred node affinity, regardless of other pods.
/// Higher is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodePreferenceScore {
    /// Whether the machine is not a last choice. It outranks everything, and no toleration changes it.
    pub is_sound: bool,
    taints: i64,
    affinity: i64,
}

impl NodePreferenceScore {
    /// Computes a pod spec's preference for a node.
    pub fn compute(spec: &PodSpec, node: &NodeInfo) -> Self {
        let preferred = placement::node_affinity(spec)
            .into_iter()
            .flat_map(|affinity| items(&affinity.preferred_during_scheduling_ignored_during_execution));
        let met =
            preferred.filter(|term| placement::term_selects(&term.preference, &node.name, &node.properties.labels));
        let taints = placement::untolerated(spec, &node.properties.taints, &["PreferNoSchedule"]).map(|_| -1).sum();
        let is_sound = !node.properties.taints.iter().any(|taint| LAST_CHOICE_TAINTS.contains(&taint.key.as_str()));
        Self { is_sound, taints, affinity: met.map(|term| i64::from(term.weight)).sum() }
    }
}

/// A node that has passed all filters for a pod.
#[derive(Clone, Copy)]
pub struct FeasibleNode {
    /// The index of the node in the cache.
    pub node: usize,
    /// The pod's preference for the node.
    pub preference: NodePreferenceScore,
}

type ScoreFn = fn(&PodBeingScheduled<'_>, &SchedulerCache, FeasibleNode) -> i64;

#[derive(Clone, Copy)]
enum ScoreNormalization {
    /// The score is already in the range 0 to 100.
    Percent,
    /// The score is normalized so that the worst node gets 0 and the best 100.
    Relative,
}

use ScoreNormalization::{Percent, Relative};

/// A named set of scoring rules, which a pod selects with `spec.schedulerName`.
pub struct SchedulerProfile {
    /// The `spec.schedulerName` that selects this profile.
    pub name: &'static str,
    /// Whether the profile bin-packs, filling the same nodes for as long as pods fit.
    pub bin_packs: bool,
    /// The profile's scores with their weights, applied in addition to `PREFERENCE_SCORES`.
    scores: &'static [(i64, ScoreNormalization, ScoreFn)],
}

/// The scores for a pod's explicit preferences, which all profiles apply and which outweigh their own scores.
const PREFERENCE_SCORES: &[(i64, ScoreNormalization, ScoreFn)] = &[
    (6, Relative, |_, _, fit| fit.preference.taints),
    (5, Relative, |_, _, fit| fit.preference.affinity),
    (5, Relative, inter_pod_affinity),
    (2, Relative, topology_spread),
];

/// The built-in scheduler profiles. The first is the default.
pub const PROFILES: &[SchedulerProfile] = &[
    SchedulerProfile {
        name: "default-scheduler",
        bin_packs: false,
        scores: &[
            (1, Percent, least_allocated),
            (2, Relative, owner_spread),
            (1, Percent, image_locality),
            (2, Percent, spare_copy),
        ],
    },
    SchedulerProfile {
        name: "hactl-pack",
        bin_packs: true,
        scores: &[(-2, Relative, least_allocated), (1, Percent, image_locality), (3, Percent, spare_copy)],
    },
    SchedulerProfile {
        name: "hactl-warm",
        bin_packs: false,
        scores: &[(1, Percent, least_allocated), (3, Relative, image_locality), (3, Percent, spare_copy)],
    },
];

/// Returns the profile that a pod selects, or `None` if the pod belongs to another scheduler.
pub fn profile(pod: &Record) -> Option<&'static SchedulerProfile> {
    let name = PodHeader::new(pod).scheduler_name();
    PROFILES.iter().find(|profile| name.is_empty() || profile.name == name)
}

/// Returns the index of the feasible node with the highest total score, or of the first of several.
pub fn best(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fits: &[FeasibleNode]) -> Option<usize> {
    let mut totals = vec![0; fits.len()];
    let mut scores = Vec::with_capacity(fits.len());
    for (weight, scale, score) in PREFERENCE_SCORES.iter().chain(pod.profile.scores) {
        scores.clear();
        scores.extend(fits.iter().map(|fit| score(pod, cluster, *fit)));
        let (least, most) = match scale {
            Percent => (0, 100),
            Relative => (*scores.iter().min()?, *scores.iter().max()?),
        };
        if least < most {
            totals
                .iter_mut()
                .zip(&scores)
                .for_each(|(total, score)| *total += weight * (score - least) * 100 / (most - least));
        }
    }
    fits.iter().zip(totals).min_by_key(|(_, total)| -total).map(|(fit, _)| fit.node)
}

/// Scores a node by the percentage of its CPU and memory that would remain free.
fn least_allocated(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    let node = &cluster.nodes[fit.node];
    let requested = pod.info.request.non_zero();
    let allocatable = node.properties.allocatable;
    let used = node.requested.non_zero;
    let free_percent = |total: i64, used: i64, requested: i64| (total - used - requested).max(0) * 100 / total.max(1);
    let cpu = free_percent(allocatable.cpu_millis, used.cpu_millis, requested.cpu_millis);
    let memory = free_percent(allocatable.memory_bytes, used.memory_bytes, requested.memory_bytes);
    (cpu + memory) / 2
}

/// Scores a node higher if it has fewer pods of the same controller, unless the pod has its own soft spread
/// constraints.
pub fn owner_spread(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    let stated = pod.inter_pod.preferred_spread.first().is_some_and(|counts| {
        matches!(cluster.shared.topology_counts[*counts].counted, CountSelector::SelectedActive(_))
    });
    if stated {
        return 0;
    }

    let owners = &cluster.nodes[fit.node].requested.owners;
    let replicas = pod.info.owner.and_then(|owner| owners.get(&owner));
    -replicas.copied().unwrap_or(0)
}

/// Scores a node higher if its topology domains have fewer pods that match the pod's soft spread constraints.
pub fn topology_spread(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    let constraints = pod.inter_pod.preferred_spread.iter().map(|counts| &cluster.shared.topology_counts[*counts]);
    let around = constraints.map(|counts| match counts.counted {
        CountSelector::Owned(..) => counts.in_domain_of(fit.node).unwrap_or(counts.min_count()),
        _ => counts.in_domain_of(fit.node).unwrap_or(counts.max_count() + 1),
    });
    -around.sum::<i64>()
}

/// Scores a node by the weighted number of pods in its domains that match preferred affinity and anti-affinity terms.
pub fn inter_pod_affinity(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    pod.inter_pod
        .preferred_affinity
        .iter()
        .map(|(counts, weight)| weight * cluster.shared.topology_counts[*counts].in_domain_of(fit.node).unwrap_or(0))
        .sum()
}

/// Scores the node with the workload's spare copy, until it has a replica.
fn spare_copy(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    if pod.image_hints.spare == Some(fit.node) && !has_replica(&cluster.nodes[fit.node], &pod.info) { 100 } else { 0 }
}

fn image_locality(pod: &PodBeingScheduled<'_>, cluster: &SchedulerCache, fit: FeasibleNode) -> i64 {
    let (least, most) = IMAGE_LOCALITY_BYTES;
    let there = &cluster.nodes[fit.node].images;
    let bytes = pod.images.iter().filter_map(|image| there.get(image)).fold(0, |sum, bytes| most.min(sum + bytes));
    (bytes - least).max(0) * 100 / (most - least)
}
