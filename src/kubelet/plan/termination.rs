//! Plans the termination of running containers: preStop hook, stop signal, grace period, kill. Sidecars stop after the
//! containers that they serve.
//!
//! ```text
//!   BeginTermination ─► PreStop ─► wait for dependents ─► Signal ─► grace period ends ─► Kill
//! ```
//! **Invariant:** one grace period covers all steps, counted from the decision to terminate. Only the time after the
//! stop signal has a minimum of its own.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1 as core;
use serde::{Deserialize, Serialize};

use super::{DrainState, PlanInputs, PodSyncAction, PodSyncPlan, add_seconds, restart};
use crate::runtime::{ContainerRole, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::roles;

/// Minimum time between a container's stop signal and SIGKILL, in seconds.
const MIN_GRACE_SECONDS: i64 = 2;

/// The progress of a container's preStop hook.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LifecycleHookState {
    /// The hook has not been started yet.
    #[default]
    Due,
    /// The hook is running.
    Running,
    /// The hook has completed.
    Ended,
}

/// The progress of a running container's graceful termination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopProgress {
    /// Time at which the termination was decided. The grace period counts from it.
    pub since: Timestamp,
    /// Length of the grace period, in seconds.
    pub grace_seconds: i64,
    /// Progress of the container's preStop hook.
    pub hook: LifecycleHookState,
    /// Time at which the stop signal was sent, if it has been.
    pub signalled: Option<Timestamp>,
}

impl StopProgress {
    /// Creates a termination whose hook has not run and whose signal has not been sent.
    pub fn new(since: Timestamp, grace_seconds: i64) -> StopProgress {
        StopProgress { since, grace_seconds, hook: LifecycleHookState::Due, signalled: None }
    }
    fn deadline(&self) -> Timestamp {
        add_seconds(self.since, self.grace_seconds)
    }
}

/// The reason for stopping a single container while its pod keeps running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerKillReason {
    /// The container has failed its liveness probe.
    Liveness,
    /// The container has failed its startup probe.
    Startup,
    /// The container's postStart hook has failed.
    PostStart,
    /// The container's image has changed, or a resize requires a restart.
    SpecChanged,
}

impl ContainerKillReason {
    /// Returns the message of the container's `Killing` Event.
    pub(super) fn message(self, pod: &core::Pod, desired: &core::Container, role: ContainerRole) -> String {
        let name = &desired.name;
        let what = match self {
            ContainerKillReason::PostStart => return "FailedPostStartHook".to_owned(),
            ContainerKillReason::Liveness => "failed liveness probe",
            ContainerKillReason::Startup => "failed startup probe",
            ContainerKillReason::SpecChanged => "definition changed",
        };
        let again = self == ContainerKillReason::SpecChanged || restart::restarts_when_unhealthy(pod, desired);
        match role {
            ContainerRole::Main if again => format!("Container {name} {what}, will be restarted"),
            ContainerRole::Main => format!("Container {name} {what}"),
            _ => format!("Init container {name} {what}"),
        }
    }

    /// Returns the container's grace period in seconds: the failed probe's if it sets one, otherwise the pod's.
    pub(super) fn grace_seconds(self, pod: &core::Pod, desired: &core::Container) -> i64 {
        let probe = match self {
            ContainerKillReason::Liveness => desired.liveness_probe.as_ref(),
            ContainerKillReason::Startup => desired.startup_probe.as_ref(),
            ContainerKillReason::PostStart | ContainerKillReason::SpecChanged => None,
        };
        probe.and_then(|probe| probe.termination_grace_period_seconds).unwrap_or_else(|| roles::grace_seconds(pod))
    }
}

/// Delay of the stop signal for a pod behind a Service, in seconds, so that all proxies stop sending traffic to it
/// first. It counts from the last check at which this node's proxy still did, because busy masters delay all proxies.
const DRAIN_SECONDS: i64 = 1;
/// Limit of the whole delay, in seconds. Waiting for the proxy also takes at most a quarter of the grace period.
const MAX_DRAIN_SECONDS: i64 = 5;
/// The time between two checks whether the proxy still sends traffic to the pod.
const DRAIN_POLL_INTERVAL: SignedDuration = SignedDuration::from_millis(250);

/// Plans the ordered termination of all containers except sandboxes. Returns whether none of them is running any more.
pub(super) fn terminate_all(
    inputs: &PlanInputs<'_>,
    since: Timestamp,
    grace_seconds: i64,
    plan: &mut PodSyncPlan,
) -> bool {
    let running: Vec<&RuntimeContainer> =
        inputs.containers.iter().filter(|c| c.state == RuntimeContainerState::Running && !c.is_sandbox()).collect();
    let drains = !running.is_empty() && wait_for_drain(inputs, since, grace_seconds, plan);
    for container in &running {
        let waits = drains || running.iter().any(|other| stops_before(other.role(), container.role()));
        let message = || format!("Stopping container {}", container.label(label::CONTAINER));
        terminate_container(inputs, container, StopProgress::new(since, grace_seconds), message, waits, plan);
    }
    running.is_empty()
}

/// Returns whether proxies may still send traffic to the pod, and if so requeues it for the next check.
fn wait_for_drain(inputs: &PlanInputs<'_>, since: Timestamp, grace_seconds: i64, plan: &mut PodSyncPlan) -> bool {
    let last_routed = match inputs.worker_state.drain {
        DrainState::Serving | DrainState::Unneeded => return false,
        DrainState::Draining { last_routed } => last_routed,
    };
    let limit = add_seconds(since, (grace_seconds / 4).clamp(DRAIN_SECONDS, MAX_DRAIN_SECONDS));
    let drained = add_seconds(last_routed.unwrap_or(since), DRAIN_SECONDS).min(limit);
    if inputs.now >= drained {
        return false;
    }

    plan.requeue_by(drained);
    if last_routed == Some(inputs.now) {
        plan.requeue_by(inputs.now.checked_add(DRAIN_POLL_INTERVAL).unwrap_or(drained));
    }
    true
}

/// Returns whether a container with role `other` must stop before one with `role`. A sidecar outlives the main
/// containers and the sidecars that started after it.
fn stops_before(other: ContainerRole, role: ContainerRole) -> bool {
    match (other, role) {
        (ContainerRole::Main, ContainerRole::Sidecar(_)) => true,
        (ContainerRole::Sidecar(other), ContainerRole::Sidecar(own)) => other > own,
        _ => false,
    }
}

/// Plans the next step in terminating one container. An earlier deadline from a previous termination wins. If `waits`
/// is true, the signal is delayed, at most until the grace period ends.
pub(super) fn terminate_container(
    inputs: &PlanInputs<'_>,
    container: &RuntimeContainer,
    requested: StopProgress,
    message: impl FnOnce() -> String,
    waits: bool,
    plan: &mut PodSyncPlan,
) {
    let id = || container.id.clone();
    let known = inputs.progress.terminations.get(&container.id);
    if known.is_none() {
        plan.push(PodSyncAction::BeginTermination { id: id(), termination: requested.clone(), message: message() });
    }
    let deadline = known.map_or(requested.deadline(), |known| known.deadline().min(requested.deadline()));
    let termination = known.unwrap_or(&requested);
    let in_time = inputs.now < deadline;
    if let Some(signalled) = termination.signalled {
        let last = deadline.max(add_seconds(signalled, MIN_GRACE_SECONDS));
        return if inputs.now < last { plan.requeue_by(last) } else { plan.push(PodSyncAction::Kill { id: id() }) };
    }
    let has_pending_hook =
        !container.label(label::PRE_STOP).is_empty() && termination.hook != LifecycleHookState::Ended;
    if in_time && has_pending_hook && termination.hook == LifecycleHookState::Due {
        let seconds = deadline.duration_since(inputs.now).as_secs().max(1);
        plan.push(PodSyncAction::PreStop { id: id(), seconds });
    }
    if in_time && (has_pending_hook || waits) {
        return plan.requeue_by(deadline);
    }
    plan.push(PodSyncAction::Signal { id: id() });
    plan.requeue_by(deadline.max(add_seconds(inputs.now, MIN_GRACE_SECONDS)));
}
