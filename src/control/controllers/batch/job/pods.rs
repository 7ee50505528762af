//! The index through which a Job reads its pods. A change of one pod updates it in logarithmic time.
//!
//! It does not depend on the Job's status, which changes with nearly every pod.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use state::{Key, Record, Revision, State};

use super::{completion_index, has_succeeded};
use crate::controllers::apps::claimed_pods::{ClaimedPods, PodClaimRule};
use crate::controllers::apps::workload::KeyedRecord;
use crate::controllers::range_set::RangeSet;
use crate::failover::fence::lease;
use crate::failover::replica;
use crate::index_cache::{IndexChange, PodIndex};
use crate::object::header::PodHeader;

/// The properties of a Job on which [`JobPodIndex`] depends.
#[derive(PartialEq)]
pub struct JobPodInputs {
    /// The rule that selects the Job's pods.
    pub rule: PodClaimRule,
    /// The Job's `spec.completions` if it is an Indexed Job.
    pub index_count: Option<usize>,
    /// Whether the Job's `podReplacementPolicy` is `Failed`.
    pub waits_for_failure: bool,
}

/// An active pod. Those that a Job prefers to keep sort first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct ActivePod {
    is_unready: bool,
    is_unscheduled: bool,
    created: Revision,
    /// The pod's key.
    pub key: Key,
}

/// A pod that has ended and still has the tracking finalizer. Pods sort in the order in which they are counted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct UncountedPod {
    has_failed: bool,
    created: Revision,
    /// The pod's key.
    pub key: Key,
}

/// The completion indexes of some pods, of which several can have the same.
#[derive(Default)]
pub struct UsedIndexes {
    pod_counts: BTreeMap<usize, usize>,
    /// The indexes that have at least one pod.
    pub ranges: RangeSet,
}

impl UsedIndexes {
    /// Returns the number of distinct indexes.
    pub fn count(&self) -> usize {
        self.pod_counts.len()
    }

    fn apply(&mut self, index: Option<usize>, change: IndexChange) {
        let Some(index) = index else { return };
        change.count_in(&mut self.pod_counts, index);
        self.ranges.set(index, self.pod_counts.contains_key(&index));
    }
}

/// The pods of a Job, grouped by what the Job has to do with them.
#[derive(Default)]
pub struct JobPodIndex {
    /// The pods to adopt and to release.
    pub claimed: ClaimedPods,
    /// The number of pods in any state.
    pub total: usize,
    /// The pods that are neither finished nor being deleted.
    pub active: BTreeSet<ActivePod>,
    /// The completion indexes of the active pods.
    pub active_indexes: UsedIndexes,
    /// The number of active pods that are ready.
    pub ready: usize,
    /// The number of active pods that lack the tracking finalizer.
    pub untracked: usize,
    /// The sum of the active pods' restart counts.
    pub restarts: i64,
    /// The pods that are being deleted and may still run.
    pub terminating: BTreeSet<Key>,
    /// The number of terminating pods that must not be replaced or counted yet, so that they may still succeed.
    pub awaited: usize,
    /// The completion indexes of the awaited pods.
    pub awaited_indexes: UsedIndexes,
    /// The pods to count in the Job's status.
    pub uncounted: BTreeSet<UncountedPod>,
    /// The completion index and creation revision of each pod with the tracking finalizer.
    tracked: BTreeSet<(usize, Revision)>,
    /// The revisions of the succeeded pods that are not being deleted.
    successes: BTreeSet<Revision>,
    /// The failed pods that are not being deleted, with their revisions.
    failures: BTreeSet<(Revision, Key)>,
}

impl JobPodIndex {
    /// Returns whether a completion index has a tracked pod that is younger than `pod`.
    pub fn has_successor(&self, index: usize, pod: &Record) -> bool {
        self.tracked.range((index, pod.created + 1)..(index + 1, 0)).next().is_some()
    }

    /// Iterates over the pods that have failed since the last success, the latest first.
    pub fn recent_failures(&self) -> impl Iterator<Item = &Key> {
        let success = self.successes.last().copied();
        self.failures.iter().rev().take_while(move |(revision, _)| Some(*revision) > success).map(|(_, key)| key)
    }

    fn apply_active(&mut self, key: &Key, pod: &Record, change: IndexChange) {
        let header = PodHeader::new(pod);
        let active = ActivePod {
            is_unready: !header.is_ready(),
            is_unscheduled: pod.header.node.is_empty(),
            created: pod.created,
            key: key.clone(),
        };
        change.update_set(&mut self.active, active);
        change.count_if(&mut self.ready, header.is_ready());
        change.count_if(&mut self.untracked, !header.is_tracked_by_job());
        self.restarts = match change {
            IndexChange::Add => self.restarts.wrapping_add(header.restarts()),
            IndexChange::Remove => self.restarts.wrapping_sub(header.restarts()),
        };
    }
}

impl PodIndex for JobPodIndex {
    type Inputs = JobPodInputs;

    fn scan<'a>(inputs: &'a Self::Inputs, state: &'a State, namespace: &'a str) -> Vec<KeyedRecord<'a>> {
        inputs.rule.scan(state, namespace)
    }

    fn apply(&mut self, inputs: &Self::Inputs, key: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        if !self.claimed.apply(&inputs.rule, key, pod, change) {
            return false;
        }
        let header = PodHeader::new(pod);
        let index = completion_index(pod, inputs.index_count);
        change.count_if(&mut self.total, true);
        if let Some(index) = index {
            change.update_set_if(&mut self.tracked, &(index, pod.created), header.is_tracked_by_job());
        }
        if header.is_active() {
            self.apply_active(key, pod, change);
            self.active_indexes.apply(index, change);
            return true;
        }

        // `may_run` parses the pod, so it is called only once for each version.
        let is_terminating = match change {
            IndexChange::Add => header.may_run() || lease::occupies_node(pod),
            IndexChange::Remove => self.terminating.contains(key),
        };
        change.update_set_if(&mut self.terminating, key, is_terminating);
        if is_terminating && (inputs.waits_for_failure || replica::delays_replacement(pod)) {
            change.count_if(&mut self.awaited, true);
            self.awaited_indexes.apply(index, change);
        } else if header.is_tracked_by_job() {
            let uncounted = UncountedPod { has_failed: !has_succeeded(pod), created: pod.created, key: key.clone() };
            change.update_set(&mut self.uncounted, uncounted);
        }

        match pod.header.deletion_ms {
            0 if has_succeeded(pod) => change.update_set(&mut self.successes, pod.revision),
            0 => change.update_set(&mut self.failures, (pod.revision, key.clone())),
            _ => {}
        }
        true
    }
}
