//! The descheduler, which moves running pods to better nodes: for the annotation `hactl.io/deschedule`, the setting
//! `auto-rebalance` and `hactl cluster rebalance`.
//!
//! ```text
//! mark a pod ─▶ its ReplicaSet creates another ─▶ available on a better node ─▶ evict the marked pod
//!                                              └─▶ otherwise: unmark it, and note the failure on the ReplicaSet
//! ```
//!
//! Both notes are stored, so a new leader continues a move. A pod that may not run beside its replacement is evicted
//! first, and only if it has the annotation.
//!
//! **Invariant:** one pod of a controller moves at a time, and only if all of that controller's pods are ready. It is
//! evicted only for a strictly better node, so that moves end, and only within its PodDisruptionBudget.

mod finish;
mod obstacle;
pub mod rebalance;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use objects::kinds::annotations::DESCHEDULE;
use objects::{meta, typed};
use state::{Key, Record, State};

pub(super) use self::obstacle::Obstacle;
use super::evict::{COMPONENT, evict};
use super::has_elapsed;
use super::workload::{Workload, public_key};
use crate::failover::gate;
use crate::failover::replica::{self, Mark};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, event, json, quarantine, query, record};
use crate::scheduler::better_node::MAX_MOVES;
use crate::scheduler::node::PodInfo;
use crate::scheduler::pod::PodBeingScheduled;
use crate::scheduler::{MAX_PASS_COST, Scheduler, attempt_cost};
use crate::{ReconcileContext, WriteBatch};

/// Maximum number of pods whose workloads one round examines. Each round starts at a random node.
const MAX_PODS_EXAMINED: usize = 500;
/// Time for which a node must have been Ready before pods move to it automatically.
const MIN_NODE_READY_MS: i64 = 60_000;
/// Time after a failed move in which no pod of that workload moves automatically.
pub(super) const BACKOFF_MS: i64 = 30 * 60_000;
/// The one reason for giving up that causes no back-off, because the workload must spread when the node returns.
const NODE_FAILED: &str = "NodeFailed";
/// The reason of any other failed move, and of the Events about all of them.
const FAILED_REBALANCE: &str = "FailedRebalance";

/// A pod that is better off on another node.
pub(super) struct Move<'a> {
    pub key: &'a Key,
    pub current: &'a Record,
    pub info: Arc<PodInfo>,
    /// The cache index of the pod's node.
    pub from: usize,
    /// The cache index of the node that the scheduler is expected to choose for the replacement.
    pub to: usize,
    /// Whether the replacement can start before the pod stops.
    pub can_overlap: bool,
}

impl Scheduler {
    /// Runs one descheduling round and returns the writes that start moves. [`Self::finish_moves`] ends them.
    pub fn deschedule(&mut self, state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        self.sync_cache(state);
        self.cache.cost = 0;

        let nodes = &self.cache.nodes;
        let rotated = nodes.iter().cycle().skip(cx.next_random() as usize % nodes.len().max(1)).take(nodes.len());
        let eligible = rotated.flat_map(|node| &node.pods).filter(|pod| pod.deschedule || cx.settings.auto_rebalance);
        let sample = Vec::from_iter(eligible.take(MAX_PODS_EXAMINED).map(|pod| pod.key()));

        let mut examined = BTreeSet::new();
        let mut writes = Vec::new();
        for key in sample {
            if self.cache.cost > MAX_PASS_COST || self.cache.moving.len().max(writes.len()) >= MAX_MOVES {
                break;
            }
            let Some(owner) = state.get(&key).and_then(|current| query::controller_of(current)) else { continue };
            if examined.insert(owner) {
                self.progress.enter(&key);
                writes.extend(self.deschedule_workload(state, owner, cx));
            }
        }

        self.cache.forget_assumed();
        self.progress.current = None;
        writes
    }

    fn deschedule_workload(&mut self, state: &State, owner: &str, cx: &mut ReconcileContext) -> Option<WriteBatch> {
        let mut workload = Workload::read(state, owner)?;
        self.cache.cost += workload.cost();
        let failure = workload.failure().filter(|(_, failure)| failure.reason != NODE_FAILED);
        let is_backing_off = failure.is_some_and(|(since_ms, _)| !has_elapsed(since_ms, BACKOFF_MS, cx));
        if is_backing_off || workload.is_moving || workload.instability(state).is_some() {
            return None;
        }

        let is_replicated = matches!(workload.key.resource.as_str(), "replicasets" | "replicationcontrollers");
        if !cx.settings.auto_rebalance || !is_replicated || workload.pods.len() < 2 {
            workload.pods.retain(|(_, pod)| PodHeader::new(pod).allows_descheduling());
        }
        let planned = self.find_move(state, &workload)?;
        let target = state.get(&Key::node(&self.cache.nodes[planned.to].name))?;
        let target = record::decode_or_skip::<Node>(target)?;
        let ready_since_ms = typed::time_ms(&conditions::find_on_node(&target, "Ready")?.last_transition_time);
        if !has_elapsed(ready_since_ms.unwrap_or(0), MIN_NODE_READY_MS, cx) {
            return None;
        }

        if planned.can_overlap {
            return match self.obstacle(state, &planned) {
                None => self.start_move(state, &workload, planned, cx),
                Some(Obstacle::Busy) => None,
                Some(Obstacle::Refused(reason)) => warn_of_failure(state, &workload, &reason, cx),
            };
        }
        if !planned.info.deschedule {
            return None;
        }
        if let Err(refusal) = gate::check_optimization(state, cx.now_ms()) {
            return warn_of_failure(state, &workload, &format!("pod {} stays: {refusal}", planned.key.name), cx);
        }
        let reason = format!("{} suits it better", self.cache.nodes[planned.to].name);
        let evicted = evict(state, planned.key, planned.current, &reason, cx)?;
        self.cache.assume(state, planned.to, planned.info);
        Some(evicted)
    }

    /// Returns the write that marks the pod. Until the round ends, the cache counts the move and the replacement.
    pub(super) fn start_move(
        &mut self,
        state: &State,
        workload: &Workload<'_>,
        planned: Move<'_>,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let marked = replica::mark(planned.key, planned.current, Mark::Rebalancing, cx)?;
        let mut info = Arc::unwrap_or_clone(planned.info);
        Arc::make_mut(&mut info.properties).moving = true;
        self.cache.assume(state, planned.to, Arc::new(info));

        let message =
            format!("Starting a replacement, for which {} is the best node", self.cache.nodes[planned.to].name);
        let subject = event::subject(planned.key, planned.current, cx)?;
        let recorded = event::record_normal_event(state, &subject, (COMPONENT, "Rebalancing"), &message, cx);
        Some(marked.if_unchanged(workload.key, workload.current).and(workload.set_failure(None, cx)).and(recorded))
    }

    /// Returns the workload's next move, trying its most crowded node first. Adds the work to the cache's `cost`.
    fn find_move<'a>(&mut self, state: &State, workload: &Workload<'a>) -> Option<Move<'a>> {
        let owner = json::fnv32(workload.current.header.uid.as_bytes());
        let located =
            workload.pods.iter().filter_map(|pod| Some((*self.cache.by_name.get(pod.1.header.node.as_str())?, *pod)));
        let mut pods = Vec::from_iter(located);
        pods.sort_by_cached_key(|(node, (_, pod))| {
            let replicas = self.cache.nodes[*node].requested.owners.get(&owner).copied();
            (Reverse(replicas), PodHeader::new(pod).deletion_cost(), Reverse(pod.created))
        });

        let cost_limit = self.cache.cost + MAX_PASS_COST;
        let mut tried = BTreeSet::new();
        for (from, (key, current)) in pods {
            if self.cache.cost > cost_limit {
                break;
            }
            let suspect = quarantine::suspect(current);
            if tried.contains(&from) || suspect.is_quarantined() || !self.progress.enter(key) {
                continue;
            }

            let _scope = suspect.enter();
            self.cache.cost += attempt_cost(state, key);
            let Some(pod) = self.read_movable(state, key, current) else { continue };
            let can_overlap = replica::can_overlap(state, key, current);
            if let Some(to) = self.find_better_node(&pod, from, can_overlap)
                && gate::may_gain(state, &current.header.node, &self.cache.nodes[to].name)
            {
                return Some(Move { key, current, info: pod.info, from, to, can_overlap });
            }
            // Replicas on one node differ only in their claims.
            if pod.claims.is_empty() {
                tried.insert(from);
            }
        }
        None
    }

    /// Prepares a running pod for scheduling. Returns `None` if it must stay, is unreadable, or no node could take it.
    fn read_movable<'a>(&mut self, state: &'a State, key: &Key, current: &Record) -> Option<PodBeingScheduled<'a>> {
        // The node controller decides about a silent or restarting node, and the user about a cordoned one.
        let node = NodeHeader::new(state.get(&Key::node(&current.header.node))?);
        if !node.is_ready() || node.restarting_instance().is_some() || node.is_unschedulable() {
            return None;
        }

        let object = record::parse_or_skip(current)?;
        if meta::annotation(&object, DESCHEDULE) == "false" {
            return None;
        }
        let info = Arc::new(PodInfo::from_record(key, current));
        PodBeingScheduled::read(state, &mut self.cache, info, current, &object).ok()
    }
}

/// Returns the Event that tells the workload's owner why a pod does not move, or `None` if it exists.
fn warn_of_failure(
    state: &State,
    workload: &Workload<'_>,
    message: &str,
    cx: &mut ReconcileContext,
) -> Option<WriteBatch> {
    let key = public_key(state, workload.key, workload.current);
    let subject = event::subject(key, state.get(key)?, cx)?;
    event::warn_once(state, &subject, (COMPONENT, FAILED_REBALANCE), message, cx)
}
