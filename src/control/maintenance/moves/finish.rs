//! Ends the moves in flight: evicts a marked pod once its replacement is available, or gives up.

use objects::typed;
use state::{Key, Record, State};

use super::{FAILED_REBALANCE, MAX_MOVES, NODE_FAILED, warn_of_failure};
use crate::failover::gate::{self, Refusal};
use crate::failover::replica;
use crate::maintenance::evict::evict;
use crate::maintenance::has_elapsed;
use crate::maintenance::workload::{Failure, Workload, is_on_ready_node};
use crate::object::header::{NodeHeader, PodHeader};
use crate::object::{conditions, quarantine, query, record, write};
use crate::scheduler::node::PodInfo;
use crate::scheduler::pod::PodBeingScheduled;
use crate::scheduler::{POD_SCHEDULED, Scheduler, UNSCHEDULABLE_REASON};
use crate::{ReconcileContext, WriteBatch};

/// Time that a replacement gets to become Ready. It is the default `progressDeadlineSeconds` of a Deployment.
const READY_TIMEOUT_MS: i64 = 600_000;
/// Time for which a PodDisruptionBudget may forbid the eviction after the replacement has become available.
const BUDGET_TIMEOUT_MS: i64 = 30_000;

enum Step {
    Wait,
    Evict(WriteBatch),
    /// The pod stays, for this reason.
    GiveUp(String),
    /// The pod stays, because the node of another replica has failed.
    NodeFailed,
}

impl Scheduler {
    /// Whether a move was in flight at the last pass, so that [`Self::finish_moves`] must be called regularly.
    pub fn has_moves(&self) -> bool {
        !self.cache.moving.is_empty()
    }

    /// Returns the writes that end moves, by evicting the marked pod or by removing its mark.
    pub fn finish_moves(&mut self, state: &State, cx: &mut ReconcileContext) -> Vec<WriteBatch> {
        self.sync_cache(state);

        let moving = &self.cache.moving;
        let rotated = moving.keys().cycle().skip(cx.next_random() as usize % moving.len().max(1));
        let keys = Vec::from_iter(rotated.take(moving.len().min(MAX_MOVES)).cloned());
        let writes = keys.iter().filter_map(|key| self.finish_move(state, key, cx)).collect();
        self.progress.current = None;
        writes
    }

    fn finish_move(&mut self, state: &State, key: &Key, cx: &mut ReconcileContext) -> Option<WriteBatch> {
        let current: &Record = state.get(key)?;
        let suspect = quarantine::suspect(current);
        if suspect.is_quarantined() || !self.progress.enter(key) {
            return None;
        }

        let workload = query::controller_of(current).and_then(|owner| Workload::read(state, owner));
        let _scope = suspect.enter();
        let Some(workload) = workload else { return replica::unmark(key, current, cx) };
        if workload.key.namespace != key.namespace || !replica::can_overlap(state, key, current) {
            return replica::unmark(key, current, cx);
        }

        let step = self.next_step(state, &workload, key, current, cx);
        let reason = if matches!(step, Step::NodeFailed) { NODE_FAILED } else { FAILED_REBALANCE };
        let cause = match step {
            Step::Evict(evicted) => return Some(evicted),
            Step::GiveUp(cause) => cause,
            Step::NodeFailed => "the node of its replacement or of another replica has failed".to_owned(),
            Step::Wait if is_overdue(&workload, current, cx) => {
                format!("its replacement or another replica was not Ready after {} s", READY_TIMEOUT_MS / 1000)
            }
            Step::Wait => return None,
        };

        let message = format!("pod {} stays on {}: {cause}", key.name, current.header.node);
        let recorded = warn_of_failure(state, &workload, &message, cx);
        let unmarked = replica::unmark(key, current, cx)?.and(delete_replacement(&workload, cx));
        Some(unmarked.and(workload.set_failure(Some(Failure { reason, message: &message }), cx)).and(recorded))
    }

    fn next_step(
        &mut self,
        state: &State,
        workload: &Workload<'_>,
        key: &Key,
        current: &Record,
        cx: &mut ReconcileContext,
    ) -> Step {
        let mut others = workload.pods.iter().filter(|(other, pod)| *other != key && !pod.header.node.is_empty());
        if others.any(|(_, pod)| !PodHeader::new(pod).is_ready() && !is_on_ready_node(state, pod)) {
            return Step::NodeFailed;
        }

        let mut replicas = workload.pods.clone();
        replicas.retain(|(_, pod)| PodHeader::new(pod).role().counts());
        if replicas.len() < workload.desired_replicas() {
            let Some(why) = workload.creation_failure() else { return Step::Wait };
            return Step::GiveUp(format!("its replacement cannot be created: {why}"));
        }

        // No replica preempts during a move, so any that cannot be scheduled must end it.
        let newest = replicas.iter().max_by_key(|(_, pod)| (pod.header.node.is_empty(), pod.created));
        let Some(&(new_key, new)) = newest else { return Step::Wait };
        if new.header.node.is_empty() {
            let Some(why) = unschedulable_message(new) else { return Step::Wait };
            return Step::GiveUp(format!("its replacement cannot be scheduled: {why}"));
        }
        if !self.has_landed_better(state, key, current, new_key, new) {
            return Step::GiveUp(format!("its replacement was placed on {}, which is no better", new.header.node));
        }
        if PodHeader::new(new).is_crash_looping() {
            return Step::GiveUp(format!("its replacement keeps crashing on {}", new.header.node));
        }

        let min_ready_ms = workload.min_ready_ms();
        if !replicas.iter().all(|(_, pod)| has_been_ready(pod, min_ready_ms, cx)) {
            return Step::Wait;
        }
        match gate::check_move(state, current, new) {
            Ok(()) => {}
            Err(refusal @ Refusal::NoGain) => return Step::GiveUp(refusal.to_string()),
            Err(_) => return Step::Wait,
        }
        let reason = format!("its replacement is available on {}", new.header.node);
        match evict(state, key, current, &reason, cx) {
            Some(evicted) => Step::Evict(evicted.if_unchanged(new_key, new)),
            None if has_been_ready(new, min_ready_ms + BUDGET_TIMEOUT_MS, cx) => {
                Step::GiveUp("a PodDisruptionBudget forbids its eviction".to_owned())
            }
            None => Step::Wait,
        }
    }

    fn has_landed_better(&mut self, state: &State, key: &Key, current: &Record, new_key: &Key, new: &Record) -> bool {
        if state.get(&Key::node(&current.header.node)).is_some_and(|node| NodeHeader::new(node).is_unschedulable()) {
            return new.header.node != current.header.node;
        }

        let Ok(pod) = PodBeingScheduled::from_record(state, &mut self.cache, key, current) else { return false };
        let from = self.cache.node_index(&current.header.node);
        let to = self.cache.node_index(&new.header.node);
        let new = PodInfo::from_record(new_key, new);

        self.cache.count(to, &new, -1);
        let is_better = self.is_better(&pod, from, to);
        self.cache.count(to, &new, 1);
        is_better
    }
}

/// Deletes the extra pod of a failed move if all pods are Ready. The ReplicaSet would choose one on the most crowded
/// node, which a PodDisruptionBudget may just have forbidden. Otherwise it rightly chooses one that is not Ready.
fn delete_replacement(workload: &Workload<'_>, cx: &ReconcileContext) -> Option<WriteBatch> {
    let &(key, newest) = workload.pods.iter().max_by_key(|(_, pod)| pod.created)?;
    let is_surplus = workload.pods.len() > workload.desired_replicas()
        && PodHeader::new(newest).role().counts()
        && workload.pods.iter().all(|(_, pod)| PodHeader::new(pod).is_ready());
    if is_surplus { write::delete(key, newest, cx) } else { None }
}

fn has_been_ready(pod: &Record, duration_ms: i64, cx: &ReconcileContext) -> bool {
    let pod = PodHeader::new(pod);
    pod.is_ready() && has_elapsed(pod.ready_since_ms().unwrap_or(0), duration_ms, cx)
}

/// Returns whether the move of a marked pod has timed out, or has no known start.
fn is_overdue(workload: &Workload<'_>, pod: &Record, cx: &ReconcileContext) -> bool {
    let Some(pod) = record::parse_or_skip(pod) else { return true };
    let mark = conditions::find_on_pod(&pod, replica::CONDITION);
    let since_ms = mark.and_then(|mark| typed::time_ms(&mark.last_transition_time));
    since_ms.is_none_or(|since_ms| has_elapsed(since_ms, READY_TIMEOUT_MS + workload.min_ready_ms(), cx))
}

fn unschedulable_message(pod: &Record) -> Option<String> {
    let pod = record::parse_or_skip(pod)?;
    let scheduled = conditions::find_on_pod(&pod, POD_SCHEDULED)?;
    if typed::text(&scheduled.reason) != UNSCHEDULABLE_REASON {
        return None;
    }
    Some(scheduled.message.unwrap_or_default())
}
