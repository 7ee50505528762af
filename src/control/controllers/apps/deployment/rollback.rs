//! Implements `hactl.io/auto-rollback`: rolls a Deployment back when it misses its progress deadline, or when half of
//! its new pods fail within `progressDeadlineSeconds` of its last progress (Kubernetes issue 23211).
//!
//! **Invariant:** a revision that was restored is never rolled back automatically, and one that was rolled back is
//! never restored automatically.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use objects::typed::{self, DecodeError};
use state::resource::PODS;
use state::{Key, Record, State};

use super::revisions::REVISION;
use super::{DeploymentReplicaSets, DeploymentSync, OwnedReplicaSet, is_paused, status};
use crate::controllers::apps::{template_hash, workload};
use crate::index_cache::{IndexChange, PodIndex, PodIndexReader};
use crate::object::conditions::{self, Condition};
use crate::object::event::EventType;
use crate::object::header::{NodeHeader, PodHeader, WorkloadHeader};
use crate::object::private::{KEPT, UNDONE};
use crate::object::{json, query, record, write};
use crate::{ReconcileContext, WriteBatch, timers};

const MAX_UNREADY_MS: i64 = 30_000;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether a pod on a Ready node is crash-looping, or was ready and has not been for `MAX_UNREADY_MS`.
fn is_failing(state: &State, pod: &Record, cx: &ReconcileContext) -> Result<bool, DecodeError> {
    let is_node_ready = || state.get(&Key::node(&pod.header.node)).is_some_and(|node| NodeHeader::new(node).is_ready());
    if PodHeader::new(pod).is_ready() || !is_node_ready() {
        return Ok(false);
    }
    let status = record::decode::<Pod>(pod)?.status.unwrap_or_default();
    let ready = conditions::find(&status.conditions, "Ready");
    let since_ms = ready.and_then(|ready| typed::time_ms(&ready.last_transition_time));
    let started_ms = typed::items(&status.container_statuses)
        .iter()
        .filter_map(|container| typed::time_ms(&container.state.as_ref()?.running.as_ref()?.started_at))
        .min();
    let relapsed = since_ms
        .zip(started_ms)
        .is_some_and(|(since_ms, started_ms)| started_ms < since_ms && since_ms + MAX_UNREADY_MS <= cx.now_ms());
    Ok(relapsed || PodHeader::new(pod).is_crash_looping())
}

/// Returns why the rollout to the new ReplicaSet has failed, if it has. Requeues the Deployment while it still may.
fn rollback_reason(deployment: &mut DeploymentSync<'_>, new: &OwnedReplicaSet) -> Result<Option<String>, DecodeError> {
    let progress = status::progress(deployment).filter(|progress| progress.spec().message.contains(&new.key.name));
    let Some(progress) = progress else { return Ok(None) };
    if progress.spec().reason == status::TIMED_OUT {
        return Ok(Some("it missed its progress deadline".into()));
    }
    let deadline_ms = i64::from(deployment.spec().progress_deadline_seconds.unwrap_or(0)) * 1000;
    let updated_ms = typed::time_ms(&progress.last_update_time);
    // Otherwise a finished rollout could be rolled back until that time arrives.
    let updated_ms = updated_ms.filter(|updated_ms| !timers::is_future(*updated_ms, deployment.cx.now_ms()));
    if updated_ms.is_none_or(|updated_ms| updated_ms + deadline_ms < deployment.cx.now_ms()) || new.ready >= new.actual
    {
        return Ok(None);
    }
    deployment.plan.requeue_after(POLL_INTERVAL);

    let Some(set) = &new.record else { return Ok(None) };
    let indexes = PodIndexReader::new(deployment.state, &new.key, deployment.cx);
    indexes.read::<ActivePods, _>(set.header.uid.clone(), |pods, _| pods.failure(deployment.state, deployment.cx))
}

/// The active pods whose controller has a given UID.
#[derive(Default)]
struct ActivePods {
    count: usize,
    /// Those that are bound to a node and not ready. No other pod can be failing.
    unready: BTreeSet<Key>,
}

impl ActivePods {
    /// Returns the reason for a rollback if at least half of the pods are failing.
    fn failure(&self, state: &State, cx: &ReconcileContext) -> Result<Option<String>, DecodeError> {
        let active = self.count;
        if self.unready.len() * 2 < active {
            return Ok(None);
        }

        let mut failing = 0;
        for pod in self.unready.iter().filter_map(|key| state.get(key)) {
            failing += usize::from(is_failing(state, pod, cx)?);
        }
        if failing == 0 || failing * 2 < active {
            return Ok(None);
        }
        Ok(Some(format!("{failing} of its {active} pods keep crashing or lost their readiness")))
    }
}

impl PodIndex for ActivePods {
    type Inputs = String;

    fn scan<'a>(uid: &'a Self::Inputs, state: &'a State, _: &'a str) -> Vec<workload::KeyedRecord<'a>> {
        query::controlled_by(state, uid, PODS).collect()
    }

    fn apply(&mut self, uid: &Self::Inputs, key: &Key, pod: &Arc<Record>, change: IndexChange) -> bool {
        let is_controlled = query::controller_of(pod) == Some(uid.as_str());
        let header = PodHeader::new(pod);
        if is_controlled && header.is_active() {
            change.count_if(&mut self.count, true);
            change.update_set_if(&mut self.unready, key, !header.is_ready() && !pod.header.node.is_empty());
        }
        is_controlled
    }
}

/// Exempts a finished rollout from automatic rollback when the Deployment is paused, because resuming restarts the
/// progress deadline.
pub fn exempt_if_paused(deployment: &DeploymentSync<'_>, sets: &mut DeploymentReplicaSets) {
    let opted_in = WorkloadHeader::new(deployment.current).has_auto_rollback() && is_paused(deployment);
    if let Some(new) = sets.new.as_mut().filter(|new| opted_in && status::has_finished(deployment, new))
        && let Some(revision) = new.annotation(REVISION)
    {
        new.set_annotation(KEPT, &revision.to_string());
    }
}

/// Returns the write that rolls the Deployment back, if it has opted in and its rollout has failed.
///
/// # Errors
/// Fails if the record of a pod of the new ReplicaSet is damaged.
pub fn roll_back(
    deployment: &mut DeploymentSync<'_>,
    sets: &DeploymentReplicaSets,
) -> Result<Option<WriteBatch>, DecodeError> {
    let is_marked = |set: &OwnedReplicaSet, mark| set.annotation(mark) == set.annotation(REVISION);
    let opted_in = WorkloadHeader::new(deployment.current).has_auto_rollback()
        && deployment.status.observed_generation.unwrap_or(0) == deployment.current.header.generation
        && !is_paused(deployment);
    let Some(new) = sets.new.as_ref().filter(|new| opted_in && !is_marked(new, KEPT)) else { return Ok(None) };
    let candidates = sets.old.iter().filter(|old| !is_marked(old, UNDONE));
    let Some(good) = candidates.max_by_key(|old| (old.available, old.annotation(REVISION))) else { return Ok(None) };
    Ok(rollback_reason(deployment, new)?.and_then(|why| restore(deployment, new, good, &why)))
}

/// Returns the write that gives the Deployment the template of `good`, marks both ReplicaSets and records an Event.
fn restore(
    deployment: &mut DeploymentSync<'_>,
    failed: &OwnedReplicaSet,
    good: &OwnedReplicaSet,
    why: &str,
) -> Option<WriteBatch> {
    let from = failed.annotation(REVISION)?;
    let to = good.annotation(REVISION)?;
    let mut restored = deployment.object.to_json();
    let template = template_hash::without_hash_label(workload::raw_template(good.object.raw()));
    json::set(&mut restored, "spec.template", template);
    let marks = [(failed, UNDONE, from), (good, KEPT, from.saturating_add(1))].map(|(set, mark, revision)| {
        let mut marked = set.clone();
        marked.set_annotation(mark, &revision.to_string());
        write::update(&set.key, set.record.as_ref()?, &marked.object.into_json(), deployment.cx)
    });
    let event =
        deployment.event(EventType::Warning, "RolledBack", &format!("Rolled back from revision {from} to {to}: {why}"));
    let update = write::update_spec(deployment.key, deployment.current, &mut restored, deployment.cx)?;
    Some(marks.into_iter().chain([event]).fold(update, WriteBatch::and))
}
