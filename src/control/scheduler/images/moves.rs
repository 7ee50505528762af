//! Deletes a pod that cannot pull, so that its replacement goes to a node that has the images. Such a pod is Pending
//! and has never served, so neither a PodDisruptionBudget nor the disruption gate applies.
//!
//! **Invariant:** a move is recorded with the deletion, and its node is not tried again until a replacement has run
//! there. Each move thus starts a pod or uses up one of a few attempts.

use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::Pod;
use objects::kinds::Role;
use objects::typed::text;
use state::resource::JOBS;
use state::{Key, Record, Resource, State};

use super::{Workload, is_ready, lists_all, usable_ids};
use crate::images::{self, ImageRecord, PodMove};
use crate::object::header::{PodHeader, PodPhase};
use crate::object::{event, quarantine, query, record, write};
use crate::scheduler::Scheduler;
use crate::{ReconcileContext, WriteBatch, eviction, timers};

/// Minimum age of a pod that is moved. It covers the kubelet's first retry.
const MIN_POD_AGE_MS: i64 = 15_000;
/// Time that a move gets before the next one starts.
const MOVE_TIMEOUT_MS: i64 = 60_000;
/// Maximum number of failed moves of a workload. They are forgotten when none of its pods is Pending.
const MAX_FAILED_MOVES: usize = 3;
/// Time after a move before it can be forgotten. It exceeds the longest back-off of a Job.
const RETENTION_MS: i64 = 900_000;
/// Number of a workload's pods that cannot pull out of which one is tried in a round.
const MAX_STUCK_PODS: usize = 64;

fn has_elapsed(since_ms: i64, delay_ms: i64, cx: &ReconcileContext) -> bool {
    timers::delay_end_ms(since_ms, delay_ms, cx.now_ms()) <= cx.now_ms()
}

/// Returns the node of the move for which a pod was created, if there is one.
pub(super) fn target_of<'a>(images: &'a ImageRecord, pod: &Record) -> Option<&'a str> {
    let last = images.moves.last()?;
    let is_replacement = pod.created > last.revision && pod.header.creation_ms < last.at_ms + MOVE_TIMEOUT_MS;
    if is_replacement { Some(last.to.as_str()) } else { None }
}

fn has_succeeded(state: &State, uid: &str, attempt: &PodMove) -> bool {
    state.on_node(&attempt.to).filter_map(|key| state.get(key)).any(|pod| {
        pod.created > attempt.revision
            && query::controller_of(pod) == Some(uid)
            && matches!(PodHeader::new(pod).phase(), Some(PodPhase::Running | PodPhase::Succeeded))
    })
}

/// Returns whether a Job certainly survives the deletion of a pod, which counts as a failure, with a retry to spare.
fn can_afford_failure(job: &Record) -> bool {
    let Some(Job { spec: Some(spec), status, .. }) = record::decode_or_skip(job) else { return false };
    let failed = status.and_then(|status| status.failed).unwrap_or(0);
    spec.pod_failure_policy.is_none()
        && spec.backoff_limit_per_index.is_none()
        && failed.saturating_add(1) < spec.backoff_limit.unwrap_or(0)
}

impl Scheduler {
    /// Updates the moves in `images`. Returns the deletion of a pod if it has added one.
    pub(super) fn move_stuck_pod(
        &mut self,
        state: &State,
        workload: &Workload<'_>,
        images: &mut ImageRecord,
        cx: &mut ReconcileContext,
    ) -> Option<WriteBatch> {
        let stuck = Vec::from_iter(self.images.stuck_pods(workload.uid).take(MAX_STUCK_PODS).cloned());
        images.moves.retain(|attempt| !has_succeeded(state, workload.uid, attempt));
        if stuck.is_empty() {
            if workload.pods.iter().all(|(_, pod)| !PodHeader::new(pod).is_pending()) {
                images.moves.retain(|attempt| !has_elapsed(attempt.at_ms, RETENTION_MS, cx));
            }
            return None;
        }

        let may_move = workload.can_move()
            && (Resource::of(workload.key) != JOBS || can_afford_failure(workload.current))
            && images.moves.len() < MAX_FAILED_MOVES
            && images.moves.last().is_none_or(|last| has_elapsed(last.at_ms, MOVE_TIMEOUT_MS, cx));
        // The descheduler ends its own moves.
        let is_rebalancing = workload.pods.iter().any(|(_, pod)| PodHeader::new(pod).role() == Role::Rebalancing);
        if !may_move || is_rebalancing {
            return None;
        }

        let key = &stuck[cx.next_random() as usize % stuck.len()];
        let current: &Record = state.get(key)?;
        let is_due = has_elapsed(current.header.creation_ms, MIN_POD_AGE_MS, cx);
        if !is_due || PodHeader::new(current).is_awaited() || !is_ready(state, &current.header.node) {
            return None;
        }
        let to = self.find_holder(state, key, current, images, cx)?;
        let deletion = write::delete_with(key, current, cx, |pod| eviction::set_disruption_target(pod, cx))?;

        let message = format!("Replacing the pod: node {} cannot pull its image, and {to} has it", current.header.node);
        let subject = event::subject(key, current, cx)?;
        let recorded = event::record_normal_event(state, &subject, ("default-scheduler", "MovedToImage"), &message, cx);
        images.moves.push(PodMove { to, revision: state.revision(), at_ms: cx.now_ms() });
        Some(deletion.and(recorded))
    }

    /// Returns an untried node that has room for the pod, and all of its images.
    fn find_holder(
        &mut self,
        state: &State,
        key: &Key,
        current: &Record,
        images: &ImageRecord,
        cx: &mut ReconcileContext,
    ) -> Option<String> {
        let object = record::read_or_skip::<Pod>(current)?;
        let _scope = quarantine::suspect(current).enter();
        self.cache.cost += current.stored_bytes();
        let usable = usable_ids(images, &object);
        if usable.is_empty() {
            return None;
        }

        // A Node's status lists only its largest images.
        let mut known = Vec::new();
        if images::pulling_containers(&object).all(|one| images.digest(text(&one.image)).is_some()) {
            known.push(images.origin.as_str());
            known.extend(images.holder());
        }

        let mut best = None;
        for fit in self.replacement_nodes(state, key, current, object.raw(), &known, cx) {
            let node = &self.cache.nodes[fit.node];
            let is_known = known.contains(&node.name.as_str());
            let is_untried = images.moves.iter().all(|attempt| attempt.to != node.name);
            if node.properties.ready && is_untried && (is_known || lists_all(node, &usable)) {
                best = best.max(Some((is_known, fit.preference, &node.name)));
            }
        }
        best.map(|(_, _, name)| name.clone())
    }
}
