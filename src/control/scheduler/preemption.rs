//! Preemption: selects lower-priority pods to evict so that an unschedulable pod fits. As in Kubernetes,
//! PodDisruptionBudgets are respected if any node allows it, and violated otherwise.
//!
//! A preemption cannot be undone, so a stand-in preempts nothing until its move is final.
//!
//! **Invariant:** the set of victims is minimal: the pod would not fit if any one of them stayed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use objects::selector::LabelSelector;
use state::resource::DISRUPTION_BUDGETS;
use state::{Key, State};

use super::cache::SchedulerCache;
use super::filters;
use super::node::PodInfo;
use super::pod::PodBeingScheduled;
use crate::eviction;
use crate::object::{budget, query, record};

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
            let stored = || state.list(DISRUPTION_BUDGETS, Some(&pod.namespace)).map(|(_, budget)| &**budget);
            // A damaged budget protects no pod. The disruption controller reports it.
            let readable = stored().take(budget::readable_count(stored()));
            let all = readable.filter_map(record::decode_or_skip::<PodDisruptionBudget>);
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
        let is_preemptible = |other: &&Arc<PodInfo>| other.priority < pod.info.priority;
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

        Some(PreemptionCandidate {
            node,
            budget_violations: self.violates_budgets(state, &victims).into_iter().filter(|breaks| *breaks).count(),
            victims,
        })
    }
}
