//! Implements `hactl.io/auto-rollback`: rolls a Deployment back when it misses its progress deadline, or when half of
//! its new pods fail within `progressDeadlineSeconds` of its last progress (Kubernetes issue 23211).
//!
//! **Invariant:** a revision that was restored is never rolled back automatically, and one that was rolled back is
//! never restored automatically.

use std::time::Duration;

use objects::kinds::apps::workload::AUTO_ROLLBACK;
use objects::meta;
use serde_json::Value;
use state::{Command, Key, Record, State};

use super::revisions::{self, REVISION};
use super::{COMPONENT, DeploymentReplicaSets, OwnedReplicaSet, status};
use crate::object::emit::{self, EventSpec};
use crate::object::{json, record};
use crate::{Plan, ReconcileContext};

/// ReplicaSet annotation with the revision under which it was rolled back automatically.
pub const UNDONE: &str = "hactl.io/undone";
/// ReplicaSet annotation with the revision that is exempt from automatic rollback, because it was restored or was
/// paused after its rollout finished.
pub const KEPT: &str = "hactl.io/kept";
const MAX_UNREADY_MS: i64 = 30_000;
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether a pod on a Ready node is crash-looping, or was ready and has not been for `MAX_UNREADY_MS`.
fn is_failing(state: &State, pod: &Record, cx: &ReconcileContext) -> bool {
    if emit::is_ready(pod) || !state.get(&Key::node(&pod.header.node)).is_some_and(|node| emit::is_ready(node)) {
        return false;
    }
    let object = record::parse(pod);
    let since_ms = json::condition(&object, "Ready").and_then(|ready| json::time_ms(ready, "lastTransitionTime"));
    let started_ms = json::items(&object, "status.containerStatuses")
        .iter()
        .filter_map(|one| json::time_ms(one, "state.running.startedAt"))
        .min();
    let relapsed = since_ms
        .zip(started_ms)
        .is_some_and(|(since_ms, started_ms)| started_ms < since_ms && since_ms + MAX_UNREADY_MS <= cx.now_ms());
    relapsed || emit::is_crash_looping(pod)
}

fn rollback_reason(
    state: &State,
    deployment: &Value,
    new: &OwnedReplicaSet,
    cx: &ReconcileContext,
    plan: &mut Plan,
) -> Option<String> {
    let progress = json::condition(deployment, status::PROGRESSING)
        .filter(|condition| json::text(condition, "message").contains(&new.key.name))?;
    if progress["reason"] == status::TIMED_OUT {
        return Some("it missed its progress deadline".into());
    }
    if json::time_ms(progress, "lastUpdateTime")? + json::count(deployment, "spec.progressDeadlineSeconds") * 1000
        < cx.now_ms()
        || new.ready >= new.actual
    {
        return None;
    }
    plan.requeue_after(POLL_INTERVAL);
    let pods = Vec::from_iter(
        emit::controlled_by(state, meta::uid(&new.object), "pods").filter(|(_, pod)| emit::is_active(pod)),
    );
    let failing = pods.iter().filter(|(_, pod)| is_failing(state, pod, cx)).count();
    (failing > 0 && failing * 2 >= pods.len())
        .then(|| format!("{failing} of its {} pods keep crashing or lost their readiness", pods.len()))
}

/// Exempts a finished rollout from automatic rollback when the Deployment is paused, because resuming restarts the
/// progress deadline.
pub fn exempt_if_paused(current: &Record, deployment: &Value, sets: &mut DeploymentReplicaSets) {
    let opted_in = emit::field(current, AUTO_ROLLBACK) == "true" && json::flag(deployment, "spec.paused");
    if let Some(new) = sets.new.as_mut().filter(|new| opted_in && status::has_finished(deployment, new))
        && let Some(revision) = new.annotation(REVISION)
    {
        json::set_entry(&mut new.object, "metadata.annotations", KEPT, revision.to_string().into());
    }
}

/// Returns the command that rolls the Deployment back, if it has opted in and its rollout has failed.
pub fn roll_back(
    state: &State,
    (key, current): (&Key, &Record),
    deployment: &Value,
    sets: &DeploymentReplicaSets,
    cx: &mut ReconcileContext,
    plan: &mut Plan,
) -> Option<Command> {
    let is_marked = |set: &OwnedReplicaSet, mark| set.annotation(mark) == set.annotation(REVISION);
    let is_observed = json::count(deployment, "status.observedGeneration") == current.header.generation;
    let opted_in =
        emit::field(current, AUTO_ROLLBACK) == "true" && is_observed && !json::flag(deployment, "spec.paused");
    let new = sets.new.as_ref().filter(|new| opted_in && !is_marked(new, KEPT))?;
    let good = sets
        .old
        .iter()
        .filter(|old| !is_marked(old, UNDONE))
        .max_by_key(|old| (old.available, old.annotation(REVISION)))?;
    let (why, revision) = (rollback_reason(state, deployment, new, cx, plan)?, new.annotation(REVISION)?);
    let mut restored = deployment.clone();
    restored["spec"]["template"] = revisions::without_hash_label(&good.object["spec"]["template"]);
    let marks = [(new, UNDONE, revision), (good, KEPT, revision.saturating_add(1))].map(|(set, mark, revision)| {
        let mut object = set.object.clone();
        json::set_entry(&mut object, "metadata.annotations", mark, revision.to_string().into());
        emit::update(&set.key, set.record.as_ref()?, &object)
    });
    let message = format!("Rolled back from revision {revision} to {}: {why}", good.annotation(REVISION)?);
    let condition = emit::record_event(
        state,
        deployment,
        &EventSpec { component: COMPONENT, event_type: "Warning", reason: "RolledBack", message: &message },
        cx,
    );
    Some(marks.into_iter().chain([condition]).fold(emit::update_spec(key, current, &mut restored)?, emit::combine))
}
