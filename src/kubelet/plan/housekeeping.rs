//! Plans the steps of a sync that concern the pod as a whole: its address, mounts and status, and its next sync.

use std::time::Duration;

use jiff::Timestamp;

use super::{LeaseState, PlanInputs, PodGoal, PodSyncAction, PodSyncPlan};
use crate::runtime::{RuntimeContainer, RuntimeContainerState};

/// Retry delay after a container runtime error, or after a failed action that has no back-off of its own.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a deferred resize or a delayed rejection is checked again.
pub const DEFERRED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Added to the wait for a deadline, so that the next sync finds that it has passed.
const REQUEUE_MARGIN: Duration = Duration::from_millis(5);

/// What to do with the aliases of the pod's volumes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AliasGoal {
    /// Leave them as they are.
    #[default]
    Unchanged,
    /// Mount those that are missing.
    Mounted,
    /// Remove those that must not outlive the sandbox.
    Removed,
}

/// The steps that precede a plan's actions, in the order in which the worker takes them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Housekeeping {
    /// Whether the pod's address is released.
    pub releases_address: bool,
    /// Whether the pod's pending NFS writes are completed.
    pub finishes_writes: bool,
    /// Whether a pod that waits for this one may start.
    pub admits_successor: bool,
    /// Whether the pod's status is reported.
    pub reports_status: bool,
    /// What happens to the aliases of the pod's volumes.
    pub aliases: AliasGoal,
    /// Whether the pod's volumes are unmounted if they are stale.
    pub drops_stale_mounts: bool,
    /// The delay after which a deferred resize or an expiring lease is checked again.
    pub recheck_after: Option<Duration>,
}

/// Returns the steps that go with the actions in `plan`.
pub(super) fn compute(inputs: &PlanInputs<'_>, plan: &PodSyncPlan) -> Housekeeping {
    let state = inputs.worker_state;
    let finished = inputs.progress.finished || plan.finished;
    let is_stopped = !inputs.containers.iter().any(RuntimeContainer::is_running);
    let has_exited = inputs.containers.iter().all(|container| container.state == RuntimeContainerState::Exited);
    let is_held_back = state.lease.is_lacking() || state.suspended.is_some();

    Housekeeping {
        releases_address: finished && is_stopped,
        finishes_writes: has_ended(inputs.desired_state, finished, inputs.containers),
        // A successor need not wait for the removal of volumes, which may depend on a driver that is itself waiting.
        admits_successor: inputs.desired_state != PodGoal::Run && has_exited,
        reports_status: reports_status(inputs),
        aliases: alias_goal(inputs, &plan.actions),
        drops_stale_mounts: is_held_back && is_stopped && plan.actions.is_empty(),
        recheck_after: recheck_after(inputs),
    }
}

/// Returns whether none of the pod's containers runs or will run again. Its sandbox may.
pub fn has_ended(goal: PodGoal, finished: bool, containers: &[RuntimeContainer]) -> bool {
    (finished || goal != PodGoal::Run) && !runs_application(containers)
}

fn runs_application(containers: &[RuntimeContainer]) -> bool {
    containers.iter().any(|container| container.is_running() && !container.is_sandbox())
}

fn reports_status(inputs: &PlanInputs<'_>) -> bool {
    // After the containers of a terminating pod are removed, keep the last status, which shows how they exited.
    let is_removed = inputs.desired_state != PodGoal::Run && inputs.containers.is_empty();
    let is_final = is_removed && inputs.progress.has_terminal_status;
    // Report `Failed` only after the containers have stopped, because a controller then creates a replacement.
    let is_failing = inputs.progress.has_failure && runs_application(inputs.containers);

    inputs.pod.is_some() && !is_final && !is_failing
}

fn alias_goal(inputs: &PlanInputs<'_>, actions: &[PodSyncAction]) -> AliasGoal {
    let sandbox = inputs.containers.iter().find(|container| container.is_sandbox() && container.is_running());
    let Some(sandbox) = sandbox else { return AliasGoal::Removed };
    // Fencing must not wait for a disk.
    if inputs.worker_state.lease.is_lacking() {
        return AliasGoal::Unchanged;
    }

    let kill = PodSyncAction::Kill { id: sandbox.id.clone() };
    let remove = PodSyncAction::Remove { id: sandbox.id.clone() };
    if actions.contains(&kill) || actions.contains(&remove) {
        return AliasGoal::Removed;
    }

    // The start of the first container mounts them, after it has published the claims.
    let has_container = inputs.containers.iter().any(|container| !container.is_sandbox());
    if inputs.pod.is_some() && has_container { AliasGoal::Mounted } else { AliasGoal::Unchanged }
}

fn recheck_after(inputs: &PlanInputs<'_>) -> Option<Duration> {
    let state = inputs.worker_state;
    let resize = match &state.pending_resize {
        Some(insufficient) if !insufficient.is_infeasible => Some(DEFERRED_RETRY_INTERVAL),
        Some(_) | None => None,
    };
    let lease = match state.lease {
        LeaseState::Expiring { left } => Some(left),
        LeaseState::Unguarded | LeaseState::Held | LeaseState::Missing => None,
    };
    resize.into_iter().chain(lease).min()
}

impl PodSyncAction {
    /// Returns the delay after which the result of this action is observed, unless its completion wakes the worker.
    fn follow_up(&self) -> Option<Duration> {
        match self {
            Self::CreateSandbox { .. } | Self::Run { .. } | Self::Resize { .. } | Self::Remove { .. } => {
                Some(Duration::ZERO)
            }
            Self::Kill { .. } => Some(RETRY_DELAY),
            Self::Pull { .. }
            | Self::PostStart { .. }
            | Self::BeginTermination { .. }
            | Self::PreStop { .. }
            | Self::Signal { .. }
            | Self::Release => None,
        }
    }
}

impl PodSyncPlan {
    /// Returns the delay from `now` until the next sync, after all actions were executed or one `has_failed`. Returns
    /// `None` if the worker only has to wait for a change.
    pub fn next_sync(&self, has_failed: bool, now: Timestamp) -> Option<Duration> {
        let follow_up =
            if has_failed { Some(RETRY_DELAY) } else { self.actions.iter().filter_map(PodSyncAction::follow_up).min() };
        let until = |at: Timestamp| Duration::try_from(at.duration_since(now)).unwrap_or(Duration::ZERO);
        let deadline = self.requeue_at.map(|at| until(at) + REQUEUE_MARGIN);

        [follow_up, deadline, self.housekeeping.recheck_after].into_iter().flatten().min()
    }
}
