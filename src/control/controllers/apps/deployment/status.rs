//! Sets the counts and conditions of a Deployment, with the wording that `kubectl rollout status` and users expect.
//!
//! The progress deadline is counted from the Progressing condition's `lastUpdateTime`, which is renewed on all
//! progress, so it survives a change of leader.

use std::time::Duration;

use k8s_openapi::api::apps::v1::{DeploymentCondition, DeploymentStatus};
use objects::typed;

use super::{DeploymentReplicaSets, DeploymentRolloutParams, DeploymentSync, OwnedReplicaSet};
use crate::controllers::apps::replicaset::REPLICA_FAILURE;
use crate::controllers::apps::start_order::STARTED;
use crate::controllers::apps::workload::{CREATE_RETRY_DELAY, CreateError};
use crate::object::conditions::{self, Condition, ConditionStatus, StatusConditionFields};
use crate::object::header::WorkloadHeader;
use crate::object::json;
use crate::timers;

/// The condition type that reports the progress of a Deployment's rollout.
const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
/// The reason of the Progressing condition after a rollout has missed its deadline.
pub const TIMED_OUT: &str = "ProgressDeadlineExceeded";
/// The `progressDeadlineSeconds` value that means no deadline.
const NO_DEADLINE: i32 = i32::MAX;

fn deadline_s(deployment: &DeploymentSync<'_>) -> Option<i64> {
    deployment.spec().progress_deadline_seconds.filter(|seconds| *seconds != NO_DEADLINE).map(i64::from)
}

/// Returns the Deployment's Progressing condition.
pub fn progress<'a>(deployment: &'a DeploymentSync<'_>) -> Option<&'a DeploymentCondition> {
    conditions::find(&deployment.status.conditions, PROGRESSING)
}

fn progress_reason<'a>(deployment: &'a DeploymentSync<'_>) -> &'a str {
    progress(deployment).map_or("", |progress| progress.spec().reason)
}

/// Sets a condition and moves it to the end of the list. Does nothing if status and reason are unchanged, unless
/// `renew` is true. Upstream: `SetDeploymentCondition`.
fn set_condition(deployment: &mut DeploymentSync<'_>, desired: &StatusConditionFields<'_>, renew: bool) {
    let now = typed::time(deployment.cx.now);
    let all = &mut deployment.status.conditions;
    let current = conditions::find(all, desired.kind).filter(|current| current.status() == Some(desired.status));
    if !renew && current.is_some_and(|current| current.spec().reason == desired.reason) {
        return;
    }
    let condition = DeploymentCondition {
        type_: desired.kind.to_owned(),
        status: desired.status.as_str().to_owned(),
        reason: Some(desired.reason.to_owned()),
        message: Some(desired.message.to_owned()),
        last_transition_time: Some(current.and_then(Condition::since).unwrap_or(&now).clone()),
        last_update_time: Some(now),
    };
    conditions::remove(all, desired.kind);
    all.get_or_insert_default().push(condition);
}

fn set_progress(deployment: &mut DeploymentSync<'_>, status: ConditionStatus, reason: &str, message: &str) {
    set_condition(deployment, &StatusConditionFields { kind: PROGRESSING, status, reason, message }, false);
}

/// Suspends the progress deadline while the Deployment is paused, and restarts it on resume.
pub fn sync_paused_condition(deployment: &mut DeploymentSync<'_>, paused: bool) {
    if deadline_s(deployment).is_none() || progress_reason(deployment) == TIMED_OUT {
        return;
    }
    match (progress_reason(deployment) == "DeploymentPaused", paused) {
        (false, true) => set_progress(deployment, ConditionStatus::Unknown, "DeploymentPaused", "Deployment is paused"),
        (true, false) => {
            set_progress(deployment, ConditionStatus::Unknown, "DeploymentResumed", "Deployment is resumed")
        }
        _ => {}
    }
}

/// Returns whether the Deployment's last rollout was to this ReplicaSet and completed.
pub fn has_finished(deployment: &DeploymentSync<'_>, set: &OwnedReplicaSet) -> bool {
    let progress = progress(deployment).map(Condition::spec);
    progress.is_some_and(|progress| progress.reason == NEW_SET_AVAILABLE && progress.message.contains(&set.key.name))
}

/// Starts the progress deadline when a ReplicaSet for the current template was created, or was found while no deadline
/// was running. For automatic rollback, it also starts when an earlier template returns after a finished rollout.
pub fn start_progress(deployment: &mut DeploymentSync<'_>, new: &OwnedReplicaSet) {
    if deadline_s(deployment).is_none() {
        return;
    }
    let name = &new.key.name;
    if new.record.is_none() {
        set_progress(
            deployment,
            ConditionStatus::True,
            "NewReplicaSetCreated",
            &format!("Created new replica set \"{name}\""),
        );
    } else if progress(deployment).is_none()
        || (WorkloadHeader::new(deployment.current).has_auto_rollback()
            && progress_reason(deployment) == NEW_SET_AVAILABLE
            && !has_finished(deployment, new))
    {
        set_progress(
            deployment,
            ConditionStatus::True,
            "FoundNewReplicaSet",
            &format!("Found new replica set \"{name}\""),
        );
    }
}

/// Reports in a condition and an Event that the ReplicaSet with this name cannot be created, and retries later.
pub fn report_create_error(deployment: &mut DeploymentSync<'_>, name: &str, error: &CreateError) {
    const REASON: &str = "ReplicaSetCreateError";
    let message = format!("Failed to create new replica set {name:?}: {error}");
    if deadline_s(deployment).is_some() {
        set_progress(deployment, ConditionStatus::False, REASON, json::truncated(&message));
    }
    deployment.warn(REASON, &message);
    deployment.plan.requeue_after(CREATE_RETRY_DELAY);
}

/// Sets the Deployment's replica counts and its Available condition.
pub fn set_counts(deployment: &mut DeploymentSync<'_>, sets: &DeploymentReplicaSets, params: &DeploymentRolloutParams) {
    let sum = |of: fn(&OwnedReplicaSet) -> i64| sets.all().map(of).sum::<i64>();
    let available = sum(|set| set.available);
    let status = &mut deployment.status;
    status.observed_generation = Some(deployment.current.header.generation);
    status.replicas = typed::nonzero(sum(|set| set.actual));
    status.updated_replicas = typed::nonzero(sets.new.as_ref().map_or(0, |new| new.actual));
    status.ready_replicas = typed::nonzero(sum(|set| set.ready));
    status.available_replicas = typed::nonzero(available);
    let terminating =
        sum(|set| set.object.status.as_ref().and_then(|set| set.terminating_replicas).unwrap_or(0).into());
    status.terminating_replicas = Some(typed::int32(terminating));
    status.unavailable_replicas = typed::nonzero(sets.size() - available);
    let (status, reason, message) = if available >= params.replicas - params.max_unavailable {
        (ConditionStatus::True, "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        (ConditionStatus::False, "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    set_condition(deployment, &StatusConditionFields { kind: AVAILABLE, status, reason, message }, false);
}

/// Returns whether the rollout is complete: all desired pods are updated and available, and no old pods remain.
pub fn is_complete(sets: &DeploymentReplicaSets, params: &DeploymentRolloutParams) -> bool {
    let total: i64 = sets.all().map(|set| set.actual).sum();
    let available: i64 = sets.all().map(|set| set.available).sum();
    let updated = sets.new.as_ref().map_or(0, |new| new.actual);
    updated == params.replicas && total == params.replicas && available == params.replicas
}

/// Sets the Deployment's counts and conditions, and returns the time until the progress deadline must be checked.
pub fn sync(
    deployment: &mut DeploymentSync<'_>,
    sets: &DeploymentReplicaSets,
    params: &DeploymentRolloutParams,
    rolling_out: bool,
) -> Option<Duration> {
    let before = DeploymentProgressCounts::read(&deployment.status);
    set_counts(deployment, sets, params);
    copy_condition(deployment, REPLICA_FAILURE, sets.new.iter().chain(&sets.old));
    copy_condition(deployment, STARTED, sets.new.iter());
    if !rolling_out {
        return None;
    }
    let Some(deadline_s) = deadline_s(deployment) else {
        conditions::remove(&mut deployment.status.conditions, PROGRESSING);
        return None;
    };
    let after = DeploymentProgressCounts::read(&deployment.status);
    if after.total == after.updated && progress_reason(deployment) == NEW_SET_AVAILABLE {
        return None;
    }
    let subject = match &sets.new {
        Some(new) => format!("ReplicaSet \"{}\"", new.key.name),
        None => format!("Deployment \"{}\"", deployment.key.name),
    };
    if is_complete(sets, params) {
        set_progress(
            deployment,
            ConditionStatus::True,
            NEW_SET_AVAILABLE,
            &format!("{subject} has successfully progressed."),
        );
        return None;
    }
    if after.is_ahead_of(&before) {
        let message = &format!("{subject} is progressing.");
        let renewed = StatusConditionFields {
            kind: PROGRESSING,
            status: ConditionStatus::True,
            reason: "ReplicaSetUpdated",
            message,
        };
        set_condition(deployment, &renewed, true);
        return Some(Duration::from_secs(u64::try_from(deadline_s).unwrap_or(0) + 1));
    }
    let left_ms = left_ms(deployment, deadline_s)?;
    if left_ms >= 0 {
        return Some(Duration::from_millis(left_ms.unsigned_abs() + 1000));
    }
    set_progress(deployment, ConditionStatus::False, TIMED_OUT, &format!("{subject} has timed out progressing."));
    None
}

/// Copies a condition from the first ReplicaSet that has it to the Deployment, or removes it if none does.
fn copy_condition<'a>(
    deployment: &mut DeploymentSync<'_>,
    kind: &str,
    mut sets: impl Iterator<Item = &'a OwnedReplicaSet>,
) {
    let Some(found) = sets.find_map(|set| conditions::find(&set.object.status.as_ref()?.conditions, kind)) else {
        return conditions::remove(&mut deployment.status.conditions, kind);
    };
    let current = conditions::find(&deployment.status.conditions, kind);
    let is_reworded = current.is_some_and(|current| current.spec().message != found.spec().message);
    set_condition(deployment, &found.spec(), is_reworded);
}

/// Returns the milliseconds until the progress deadline, or `None` if no deadline is running. Restarts a
/// deadline whose start is wrong.
fn left_ms(deployment: &mut DeploymentSync<'_>, deadline_s: i64) -> Option<i64> {
    if matches!(progress_reason(deployment), NEW_SET_AVAILABLE | TIMED_OUT) {
        return None;
    }

    let progress = deployment.status.conditions.iter_mut().flatten().find(|one| one.type_ == PROGRESSING)?;
    let earliest_ms = typed::time_ms(&progress.last_transition_time).unwrap_or(deployment.current.header.creation_ms);
    timers::restart_if_wrong(&mut progress.last_update_time, earliest_ms, deployment.cx.now);

    let start_ms = deployment.cx.clock_step.deadline_start_ms(typed::time_ms(&progress.last_update_time)?);
    Some(start_ms + deadline_s * 1000 - deployment.cx.now_ms())
}

/// The status counts of a Deployment that show whether its rollout has progressed.
struct DeploymentProgressCounts {
    total: i64,
    updated: i64,
    ready: i64,
    available: i64,
}

impl DeploymentProgressCounts {
    fn read(status: &DeploymentStatus) -> Self {
        let counts = [status.replicas, status.updated_replicas, status.ready_replicas, status.available_replicas];
        let [total, updated, ready, available] = counts.map(|count| i64::from(count.unwrap_or(0)));
        Self { total, updated, ready, available }
    }

    fn is_ahead_of(&self, before: &Self) -> bool {
        self.updated > before.updated
            || self.total - self.updated < before.total - before.updated
            || self.ready > before.ready
            || self.available > before.available
    }
}
