//! Sets the counts and conditions of a Deployment, with the wording that `kubectl rollout status` and users expect.
//!
//! The progress deadline is counted from the Progressing condition's `lastUpdateTime`, which is renewed on all
//! progress, so it survives a change of leader.

use std::time::Duration;

use objects::meta;
use serde_json::Value;

use super::{DeploymentReplicaSets, OwnedReplicaSet, RolloutParams, condition};
use crate::ReconcileContext;
use crate::object::json;

/// The condition type that reports the progress of a Deployment's rollout.
pub const PROGRESSING: &str = "Progressing";
const FAILURE: &str = "ReplicaFailure";
const AVAILABLE: &str = "Available";
const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
/// The reason of the Progressing condition after a rollout has missed its deadline.
pub const TIMED_OUT: &str = "ProgressDeadlineExceeded";
/// The `progressDeadlineSeconds` value that means no deadline.
const NO_DEADLINE: i64 = i32::MAX as i64;

fn deadline_s(deployment: &Value) -> Option<i64> {
    json::int(deployment, "spec.progressDeadlineSeconds").filter(|s| *s != NO_DEADLINE)
}

/// Sets a condition and moves it to the end of the list. Does nothing if status and reason are unchanged, unless
/// `renew` is true.
fn set_condition(
    deployment: &mut Value,
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    renew: bool,
    cx: &ReconcileContext,
) {
    let now = cx.time();
    let mut since = now.clone();
    if let Some(current) = json::condition(deployment, kind) {
        let same_status = json::text(current, "status") == status;
        if same_status && json::text(current, "reason") == reason && !renew {
            return;
        }
        if same_status {
            since = json::text(current, "lastTransitionTime").to_owned();
        }
    }
    let made = condition(kind, status, reason, message, &now, &since);
    let conditions = json::list(deployment, "status.conditions");
    conditions.retain(|current| json::text(current, "type") != kind);
    conditions.push(made);
}

/// Suspends the progress deadline while the Deployment is paused, and restarts it on resume.
pub fn sync_paused_condition(deployment: &mut Value, paused: bool, cx: &ReconcileContext) {
    let reason =
        json::condition(deployment, PROGRESSING).map_or("", |current| json::text(current, "reason")).to_owned();
    if deadline_s(deployment).is_none() || reason == TIMED_OUT {
        return;
    }
    if paused && reason != "DeploymentPaused" {
        set_condition(deployment, PROGRESSING, "Unknown", "DeploymentPaused", "Deployment is paused", false, cx);
    } else if !paused && reason == "DeploymentPaused" {
        set_condition(deployment, PROGRESSING, "Unknown", "DeploymentResumed", "Deployment is resumed", false, cx);
    }
}

/// Returns whether the Deployment's last rollout was to this ReplicaSet and completed.
pub fn has_finished(deployment: &Value, set: &OwnedReplicaSet) -> bool {
    json::condition(deployment, PROGRESSING).is_some_and(|found| {
        found["reason"] == NEW_SET_AVAILABLE && json::text(found, "message").contains(&set.key.name)
    })
}

/// Starts the progress deadline when a ReplicaSet for the current template was created, or was found while no deadline
/// was running.
pub fn start_progress(deployment: &mut Value, new: &Option<OwnedReplicaSet>, cx: &ReconcileContext) {
    let (Some(new), true) = (new, deadline_s(deployment).is_some()) else { return };
    let name = &new.key.name;
    if new.record.is_none() {
        let message = format!("Created new replica set \"{name}\"");
        set_condition(deployment, PROGRESSING, "True", "NewReplicaSetCreated", &message, false, cx);
    } else if json::condition(deployment, PROGRESSING).is_none_or(|found| found["reason"] == NEW_SET_AVAILABLE)
        && !has_finished(deployment, new)
    {
        let message = format!("Found new replica set \"{name}\"");
        set_condition(deployment, PROGRESSING, "True", "FoundNewReplicaSet", &message, false, cx);
    }
}

/// Sets the Deployment's replica counts and its Available condition.
pub fn set_counts(deployment: &mut Value, sets: &DeploymentReplicaSets, params: &RolloutParams, cx: &ReconcileContext) {
    let sum = |of: fn(&OwnedReplicaSet) -> i64| sets.all().map(of).sum::<i64>();
    let available = sum(|set| set.available);
    let updated = sets.new.as_ref().map_or(0, |new| new.actual);
    json::set(deployment, "status.observedGeneration", meta::generation(deployment).into());
    json::set_count(deployment, "status.replicas", sum(|set| set.actual));
    json::set_count(deployment, "status.updatedReplicas", updated);
    json::set_count(deployment, "status.readyReplicas", sum(|set| set.ready));
    json::set_count(deployment, "status.availableReplicas", available);
    json::set_count(deployment, "status.unavailableReplicas", (sets.size() - available).max(0));
    if available >= params.replicas - params.max_unavailable {
        let message = "Deployment has minimum availability.";
        set_condition(deployment, AVAILABLE, "True", "MinimumReplicasAvailable", message, false, cx);
    } else {
        let message = "Deployment does not have minimum availability.";
        set_condition(deployment, AVAILABLE, "False", "MinimumReplicasUnavailable", message, false, cx);
    }
}

/// Returns whether the rollout is complete: all desired pods are updated and available, and no old pods remain.
pub fn is_complete(sets: &DeploymentReplicaSets, params: &RolloutParams) -> bool {
    let total: i64 = sets.all().map(|set| set.actual).sum();
    let available: i64 = sets.all().map(|set| set.available).sum();
    let updated = sets.new.as_ref().map_or(0, |new| new.actual);
    updated == params.replicas && total == params.replicas && available == params.replicas
}

/// Sets the Deployment's counts and conditions, and returns the time until the progress deadline must be checked.
pub fn sync(
    deployment: &mut Value,
    sets: &DeploymentReplicaSets,
    params: &RolloutParams,
    rolling_out: bool,
    cx: &ReconcileContext,
) -> Option<Duration> {
    let before = RolloutProgress::read(deployment);
    set_counts(deployment, sets, params, cx);
    copy_condition(deployment, FAILURE, sets.new.iter().chain(&sets.old), cx);
    copy_condition(deployment, crate::controllers::apps::start_order::STARTED, sets.new.iter(), cx);
    if !rolling_out {
        return None;
    }
    let Some(deadline_s) = deadline_s(deployment) else {
        json::remove_condition(deployment, PROGRESSING);
        return None;
    };
    let after = RolloutProgress::read(deployment);
    let reason = json::condition(deployment, PROGRESSING).map_or("", |current| json::text(current, "reason"));
    if after.total == after.updated && reason == NEW_SET_AVAILABLE {
        return None;
    }
    let subject = match &sets.new {
        Some(new) => format!("ReplicaSet \"{}\"", new.key.name),
        None => format!("Deployment \"{}\"", meta::name(deployment)),
    };
    if is_complete(sets, params) {
        let message = format!("{subject} has successfully progressed.");
        set_condition(deployment, PROGRESSING, "True", NEW_SET_AVAILABLE, &message, false, cx);
        return None;
    }
    if after.is_ahead_of(&before) {
        let message = format!("{subject} is progressing.");
        set_condition(deployment, PROGRESSING, "True", "ReplicaSetUpdated", &message, true, cx);
        return Some(Duration::from_secs(u64::try_from(deadline_s).unwrap_or(0) + 1));
    }
    let left_ms = left_ms(deployment, deadline_s, cx)?;
    if left_ms >= 0 {
        return Some(Duration::from_millis(u64::try_from(left_ms).unwrap_or(0) + 1000));
    }
    let message = format!("{subject} has timed out progressing.");
    set_condition(deployment, PROGRESSING, "False", TIMED_OUT, &message, false, cx);
    None
}

/// Copies a condition from the first ReplicaSet that has it to the Deployment, or removes it if none does.
fn copy_condition<'a>(
    deployment: &mut Value,
    kind: &str,
    mut sets: impl Iterator<Item = &'a OwnedReplicaSet>,
    cx: &ReconcileContext,
) {
    let Some(found) = sets.find_map(|set| json::condition(&set.object, kind)) else {
        return json::remove_condition(deployment, kind);
    };
    let [status, reason, message] = ["status", "reason", "message"].map(|name| json::text(found, name));
    let reworded = json::condition(deployment, kind).is_some_and(|current| json::text(current, "message") != message);
    set_condition(deployment, kind, status, reason, message, reworded, cx);
}

/// Returns the milliseconds until the progress deadline, or `None` if no deadline is running.
fn left_ms(deployment: &Value, deadline_s: i64, cx: &ReconcileContext) -> Option<i64> {
    let current = json::condition(deployment, PROGRESSING)?;
    if matches!(json::text(current, "reason"), NEW_SET_AVAILABLE | TIMED_OUT) {
        return None;
    }
    Some(json::time_ms(current, "lastUpdateTime")? + deadline_s * 1000 - cx.now_ms())
}

/// The status counts of a Deployment that show whether its rollout has progressed.
struct RolloutProgress {
    total: i64,
    updated: i64,
    ready: i64,
    available: i64,
}

impl RolloutProgress {
    fn read(deployment: &Value) -> Self {
        Self {
            total: json::count(deployment, "status.replicas"),
            updated: json::count(deployment, "status.updatedReplicas"),
            ready: json::count(deployment, "status.readyReplicas"),
            available: json::count(deployment, "status.availableReplicas"),
        }
    }

    fn is_ahead_of(&self, before: &Self) -> bool {
        self.updated > before.updated
            || self.total - self.updated < before.total - before.updated
            || self.ready > before.ready
            || self.available > before.available
    }
}
