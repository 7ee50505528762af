//! The scheduling queue. Unschedulable pods are grouped by equivalence class, and a cluster event reactivates one pod
//! per class. The next pod of the class is tried only if the result for that one has changed.
//!
//! A pod that is bound or leaves reactivates only the classes whose required terms select it, or that its own required
//! anti-affinity selects. Its capacity is offered separately, by a check of that one node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use state::{Key, Record, State};

use super::fair_queue::FairPodQueue;
use super::node::PodInfo;
use super::topology::{AffinityTerm, NamespacedPodSelector};
use crate::object::header::PodHeader;
use crate::object::query;

/// In an equivalence class of this size or more, only one pod has its Unschedulable message refreshed.
const MAX_STATUS_UPDATES: usize = 100;

/// A pending pod in the scheduling queue. Pods sort by descending priority, then nominated pods first, then by creation
/// time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuedPod {
    priority: Reverse<i64>,
    not_nominated: bool,
    created_ms: i64,
    /// The storage key of the pod.
    pub key: Key,
}

/// Returns whether a pod is unbound, active, ungated and assigned to this scheduler.
pub fn is_waiting(pod: &Record) -> bool {
    let header = PodHeader::new(pod);
    pod.header.node.is_empty()
        && super::scores::profile(pod).is_some()
        && header.is_active()
        && !header.has_scheduling_gates()
}

impl QueuedPod {
    /// Returns the part of the sort order that takes precedence over fairness between namespaces: priority and
    /// nomination.
    pub fn precedence(&self) -> (Reverse<i64>, bool) {
        (self.priority, self.not_nominated)
    }

    /// Returns the queue entry for a pod, or `None` unless it [`is_waiting`].
    pub fn from_record(key: &Key, pod: &Record) -> Option<Self> {
        if !is_waiting(pod) {
            return None;
        }

        let header = PodHeader::new(pod);
        Some(Self {
            priority: Reverse(header.priority()),
            not_nominated: header.nominated_node().is_none(),
            created_ms: pod.header.creation_ms,
            key: key.clone(),
        })
    }
}

/// The pods that were added to or removed from nodes since the last scheduling pass.
#[derive(Debug, Default)]
pub struct PodPlacementChanges {
    /// The pods by namespace.
    pods: BTreeMap<String, Vec<PodInfo>>,
    /// The affinity and anti-affinity terms of these pods.
    terms: Vec<Arc<[AffinityTerm]>>,
}

impl PodPlacementChanges {
    /// Records a pod. `terms` is not called for a pod that equals the previous one of its namespace.
    pub fn record(&mut self, pod: &PodInfo, terms: impl FnOnce() -> Arc<[AffinityTerm]>) {
        let pods = self.pods.entry(pod.namespace.clone()).or_default();
        if pods.last().is_none_or(|last| last.properties != pod.properties) {
            pods.push(pod.clone());
            if !pod.affinity.is_empty() {
                self.terms.push(terms());
            }
        }
    }

    fn has_pod_selected_by(&self, selector: &NamespacedPodSelector) -> bool {
        let mut pods = selector.namespaces.iter().filter_map(|namespace| self.pods.get(namespace)).flatten();
        pods.any(|pod| query::matches(&selector.labels, &pod.labels))
    }

    /// Returns whether a required anti-affinity term of a changed pod selects this pending pod.
    fn repels(&self, state: &State, pod: &Key) -> bool {
        self.terms.iter().flat_map(|terms| terms.iter()).any(|term| {
            term.is_anti_affinity
                && term.weight.is_none()
                && term.pods.namespaces.contains(&pod.namespace)
                && state.get(pod).is_some_and(|pod| query::matches(&term.pods.labels, &pod.header.labels))
        })
    }
}

/// The selectors of the pods on whose placement an equivalence class depends, and the pods of the class.
type UnschedulableClass = (Arc<[NamespacedPodSelector]>, BTreeSet<QueuedPod>);

/// The pods that wait for a node, split into active and unschedulable pods.
#[derive(Debug, Default)]
pub struct SchedulingQueue {
    /// The pods that await a scheduling attempt.
    pub active: FairPodQueue,
    /// Unschedulable pods by equivalence class.
    unschedulable: BTreeMap<Arc<str>, UnschedulableClass>,
    class_by_pod: BTreeMap<Key, Arc<str>>,
}

impl SchedulingQueue {
    /// Removes a pod from both the active and the unschedulable queue.
    pub fn remove(&mut self, queued: &QueuedPod) {
        self.active.remove(queued);
        if let Some(equivalence_class) = self.class_by_pod.remove(&queued.key)
            && let Some((_, class_pods)) = self.unschedulable.get_mut(&equivalence_class)
            && class_pods.remove(queued)
            && class_pods.is_empty()
        {
            self.unschedulable.remove(&equivalence_class);
        }
    }

    /// Adds a pod to its equivalence class in the unschedulable queue. `selectors` are those of its required terms.
    /// They replace the class's, because a namespace selector may have resolved differently.
    pub fn add_unschedulable(
        &mut self,
        queued: QueuedPod,
        equivalence_class: &str,
        selectors: Arc<[NamespacedPodSelector]>,
    ) {
        let class = self.unschedulable.entry(equivalence_class.into());
        self.class_by_pod.insert(queued.key.clone(), class.key().clone());
        let class = class.or_default();
        class.0 = selectors;
        class.1.insert(queued);
    }

    /// Returns whether the unschedulable queue has any pods.
    pub fn has_unschedulable(&self) -> bool {
        !self.unschedulable.is_empty()
    }

    /// Returns the number of pods in the unschedulable queue.
    pub fn unschedulable_count(&self) -> usize {
        self.class_by_pod.len()
    }

    /// Activates the first pod of each equivalence class that the changes may have made schedulable on any node.
    pub fn activate_for_placements(&mut self, state: &State, changes: &PodPlacementChanges) {
        if changes.pods.is_empty() {
            return;
        }
        let concerned = self.unschedulable.iter().filter(|(_, (selectors, class_pods))| {
            selectors.iter().any(|selector| changes.has_pod_selected_by(selector))
                || class_pods.first().is_some_and(|first| changes.repels(state, &first.key))
        });
        for equivalence_class in Vec::from_iter(concerned.map(|(equivalence_class, _)| equivalence_class.clone())) {
            self.activate_next(&equivalence_class, true);
        }
    }

    /// Returns each unschedulable equivalence class with its first pod.
    pub fn unschedulable_classes(&self) -> Vec<(Arc<str>, Key)> {
        let classes = self.unschedulable.iter();
        classes.filter_map(|(class, (_, pods))| Some((class.clone(), pods.first()?.key.clone()))).collect()
    }

    /// Moves the first pod of an equivalence class to the active queue. If `has_chance` is false, this only refreshes
    /// its message, and is skipped for large classes.
    pub fn activate_next(&mut self, equivalence_class: &str, has_chance: bool) {
        let class_pods = self
            .unschedulable
            .get(equivalence_class)
            .filter(|(_, class_pods)| has_chance || class_pods.len() < MAX_STATUS_UPDATES);
        if let Some(next) = class_pods.and_then(|(_, class_pods)| class_pods.first().cloned()) {
            self.remove(&next);
            self.active.insert(next);
        }
    }
}
