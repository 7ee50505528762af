//! The active queue of pods that await a scheduling attempt, in an order that is fair between namespaces.
//!
//! Priority comes first. Within a priority, the namespace whose attempts have cost least goes next (start-time fair
//! queueing), and within a namespace the oldest pod. A namespace that has used up its budget for a pass waits for the
//! next one, whatever the priority of its pods.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::MAX_PASS_COST;
use super::queue::QueuedPod;

/// A priority queue of pending pods that shares scheduling work fairly between namespaces.
#[derive(Debug, Default)]
pub struct FairPodQueue {
    /// The queue of each namespace that has at least one queued pod.
    namespaces: BTreeMap<String, NamespaceQueue>,
    /// The first pod of each namespace that has budget left.
    heads: BTreeSet<NamespaceSchedulingRank>,
    /// The accumulated cost at which a namespace enters: that of the namespace that was served last.
    virtual_time: u64,
    /// The cost of each namespace in this pass.
    spent: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct NamespaceQueue {
    pods: BTreeSet<QueuedPod>,
    cost: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NamespaceSchedulingRank {
    precedence: (Reverse<i64>, bool),
    cost: u64,
    pod: QueuedPod,
}

impl NamespaceQueue {
    fn head(&self) -> Option<NamespaceSchedulingRank> {
        let pod = self.pods.first()?;
        Some(NamespaceSchedulingRank { precedence: pod.precedence(), cost: self.cost, pod: pod.clone() })
    }
}

impl FairPodQueue {
    /// Adds a pod to the queue of its namespace.
    pub fn insert(&mut self, pod: QueuedPod) {
        let namespace = pod.key.namespace.clone();
        self.change(&namespace, |queue| _ = queue.pods.insert(pod));
    }

    /// Adds each pod to the queue of its namespace.
    pub fn extend(&mut self, pods: impl IntoIterator<Item = QueuedPod>) {
        pods.into_iter().for_each(|pod| self.insert(pod));
    }

    /// Removes a pod from the queue, if it is queued.
    pub fn remove(&mut self, pod: &QueuedPod) {
        self.change(&pod.key.namespace, |queue| _ = queue.pods.remove(pod));
    }

    /// Returns whether no pod is queued in any namespace.
    pub fn is_empty(&self) -> bool {
        self.namespaces.is_empty()
    }

    /// Gives every namespace a new budget.
    pub fn begin_pass(&mut self) {
        std::mem::take(&mut self.spent).into_keys().for_each(|namespace| self.change(&namespace, |_| {}));
    }

    /// Charges a namespace with the cost of an attempt.
    pub fn charge(&mut self, namespace: &str, cost: u64) {
        *self.spent.entry(namespace.to_owned()).or_default() += cost;
        self.change(namespace, |queue| queue.cost += cost);
    }

    /// Removes and returns the next pod, or `None` if no namespace with a queued pod has budget left.
    pub fn pop(&mut self) -> Option<QueuedPod> {
        let head = self.heads.first()?;
        let pod = head.pod.clone();
        self.virtual_time = head.cost;
        self.remove(&pod);
        Some(pod)
    }

    fn change(&mut self, namespace: &str, change: impl FnOnce(&mut NamespaceQueue)) {
        let empty = || (namespace.to_owned(), NamespaceQueue { pods: BTreeSet::new(), cost: self.virtual_time });
        let (namespace, mut queue) = self.namespaces.remove_entry(namespace).unwrap_or_else(empty);
        if let Some(head) = queue.head() {
            self.heads.remove(&head);
        }
        change(&mut queue);
        if let Some(head) = queue.head() {
            if self.spent.get(&namespace).is_none_or(|spent| *spent < MAX_PASS_COST) {
                self.heads.insert(head);
            }
            self.namespaces.insert(namespace, queue);
        }
    }
}
