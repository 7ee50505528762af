//! The descheduler, which evicts pods with the annotation `hactl.io/deschedule` from nodes on which they would no
//! longer be placed.
//!
//! **Invariant:** it evicts one pod of a controller at a time, and only while all of that controller's pods are ready,
//! another node is better, and the PodDisruptionBudget allows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use state::{Key, State};

use super::node::PodInfo;
use super::pod::PodBeingScheduled;
use super::scores::{self, NodePreferenceScore};
use super::{Scheduler, filters};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{event, quarantine, query, record, write};
use crate::{ReconcileContext, WriteBatch, eviction};

/// Maximum number of pods that one descheduling round examines. Each round starts at a random node.
const MAX_PODS_EXAMINED: usize = 500;
const MAX_EVICTIONS: usize = 10;

impl Scheduler {
    /// Runs one descheduling round and returns the writes that evict pods.
    pub fn deschedule(&mut self, state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        self.sync_cache(state);
        let nodes = &self.cache.nodes;
        let rotated =
            nodes.iter().enumerate().cycle().skip(cx.next_random() as usize % nodes.len().max(1)).take(nodes.len());
        let opted_in = rotated
            .flat_map(|(at, node)| node.pods.iter().filter(|pod| pod.deschedule).map(move |pod| (at, pod.clone())));
        let opted_in = Vec::from_iter(opted_in.take(MAX_PODS_EXAMINED));
        let mut is_stable = BTreeMap::new();
        let mut writes = Vec::new();
        let mut cost = 0;
        for (node, pod) in opted_in {
            let key = pod.key();
            let Some(owner) = state.get(&key).and_then(|current| query::controller_of(current)) else { continue };
            cost += super::attempt_cost(state, &key) + std::mem::take(&mut self.cache.cost);
            if cost > super::MAX_PASS_COST {
                break;
            }
            let suspect = quarantine::suspect_at(state, &key);
            if suspect.is_quarantined() {
                continue;
            }
            let _scope = suspect.enter();
            self.progress.enter(&key);
            let is_stable = is_stable.entry(owner).or_insert_with(|| {
                let mut pods = query::controlled_by(state, owner, ("", "pods")).map(|(_, pod)| PodHeader::new(pod));
                pods.all(|pod| pod.is_finished() || (pod.is_ready() && pod.is_active()))
            });
            if *is_stable
                && writes.len() < MAX_EVICTIONS
                && let Some(eviction) = self.evict_if_misplaced(state, node, pod, cx)
            {
                *is_stable = false;
                writes.push(eviction);
            }
        }
        self.cache.forget_assumed();
        self.progress.current = None;
        writes
    }

    fn evict_if_misplaced(
        &mut self,
        state: &State,
        node: usize,
        pod_info: Arc<PodInfo>,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let key = pod_info.key();
        let current = state.get(&key)?;
        // Whether pods leave a node that is silent or restarting is for the node controller to decide.
        state
            .get(&Key::node(&current.header.node))
            .map(|node| NodeHeader::new(node))
            .filter(|node| node.is_ready() && node.restarting_instance().is_none())?;
        // A pod that is unreadable, or that no node could take, stays where it is.
        let object = record::parse(current).ok()?;
        let pod = PodBeingScheduled::read(state, &mut self.cache, (pod_info.clone(), current), &object).ok()?;
        self.cache.count(node, &pod_info, -1);
        let better = self.find_better_node(&pod, node);
        self.cache.count(node, &pod_info, 1);
        let message = format!(
            "Evicted from node {}: {} suits it better",
            self.cache.nodes[node].name, self.cache.nodes[better?].name
        );
        // The pod stays for as long as its PodDisruptionBudget forbids the eviction.
        let charge = eviction::decrement_budget(state, &key, current, cx).ok()?;
        let evicted = write::delete_with(&key, current, cx, |pod| eviction::set_disruption_target(pod, cx))?;
        self.cache.assume(state, better?, pod_info);
        let recorded = event::record_normal_event(state, &object, (pod.profile.name, "Descheduled"), &message, cx);
        Some(evicted.and(charge).and(recorded))
    }

    /// Returns a node that suits the pod better than its current one. Having more free resources is not enough, because
    /// that changes constantly.
    fn find_better_node(&mut self, pod: &PodBeingScheduled<'_>, node: usize) -> Option<usize> {
        let mut fits = self.find_feasible_nodes(pod);
        let cluster = &self.cache;
        let here = (node, NodePreferenceScore::compute(&pod.spec, &self.cache.nodes[node]));
        match filters::all_failures(pod, cluster, node).next() {
            // The user who cordoned the node decides when to drain it.
            Some(filters::SchedulerFilterFailure::Cordoned) => return None,
            Some(_) => return scores::best(pod, cluster, &fits).map(|(node, _)| node),
            None => fits.insert(0, here),
        }
        let rank = |fit: scores::FeasibleNode| {
            (
                fit.1,
                [scores::inter_pod_affinity, scores::topology_spread, scores::owner_spread]
                    .map(|score| score(pod, cluster, fit)),
            )
        };
        scores::best(pod, cluster, &fits).filter(|best| rank(*best) > rank(here)).map(|(node, _)| node)
    }
}
