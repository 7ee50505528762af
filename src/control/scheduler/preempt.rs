//! Which pods of a lower priority make room for one that no node takes. As in Kubernetes, PodDisruptionBudgets are kept where any
//! node allows it, and broken where none does.
//!
//! **Invariant:** no pod is a victim without whose going there would be room.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use objects::selector::LabelSelector;
use state::{Key, State};

use super::cluster::Cluster;
use super::filters;
use super::node::Resident;
use super::pod::Pod;
use crate::eviction::{self, BUDGETS, GROUP};
use crate::{budget, emit, json, record};

/// Nodes on which room could be made are compared, unless all of them break a budget.
const COMPARED_MAX: usize = 100;

/// What the preemptions of one pass have done.
#[derive(Default)]
pub struct Preemptions {
    doomed: BTreeSet<Key>,
    /// By namespace: whom each guards, and how many of them may still go.
    budgets: BTreeMap<String, Vec<(LabelSelector, i64)>>,
}

pub struct Room {
    pub node: usize,
    /// None, where enough are going already.
    pub victims: Vec<Arc<Resident>>,
    broken: usize,
}

impl Preemptions {
    /// Adds to what the pod's budgets allow; whether one is overdrawn then.
    fn allow(&mut self, root: &State, pod: &Resident, more: i64) -> bool {
        let budgets = self.budgets.entry(pod.key.namespace.clone()).or_insert_with(|| {
            let stored = || root.list(GROUP, BUDGETS, Some(&pod.key.namespace)).map(|(_, budget)| &**budget);
            let all = stored().take(budget::readable(stored())).map(record::parse);
            all.map(|budget| (eviction::selector(&budget), json::count(&budget, "status.disruptionsAllowed"))).collect()
        });
        let own = budgets.iter_mut().filter(|(selector, _)| emit::matches(selector, &pod.labels));
        own.fold(false, |overdrawn, (_, allowed)| {
            *allowed += more;
            overdrawn || *allowed < 0
        })
    }

    /// Of each of the pods, whether it breaks a budget when all go in this order.
    fn breaking(&mut self, root: &State, pods: &[Arc<Resident>]) -> Vec<bool> {
        let breaking = pods.iter().map(|pod| self.allow(root, pod, -1)).collect();
        for pod in pods {
            self.allow(root, pod, 1);
        }
        breaking
    }

    /// The room that costs least, which counts as made from now on.
    pub fn make_room(&mut self, root: &State, cluster: &mut Cluster, pod: &Pod<'_>, nodes: Vec<usize>) -> Option<Room> {
        let cost = |room: &Room| {
            let priorities = || room.victims.iter().map(|victim| victim.priority);
            let eldest = room.victims.iter().map(|victim| victim.created_ms).min();
            (room.broken, priorities().max(), room.victims.len(), priorities().sum::<i64>(), Reverse(eldest))
        };
        let mut best: Option<Room> = None;
        for (compared, room) in nodes.into_iter().filter_map(|node| self.room_on(root, cluster, pod, node)).enumerate()
        {
            let better = best.take().filter(|best| cost(best) <= cost(&room)).unwrap_or(room);
            let best = best.insert(better);
            if best.victims.is_empty() || (compared >= COMPARED_MAX && best.broken == 0) {
                break;
            }
        }
        for victim in best.iter().flat_map(|room| &room.victims) {
            self.allow(root, victim, -1);
            self.doomed.insert(victim.key.clone());
        }
        best
    }

    /// Takes all away that matter less, and gives as many back as leave room, those first that a budget needs or that matter most.
    pub fn room_on(&mut self, root: &State, cluster: &mut Cluster, pod: &Pod<'_>, node: usize) -> Option<Room> {
        let lower = Vec::from_iter(
            cluster.nodes[node].pods.iter().filter(|other| other.priority < pod.resident.priority).cloned(),
        );
        lower.iter().for_each(|other| cluster.count(node, other, -1));
        if filters::against_company(pod, cluster, node).is_some() {
            lower.iter().for_each(|other| cluster.count(node, other, 1));
            return None;
        }
        let (going, mut staying): (Vec<_>, Vec<_>) =
            lower.into_iter().partition(|other| other.terminating || self.doomed.contains(&other.key));
        staying.sort_by(|a, b| (a.priority, b.created_ms, &a.key).cmp(&(b.priority, a.created_ms, &b.key)));
        let mut staying = Vec::from_iter(self.breaking(root, &staying).into_iter().zip(staying));
        staying.sort_by_key(|(breaks, _)| *breaks);
        let mut victims = Vec::new();
        for (_, other) in staying.into_iter().rev() {
            cluster.count(node, &other, 1);
            if filters::against_company(pod, cluster, node).is_some() {
                cluster.count(node, &other, -1);
                victims.push(other);
            }
        }
        going.iter().chain(&victims).for_each(|other| cluster.count(node, other, 1));
        Some(Room { node, broken: self.breaking(root, &victims).into_iter().filter(|breaks| *breaks).count(), victims })
    }
}
