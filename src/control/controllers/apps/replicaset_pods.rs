//! The indexes through which a ReplicaSet reads its pods: their numbers, the order in which they are deleted, and the
//! pods of its predecessors. A change of one pod updates each of them in logarithmic time.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use objects::kinds::Role;
use objects::selector::LabelSelector;
use state::resource::PODS;
use state::{Key, Record, Revision, State};

use super::claimed_pods::{ClaimedPods, PodClaimRule};
use super::workload::KeyedRecord;
use crate::failover::fence::lease;
use crate::failover::replica::{self, Replica};
use crate::index_cache::{IndexChange, PodIndex};
use crate::object::header::{PodHeader, PodPhase};
use crate::object::query;
use crate::timers;

/// The numbers of a ReplicaSet's pods in each state.
#[derive(Clone, Copy, Default)]
pub struct PodCounts {
    /// The pods that are not finished, terminating or being replaced. The next three numbers count only such pods.
    pub active: usize,
    /// The pods that have all labels of the template.
    pub fully_labeled: usize,
    /// The pods whose Ready condition is true.
    pub ready: usize,
    /// The pods that have been ready for `minReadySeconds`.
    pub available: usize,
    /// The pods that are being deleted and have not finished.
    pub terminating: usize,
    /// The pods that are not active, but may still run and must not overlap with a replacement.
    pub stopping: usize,
}

/// The properties of a ReplicaSet on which [`ReplicaSetPodIndex`] depends. Its size is not among them.
#[derive(PartialEq)]
pub struct ReplicaSetPodInputs {
    /// The rule that selects the ReplicaSet's pods.
    pub rule: PodClaimRule,
    /// The selector for all labels of the pod template.
    pub template_labels: LabelSelector,
    /// The ReplicaSet's `minReadySeconds`, in milliseconds.
    pub min_ready_ms: i64,
}

/// Counts the pods of a ReplicaSet.
#[derive(Default)]
pub struct ReplicaSetPodIndex {
    /// The pods to adopt and to release.
    pub claimed: ClaimedPods,
    /// The active pods that are marked because of a node failure, by replica name and creation revision.
    originals: BTreeSet<(String, Revision, Key)>,
    /// The active pods without a mark that are annotated as stand-ins, in the same order.
    stand_ins: BTreeSet<(String, Revision, Key)>,
    /// The pods that are being replaced to rebalance the ReplicaSet, and are not terminating.
    pub moving: BTreeSet<Key>,
    /// The numbers of pods, as of the last call of [`Self::advance`].
    counts: PodCounts,
    /// The number of ready pods that become available at each time after `now_ms`.
    becoming_available: BTreeMap<i64, usize>,
    now_ms: Option<i64>,
}

impl ReplicaSetPodIndex {
    /// Returns the replicas that have a pod that is marked because of a node failure.
    pub fn displaced<'a>(&'a self, state: &'a State) -> Vec<Replica<'a>> {
        let mut by_name = BTreeMap::<&str, Replica<'a>>::new();
        for (name, created, key) in &self.originals {
            let Some(pod) = state.get(key) else { continue };
            let younger = (name.clone(), *created, Key::default())..(name.clone(), Revision::MAX, Key::default());
            let stand_in = self.stand_ins.range(younger).next_back();

            let replica = by_name.entry(name).or_insert(Replica { name, originals: Vec::new(), stand_in: None });
            replica.originals.push((key, pod));
            replica.stand_in = stand_in.and_then(|(_, _, key)| Some((key, state.get(key)?)));
        }
        by_name.into_values().collect()
    }

    /// Returns the stand-ins whose originals are all gone, so that the move is final.
    pub fn successors<'a>(&'a self, state: &'a State) -> impl Iterator<Item = KeyedRecord<'a>> {
        let has_original = |name: &String| {
            let first = self.originals.range((name.clone(), 0, Key::default())..).next();
            first.is_some_and(|(other, ..)| other == name)
        };
        let alone = self.stand_ins.iter().filter(move |(name, ..)| !has_original(name));
        alone.filter_map(|(_, _, key)| Some((key, state.get(key)?)))
    }

    /// Counts the pods that have become available by `now_ms`, and returns the time at which the next one will.
    pub fn advance(&mut self, now_ms: i64) -> Option<i64> {
        self.now_ms = Some(now_ms);
        while let Some(next) = self.becoming_available.first_entry() {
            if *next.key() > now_ms {
                return Some(*next.key());
            }
            self.counts.available += next.remove();
        }
        None
    }

    /// Returns the numbers of pods after [`Self::advance`]. A pod that became ready in the future is available.
    pub fn counts(&self, min_ready_ms: i64, now_ms: i64) -> PodCounts {
        let latest_first = self.becoming_available.iter().rev();
        let future = latest_first.take_while(|(at_ms, _)| timers::is_future(**at_ms - min_ready_ms, now_ms));
        let available = self.counts.available + future.map(|(_, pods)| *pods).sum::<usize>();
        PodCounts { available, ..self.counts }
    }
}

impl PodIndex for ReplicaSetPodIndex {
    type Inputs = ReplicaSetPodInputs;

    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        inputs.rule.scan(state, namespace)
    }

    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        if !self.claimed.apply(&inputs.rule, key, pod, change) {
            return false;
        }
        let header = PodHeader::new(pod);
        let counts = &mut self.counts;
        if !header.is_active() {
            change.count_if(&mut counts.terminating, !header.is_finished());
            change.count_if(&mut counts.stopping, replica::delays_replacement(pod));
            return true;
        }
        let entry = || (replica::replica_name(key, pod).to_owned(), pod.created, key.clone());
        match header.role() {
            Role::Lost | Role::Returned => change.update_set(&mut self.originals, entry()),
            Role::Rebalancing => change.update_set(&mut self.moving, key.clone()),
            Role::Replica | Role::Restored | Role::Stopping => {}
        }
        if !header.role().counts() {
            return true;
        }

        if header.stand_in_for().is_some() {
            change.update_set(&mut self.stand_ins, entry());
        }
        change.count_if(&mut counts.active, true);
        change.count_if(&mut counts.fully_labeled, query::is_selected(&inputs.template_labels, pod));
        if header.is_ready() {
            change.count_if(&mut counts.ready, true);
            let available_ms = header.ready_since_ms().unwrap_or(0) + inputs.min_ready_ms;
            if inputs.min_ready_ms == 0 || self.now_ms.is_some_and(|now_ms| available_ms <= now_ms) {
                change.count_if(&mut counts.available, true);
            } else {
                change.count_in(&mut self.becoming_available, available_ms);
            }
        }
        true
    }
}

/// Whether a pod is scheduled, how far its phase has advanced, whether it is ready, and its deletion cost.
type PodWorth = (bool, u8, bool, i64);
/// The time at which a pod became ready, its number of restarts, and the time of its creation.
type PodSeniority = Reverse<(i64, i64, i64)>;
/// A pod's place in the order of deletion. The number is that of the Deployment's pods on the same node, without the
/// ReplicaSet's pods that are deleted earlier. The last item is the pod's name.
type DeletionRank = (PodWorth, Reverse<usize>, PodSeniority, Arc<str>);

/// Returns the parts of a pod's place in the order of deletion that do not depend on other pods.
pub fn worth_and_seniority(pod: &Record) -> (PodWorth, PodSeniority) {
    let header = PodHeader::new(pod);
    let phase = match header.phase() {
        // A pod that starts again after a reboot outranks its replacement, unless that is ready.
        _ if header.is_ready() || header.role() == Role::Restored => 3,
        Some(PodPhase::Pending) | None => 0,
        Some(PodPhase::Unknown) => 1,
        Some(_) => 2,
    };
    (
        (!pod.header.node.is_empty(), phase, header.is_ready(), header.deletion_cost()),
        Reverse((header.ready_since_ms().unwrap_or(0), header.restarts(), pod.header.creation_ms)),
    )
}

/// The active pods of one Deployment on one node.
#[derive(Default)]
struct PodsOnNode {
    own: BTreeSet<(PodWorth, PodSeniority, Arc<str>)>,
    /// The number of pods of the Deployment's other ReplicaSets.
    of_siblings: usize,
}

impl PodsOnNode {
    /// Returns the ranks of the ReplicaSet's pods in ascending order.
    fn ranks(&self) -> impl Iterator<Item = DeletionRank> {
        let total = self.own.len() + self.of_siblings;
        let pods = self.own.iter().enumerate();
        pods.map(move |(earlier, (worth, seniority, name))| {
            (*worth, Reverse(total - earlier), *seniority, name.clone())
        })
    }
}

/// The properties of a ReplicaSet on which [`PodDeletionOrder`] depends.
#[derive(PartialEq)]
pub struct DeletionOrderInputs {
    /// The rule that selects the ReplicaSet's pods.
    pub rule: PodClaimRule,
    /// The UIDs of the other ReplicaSets of the same Deployment.
    pub siblings: BTreeSet<String>,
}

/// Orders the active pods of a ReplicaSet for scaling down. It prefers pods that are unscheduled, pending, not ready,
/// lower in deletion cost, on a node with more pods of the same Deployment, ready for a shorter time, restarted more
/// often, and younger. It omits the pods that are being replaced.
///
/// One pod changes the ranks of all pods on its node, but not their order. Only the first of each node is therefore
/// ranked, and the nodes' lists are merged on demand.
#[derive(Default)]
pub struct PodDeletionOrder {
    nodes: BTreeMap<String, PodsOnNode>,
    /// The lowest rank on each node, with the name of the node.
    first_of_node: BTreeMap<DeletionRank, String>,
}

impl PodDeletionOrder {
    /// Returns the names of the `count` pods to delete first, in order.
    pub fn first(&self, count: usize) -> Vec<Arc<str>> {
        let nodes = self.first_of_node.values().take(count).filter_map(|node| self.nodes.get(node));
        let mut lists = Vec::from_iter(nodes.map(PodsOnNode::ranks));
        let mut heads =
            BTreeMap::from_iter(lists.iter_mut().enumerate().filter_map(|(at, list)| Some((list.next()?, at))));
        let mut names = Vec::new();
        while names.len() < count
            && let Some(((.., name), at)) = heads.pop_first()
        {
            names.push(name);
            heads.extend(lists[at].next().map(|rank| (rank, at)));
        }
        names
    }
}

impl PodIndex for PodDeletionOrder {
    type Inputs = DeletionOrderInputs;

    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        let mut pods = inputs.rule.scan(state, namespace);
        pods.retain(|(key, pod)| inputs.rule.claims(key, pod));
        pods.extend(inputs.siblings.iter().flat_map(|uid| query::controlled_by(state, uid, PODS)));
        pods
    }

    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        let is_own = inputs.rule.claims(key, pod);
        if !is_own && !query::controller_of(pod).is_some_and(|uid| inputs.siblings.contains(uid)) {
            return false;
        }
        if !PodHeader::new(pod).is_active() || !PodHeader::new(pod).role().counts() {
            return true;
        }
        let node = self.nodes.entry(pod.header.node.clone()).or_default();
        if let Some(first) = node.ranks().next() {
            self.first_of_node.remove(&first);
        }
        if is_own {
            let (worth, seniority) = worth_and_seniority(pod);
            change.update_set(&mut node.own, (worth, seniority, key.name.as_str().into()));
        } else {
            change.count_if(&mut node.of_siblings, true);
        }
        self.first_of_node.extend(node.ranks().next().map(|first| (first, pod.header.node.clone())));
        if node.own.is_empty() && node.of_siblings == 0 {
            self.nodes.remove(&pod.header.node);
        }
        true
    }
}

/// Counts the at-most-once pods that match a selector and may still be running.
#[derive(Default)]
pub struct ExclusivePodCounts {
    /// The number of pods by the UID of their controller.
    pub by_controller: BTreeMap<String, usize>,
}

impl PodIndex for ExclusivePodCounts {
    type Inputs = LabelSelector;

    fn scan<'a>(selector: &'a LabelSelector, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        query::candidates(state, PODS, namespace, selector)
    }

    fn apply(&mut self, selector: &LabelSelector, _: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        let is_selected = query::is_selected(selector, pod);
        if is_selected
            && lease::is_exclusive(pod)
            && let Some(uid) = query::controller_of(pod)
        {
            change.count_in(&mut self.by_controller, uid.to_owned());
        }
        is_selected
    }
}
