//! Which of the nodes that fit is best: the sum of weighted scores from 0 to 100. To add one: a function and a row in each profile.

use serde_json::Value;
use state::Record;

use super::cluster::Cluster;
use super::node::Node;
use super::pod::Pod;
use super::topology::Counted;
use crate::{emit, json, placement};

/// Images below the first are as good as pulled, those above the second count no more. As in Kubernetes.
const IMAGE_BYTES: (i64, i64) = (23 << 20, 1000 << 20);

/// What a pod thinks of a node whatever runs there; more is better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Liking {
    taints: i64,
    affinity: i64,
}

impl Liking {
    pub fn of(spec: &Value, node: &Node) -> Self {
        let preferred = json::items(&spec["affinity"]["nodeAffinity"], placement::PREFERRED).iter();
        let met = preferred.filter(|one| placement::term_selects(&one["preference"], &node.name, &node.offer.labels));
        let taints = placement::untolerated(spec, &node.offer.taints, &["PreferNoSchedule"]).map(|_| -1).sum();
        Self { taints, affinity: met.map(|one| json::count(one, "weight")).sum() }
    }
}

/// A node that fits.
pub type Fit = (usize, Liking);

type Score = fn(&Pod<'_>, &Cluster, Fit) -> i64;

#[derive(Clone, Copy)]
enum Scale {
    /// From 0 to 100 by itself.
    Percent,
    /// The worst of the nodes gets 0, the best 100.
    Relative,
}

use Scale::{Percent, Relative};

pub struct Profile {
    /// `spec.schedulerName`.
    pub name: &'static str,
    /// It fills the same nodes as long as they fit.
    pub packs: bool,
    /// With their weights, beside [`WISHES`].
    scores: &'static [(i64, Scale, Score)],
}

/// What the pod asks for in so many words weighs more than what a profile thinks good.
const WISHES: &[(i64, Scale, Score)] = &[
    (6, Relative, |_, _, (_, liking)| liking.taints),
    (5, Relative, |_, _, (_, liking)| liking.affinity),
    (5, Relative, company),
    (2, Relative, uncrowded),
];

pub const PROFILES: &[Profile] = &[
    Profile {
        name: "default-scheduler",
        packs: false,
        scores: &[(1, Percent, free), (2, Relative, apart), (1, Percent, images)],
    },
    Profile { name: "hactl-pack", packs: true, scores: &[(-2, Relative, free), (1, Percent, images)] },
    Profile { name: "hactl-warm", packs: false, scores: &[(1, Percent, free), (3, Relative, images)] },
];

/// `None`: the pod is another scheduler's.
pub fn profile(pod: &Record) -> Option<&'static Profile> {
    let name = emit::field(pod, "spec.schedulerName");
    PROFILES.iter().find(|profile| name.is_empty() || profile.name == name)
}

/// Of equals the first.
pub fn best(pod: &Pod<'_>, cluster: &Cluster, fits: &[Fit]) -> Option<Fit> {
    let (mut totals, mut scores) = (vec![0; fits.len()], Vec::with_capacity(fits.len()));
    for (weight, scale, score) in WISHES.iter().chain(pod.profile.scores) {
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
    fits.iter().zip(totals).min_by_key(|(_, total)| -total).map(|(fit, _)| *fit)
}

/// The share of cpu and memory that stays free.
fn free(pod: &Pod<'_>, cluster: &Cluster, (node, _): Fit) -> i64 {
    let (Node { offer, load, .. }, asked) = (&cluster.nodes[node], pod.resident.request.weight());
    (0..2)
        .map(|at| (offer.cpu_memory[at] - load.weight[at] - asked[at]).max(0) * 100 / offer.cpu_memory[at].max(1))
        .sum::<i64>()
        / 2
}

/// Few pods of the same controller, unless the pod says how it spreads.
pub fn apart(pod: &Pod<'_>, cluster: &Cluster, (node, _): Fit) -> i64 {
    let stated = pod
        .company
        .crowds
        .first()
        .is_some_and(|tally| matches!(cluster.shared.tallies[*tally].counted, Counted::Staying(_)));
    -pod.resident.owner.filter(|_| !stated).and_then(|owner| cluster.nodes[node].load.owners.get(&owner)).unwrap_or(&0)
}

pub fn uncrowded(pod: &Pod<'_>, cluster: &Cluster, (node, _): Fit) -> i64 {
    let crowds = pod.company.crowds.iter().map(|tally| &cluster.shared.tallies[*tally]);
    let around = crowds.map(|tally| match tally.counted {
        Counted::Owned(..) => tally.around(node).unwrap_or(tally.least()),
        _ => tally.around(node).unwrap_or(tally.most() + 1),
    });
    -around.sum::<i64>()
}

pub fn company(pod: &Pod<'_>, cluster: &Cluster, (node, _): Fit) -> i64 {
    pod.company
        .liked
        .iter()
        .map(|(tally, worth)| worth * cluster.shared.tallies[*tally].around(node).unwrap_or(0))
        .sum()
}

fn images(pod: &Pod<'_>, cluster: &Cluster, (node, _): Fit) -> i64 {
    let ((least, most), there) = (IMAGE_BYTES, &cluster.nodes[node].images);
    let bytes = pod.images.iter().filter_map(|image| there.get(image)).fold(0, |sum, bytes| most.min(sum + bytes));
    (bytes - least).max(0) * 100 / (most - least)
}
