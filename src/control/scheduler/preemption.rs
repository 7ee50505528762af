//! Preemption: selects lower-priority pods to evict so that an unschedulable pod fits. As in Kubernetes,
//! PodDisruptionBudgets are respected if any node allows it, and violated otherwise.
//!
//! A preemption cannot be undone. While a lost pod may still return, its replacement therefore preempts only replicas
//! that could take its place.
//!
//! **Invariant:** the set of victims is minimal: the pod would not fit if any one of them stayed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::selector::LabelSelector;
use objects::typed::items;
use state::{Key, State};

use super::cache::SchedulerCache;
use super::node::{NodeInfo, PodInfo};
use super::pod::PodBeingScheduled;
use super::{filters, topology};
use crate::eviction::{self, BUDGETS, GROUP};
use crate::node::placement;
use crate::node::taints::{NOT_READY, UNREACHABLE};
use crate::object::{query, record};
use crate::{budget, replacement};

/// Maximum number of preemption candidates that are compared, unless all of them violate a PodDisruptionBudget.
const MAX_CANDIDATES: usize = 100;

/// The victims chosen so far in one scheduling pass, and the disruptions that their budgets still allow.
#[derive(Default)]
pub struct PreemptionState {
    victims: BTreeSet<Key>,
    /// The PodDisruptionBudgets of each namespace, as a selector and the number of disruptions still allowed.
    budgets: BTreeMap<String, Vec<(LabelSelector, i64)>>,
}

/// A node on which preemption would let a pod fit, with the pods to evict.
pub struct PreemptionCandidate {
    /// The cache index of the node on which the victims run.
    pub node: usize,
    /// The pods to preempt. The list is empty if enough pods are already terminating.
    pub victims: Vec<Arc<PodInfo>>,
    budget_violations: usize,
}

impl PreemptionState {
    /// Adds `delta` to the allowed disruptions of the pod's budgets, and returns whether any of them is then negative.
    fn adjust_budgets(&mut self, state: &State, pod: &PodInfo, delta: i64) -> bool {
        let budgets = self.budgets.entry(pod.namespace.clone()).or_insert_with(|| {
            let stored = || state.list(GROUP, BUDGETS, Some(&pod.namespace)).map(|(_, budget)| &**budget);
            // A damaged budget protects no pod. The disruption controller reports it.
            let readable = stored().take(budget::readable_count(stored()));
            let all = readable.filter_map(|budget| record::decode::<PodDisruptionBudget>(budget).ok());
            all.map(|budget| (eviction::selector(&budget), eviction::disruptions_allowed(&budget).into())).collect()
        });
        let matching = budgets.iter_mut().filter(|(selector, _)| query::matches(selector, &pod.labels));
        matching.fold(false, |overdrawn, (_, allowed)| {
            *allowed += delta;
            overdrawn || *allowed < 0
        })
    }

    /// Returns, for each pod, whether evicting it violates a PodDisruptionBudget when all are evicted in this order.
    fn violates_budgets(&mut self, state: &State, pods: &[Arc<PodInfo>]) -> Vec<bool> {
        let breaking = pods.iter().map(|pod| self.adjust_budgets(state, pod, -1)).collect();
        for pod in pods {
            self.adjust_budgets(state, pod, 1);
        }
        breaking
    }

    /// Selects the least disruptive preemption candidate among the nodes, and records its victims for the rest of the
    /// pass.
    pub fn select_candidate(
        &mut self,
        state: &State,
        cluster: &mut SchedulerCache,
        pod: &PodBeingScheduled<'_>,
        nodes: Vec<usize>,
    ) -> Option<PreemptionCandidate> {
        let cost = |candidate: &PreemptionCandidate| {
            let priorities = || candidate.victims.iter().map(|victim| victim.priority);
            let eldest = candidate.victims.iter().map(|victim| victim.created_ms).min();
            (
                candidate.budget_violations,
                priorities().max(),
                candidate.victims.len(),
                priorities().sum::<i64>(),
                Reverse(eldest),
            )
        };
        let mut best: Option<PreemptionCandidate> = None;
        for (compared, candidate) in
            nodes.into_iter().filter_map(|node| self.select_victims_on_node(state, cluster, pod, node)).enumerate()
        {
            let better = best.take().filter(|best| cost(best) <= cost(&candidate)).unwrap_or(candidate);
            let best = best.insert(better);
            if best.victims.is_empty() || (compared >= MAX_CANDIDATES && best.budget_violations == 0) {
                break;
            }
        }
        for victim in best.iter().flat_map(|candidate| &candidate.victims) {
            self.adjust_budgets(state, victim, -1);
            self.victims.insert(victim.key());
        }
        best
    }

    /// Selects the victims on one node. It removes all lower-priority pods and then adds back as many as possible,
    /// starting with those that a budget protects or that have the highest priority. Returns `None` if the pod does not
    /// fit even then.
    pub fn select_victims_on_node(
        &mut self,
        state: &State,
        cluster: &mut SchedulerCache,
        pod: &PodBeingScheduled<'_>,
        node: usize,
    ) -> Option<PreemptionCandidate> {
        let failed = cluster.nodes_with_lost_replicas(&pod.info);
        let is_preemptible = |other: &&Arc<PodInfo>| {
            other.priority < pod.info.priority
                && (other.terminating || failed.iter().all(|at| can_move_to(state, other, &cluster.nodes[*at])))
        };
        let lower = Vec::from_iter(cluster.nodes[node].pods.iter().filter(is_preemptible).cloned());
        lower.iter().for_each(|other| cluster.count(node, other, -1));
        if filters::check_against_pods(pod, cluster, node).is_some() {
            lower.iter().for_each(|other| cluster.count(node, other, 1));
            return None;
        }
        let (leaving, mut staying): (Vec<_>, Vec<_>) =
            lower.into_iter().partition(|other| other.terminating || self.victims.contains(&other.key()));
        staying.sort_by(|a, b| {
            (a.priority, b.created_ms, &a.namespace, &a.name).cmp(&(b.priority, a.created_ms, &b.namespace, &b.name))
        });
        let mut staying = Vec::from_iter(self.violates_budgets(state, &staying).into_iter().zip(staying));
        staying.sort_by_key(|(breaks, _)| *breaks);
        let mut victims = Vec::new();
        for (_, other) in staying.into_iter().rev() {
            cluster.count(node, &other, 1);
            if filters::check_against_pods(pod, cluster, node).is_some() {
                cluster.count(node, &other, -1);
                victims.push(other);
            }
        }
        leaving.iter().chain(&victims).for_each(|other| cluster.count(node, other, 1));
        if !failed.iter().all(|at| has_room_on_return(&cluster.nodes[*at], &pod.info, &victims)) {
            return None;
        }

        Some(PreemptionCandidate {
            node,
            budget_violations: self.violates_budgets(state, &victims).into_iter().filter(|breaks| *breaks).count(),
            victims,
        })
    }
}

/// Returns whether a victim is created again, and its constraints admit a failed node once that has returned. Those
/// that depend on volumes or on other pods cannot be predicted, and count as unmet.
fn can_move_to(state: &State, victim: &PodInfo, node: &NodeInfo) -> bool {
    let key = victim.key();
    let Some(stored) = state.get(&key) else { return false };
    let Ok(object) = record::parse(stored) else { return false };
    let Ok(spec) = placement::scheduling_spec(&object["spec"]) else { return false };

    let is_independent = victim.request.claims.is_empty()
        && victim.request.ports.is_empty()
        && topology::parse_terms(state, &victim.namespace, &victim.affinity).iter().all(|term| term.weight.is_some())
        && items(&spec.topology_spread_constraints).iter().all(|one| one.when_unsatisfiable == "ScheduleAnyway");
    let is_tolerated = placement::untolerated(&spec, &node.properties.taints, &["NoSchedule", "NoExecute"])
        .all(|taint| matches!(taint.key.as_str(), UNREACHABLE | NOT_READY));
    is_independent
        && is_tolerated
        && placement::matches_node(&spec, &node.name, &node.properties.labels)
        && replacement::can_overlap(state, &key, stored)
}

/// Returns whether the victims fit on a failed node in place of the pod that `preemptor` replaces. The node's free
/// resources are divided among all its lost pods whose replacements may preempt such victims too.
fn has_room_on_return(node: &NodeInfo, preemptor: &PodInfo, victims: &[Arc<PodInfo>]) -> bool {
    let Some(lowest) = victims.iter().map(|victim| victim.priority).min() else { return true };
    let shares = node.pods.iter().filter(|pod| pod.lost && pod.priority > lowest).count().max(1);

    let mut totals = node.requested.clone();
    for _ in 0..shares {
        totals.count(preemptor, -1);
        for victim in victims {
            if filters::insufficient_resources(&victim.request, &node.properties, &totals).next().is_some() {
                return false;
            }
            totals.count(victim, 1);
        }
    }
    true
}
