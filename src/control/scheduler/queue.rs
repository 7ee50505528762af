//! The scheduling queue. Unschedulable pods are grouped by equivalence class, and a cluster event reactivates one pod
//! per class. The next pod of the class is tried only if the result for that one has changed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use state::{Key, Record};

use super::fair_queue::FairPodQueue;
use crate::object::header::PodHeader;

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

impl QueuedPod {
    /// Returns the part of the sort order that takes precedence over fairness between namespaces: priority and
    /// nomination.
    pub fn precedence(&self) -> (Reverse<i64>, bool) {
        (self.priority, self.not_nominated)
    }

    /// Returns the queue entry for a pod, or `None` unless it is unbound, active, ungated and assigned to this
    /// scheduler.
    pub fn from_record(key: &Key, pod: &Record) -> Option<Self> {
        let header = PodHeader::new(pod);
        let waits = pod.header.node.is_empty() && header.is_active() && !header.has_scheduling_gates();
        (waits && super::scores::profile(pod).is_some()).then(|| Self {
            priority: Reverse(header.priority()),
            not_nominated: header.nominated_node().is_none(),
            created_ms: pod.header.creation_ms,
            key: key.clone(),
        })
    }
}

/// A kind of change in the cluster that may make unschedulable pods schedulable, ordered from least to most
/// significant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SchedulerRequeueEvent {
    /// Nothing that affects scheduling has changed.
    #[default]
    None,
    /// A pod was bound to a node, or a pod without affinity terms or claims left one.
    PodPlacementChanged,
    /// Any other relevant change, such as to a node, a namespace, a volume or a reservation.
    CapacityChanged,
}

/// The pods that wait for a node, split into active and unschedulable pods.
#[derive(Debug, Default)]
pub struct SchedulingQueue {
    /// The pods that await a scheduling attempt.
    pub active: FairPodQueue,
    /// Unschedulable pods by equivalence class, with the least significant event that reactivates the class.
    unschedulable: BTreeMap<Arc<str>, (SchedulerRequeueEvent, BTreeSet<QueuedPod>)>,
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

    /// Adds a pod to its equivalence class in the unschedulable queue. A new class waits for an event at least as
    /// significant as `until`.
    pub fn add_unschedulable(&mut self, queued: QueuedPod, equivalence_class: &str, until: SchedulerRequeueEvent) {
        let class_pods = self.unschedulable.entry(equivalence_class.into());
        self.class_by_pod.insert(queued.key.clone(), class_pods.key().clone());
        class_pods.or_insert((until, BTreeSet::new())).1.insert(queued);
    }

    /// Returns whether the unschedulable queue has any pods.
    pub fn has_unschedulable(&self) -> bool {
        !self.unschedulable.is_empty()
    }

    /// Returns the number of pods in the unschedulable queue.
    pub fn unschedulable_count(&self) -> usize {
        self.class_by_pod.len()
    }

    /// Activates the first pod of each equivalence class that waits for this event.
    pub fn activate_for_event(&mut self, cluster_event: SchedulerRequeueEvent) {
        let woken = self
            .unschedulable
            .iter()
            .take_while(|_| cluster_event != SchedulerRequeueEvent::None)
            .filter(|(_, (until, _))| *until <= cluster_event);
        for equivalence_class in Vec::from_iter(woken.map(|(equivalence_class, _)| equivalence_class.clone())) {
            self.activate_next(&equivalence_class, true);
        }
    }

    /// Returns the first pod of each unschedulable class that has no inter-pod constraints and so waits only for
    /// capacity.
    pub fn waiting_for_capacity(&self) -> Vec<(Arc<str>, Key)> {
        let all = self.unschedulable.iter().filter(|(_, (until, _))| *until == SchedulerRequeueEvent::CapacityChanged);
        all.filter_map(|(equivalence_class, (_, class_pods))| {
            Some((equivalence_class.clone(), class_pods.first()?.key.clone()))
        })
        .collect()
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
