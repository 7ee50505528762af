//! Computes the next actions for one pod from its desired state, its observed containers, the worker's state and the
//! time. Does no IO. The upstream counterpart is `computePodActions`.
//!
//! ```text
//! no sandbox ─► CreateSandbox ─► each init container to completion ─► main containers
//! each: Pull ─► Run ─► PostStart ─► (exits) ─► back-off ─► Run, attempt + 1
//! Stop ─► BeginTermination, PreStop ─► Signal ─► grace ─► Kill ─► Remove ─► Release
//! ```
//!
//! Submodules cover init containers, draining, termination, resizing, restart policies and back-off. `housekeeping`
//! adds the steps for the pod as a whole. The pod worker executes the plan.
//!
//! **Invariants:** after a plan's actions are executed, the next plan is empty. Restart count and back-off are stored
//! in container labels, so a restarted kubelet continues where it stopped. A finished pod never runs again.

pub(crate) mod allocation;
mod back_off;
mod drain;
mod housekeeping;
mod init;
mod resize;
mod restart;
mod state;
mod termination;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use crate::runtime::{ContainerRole, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::podspec::{self, spec_hash};
use crate::spec::roles;

pub use back_off::{MAX_BACK_OFF_STEP, add_seconds, back_off, pull_retry_at, retry_at};
pub use drain::DrainInputs;
pub use housekeeping::{AliasGoal, DEFERRED_RETRY_INTERVAL, Housekeeping, RETRY_DELAY, has_ended};
pub use init::has_initialized;
pub use restart::{restarts, restarts_after};
pub use state::{DrainState, ImagePullState, LeaseState, PodProgress, PodSyncFailure, PodWorkerState};
pub use termination::{ContainerKillReason, LifecycleHookState, StopProgress};

/// Seconds for which a failed pull is reported as `ErrImagePull` before the reason becomes `ImagePullBackOff`.
pub const PULL_ERROR_SHOWN_SECONDS: i64 = 2;
/// Grace period for an orphaned pod, in seconds, if the labels of its containers specify none.
const ORPHAN_GRACE_SECONDS: i64 = 30;

/// Whether a pod should run or terminate on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodGoal {
    /// The pod should run.
    Run,
    /// The pod should terminate, because it is deleted or absent from a confirmed full assignment.
    Stop { grace_seconds: i64, since: Timestamp },
}

impl PodGoal {
    /// Returns the goal of a pod without an object. Its grace period is at most its own, which its containers' labels
    /// hold.
    pub fn for_orphan(self, containers: &[RuntimeContainer]) -> PodGoal {
        match self {
            PodGoal::Run => PodGoal::Run,
            PodGoal::Stop { grace_seconds, since } => {
                let own = containers.iter().find_map(|container| container.label(label::GRACE).parse::<i64>().ok());
                PodGoal::Stop { grace_seconds: own.unwrap_or(ORPHAN_GRACE_SECONDS).min(grace_seconds), since }
            }
        }
    }
}

/// Returns whether a pod that should run already has a terminal phase, which is final even if this node did not cause
/// it. After a restore, the masters can accept the last status of a pod whose deletion they have lost, while the pod is
/// being started again.
pub fn is_reported_finished(pod: &core::Pod, goal: PodGoal) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    goal == PodGoal::Run && matches!(phase, Some("Succeeded" | "Failed"))
}

/// The inputs from which the next actions for one pod are computed.
pub struct PlanInputs<'a> {
    /// The pod object, or `None` if only its containers are known.
    pub pod: Option<&'a core::Pod>,
    /// Whether the pod should run or terminate.
    pub desired_state: PodGoal,
    /// The pod's observed containers, including sandboxes.
    pub containers: &'a [RuntimeContainer],
    /// The state that the pod worker tracks in addition to the containers.
    pub worker_state: &'a PodWorkerState,
    /// The facts from the pod's checkpoint.
    pub progress: PodProgress<'a>,
    /// Time at which this node admitted the pod. `activeDeadlineSeconds` counts from it.
    pub start_time: Timestamp,
    /// The current wall-clock time.
    pub now: Timestamp,
}

/// One step that a pod worker executes to bring a pod to its desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PodSyncAction {
    /// Prepare volumes and files, allocate an IP address, then create and start the sandbox.
    CreateSandbox { attempt: u32 },
    /// Ensure in the background that the container's image is available.
    Pull { container: String },
    /// Create and start the container.
    Run { container: String, attempt: u32, step: u32 },
    /// Update the running container's resources in place.
    Resize { id: String },
    /// Run the container's postStart hook in the background.
    PostStart { id: String },
    /// Record that the container's termination has begun, and emit an Event with `message`.
    BeginTermination { id: String, termination: StopProgress, message: String },
    /// Run the container's preStop hook in the background, with a timeout of `seconds`.
    PreStop { id: String, seconds: i64 },
    /// Send the container its stop signal.
    Signal { id: String },
    /// Kill the container with SIGKILL.
    Kill { id: String },
    /// Remove the container from the container runtime.
    Remove { id: String },
    /// Remove the pod's volumes and files and release its IP address. This is the last action for a pod.
    Release,
}

/// The actions to execute for one pod, and when to sync it again.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PodSyncPlan {
    /// The actions to execute, in order.
    pub actions: Vec<PodSyncAction>,
    /// Time at which to sync the pod again, even if nothing changes.
    pub requeue_at: Option<Timestamp>,
    /// Whether the pod has finished, so that its remaining containers are stopped.
    pub finished: bool,
    /// Whether the pod has exceeded `activeDeadlineSeconds`.
    pub deadline_exceeded: bool,
    /// The steps for the pod as a whole, which precede the actions.
    pub housekeeping: Housekeeping,
}

impl PodSyncPlan {
    fn push(&mut self, action: PodSyncAction) {
        self.actions.push(action);
    }
    fn requeue_by(&mut self, at: Timestamp) {
        self.requeue_at = Some(self.requeue_at.map_or(at, |again| again.min(at)));
    }
}

/// Returns the newest container of each name. The sandbox is stored under `label::SANDBOX`.
pub fn latest(containers: &[RuntimeContainer]) -> BTreeMap<&str, &RuntimeContainer> {
    let mut newest: BTreeMap<&str, &RuntimeContainer> = BTreeMap::new();
    for container in containers {
        let entry = newest.entry(container.label(label::CONTAINER)).or_insert(container);
        if container.attempt() >= entry.attempt() {
            *entry = container;
        }
    }
    newest
}

/// Computes the next actions for one pod.
pub fn compute_pod_actions(inputs: &PlanInputs<'_>) -> PodSyncPlan {
    let mut plan = PodSyncPlan::default();
    let lease = inputs.worker_state.lease;
    let running = || inputs.containers.iter().filter(|container| container.is_running());
    match (inputs.desired_state, inputs.pod) {
        _ if matches!(lease, LeaseState::Expiring { .. }) => {}
        // The guard kills these containers too. This covers the case that the guard itself was killed.
        _ if lease == LeaseState::Missing && running().next().is_some() => {
            running().for_each(|container| plan.push(PodSyncAction::Kill { id: container.id.clone() }));
        }
        (PodGoal::Stop { grace_seconds, since }, _) => {
            if termination::terminate_all(inputs, since, grace_seconds, &mut plan) {
                let (sandboxes, others): (Vec<_>, Vec<_>) = inputs.containers.iter().partition(|c| c.is_sandbox());
                for container in others.iter().chain(&sandboxes) {
                    plan.push(PodSyncAction::Remove { id: container.id.clone() });
                }
                plan.push(PodSyncAction::Release);
            }
        }
        (PodGoal::Run, Some(pod)) => plan_running_pod(inputs, pod, &mut plan),
        // Leave containers without a pod object alone: a later assignment may still include their pod.
        (PodGoal::Run, None) => {}
    }
    plan.housekeeping = housekeeping::compute(inputs, &plan);
    plan
}

fn plan_running_pod(inputs: &PlanInputs<'_>, pod: &core::Pod, plan: &mut PodSyncPlan) {
    let newest = latest(inputs.containers);
    let over = inputs.progress.finished || is_finished(pod, inputs.progress, &newest);
    plan.deadline_exceeded = !over && check_active_deadline(inputs, pod, plan);
    plan.finished = over || plan.deadline_exceeded;
    if plan.finished {
        let (since, grace_seconds) =
            inputs.worker_state.failed_by_node.unwrap_or((inputs.now, roles::grace_seconds(pod)));
        if termination::terminate_all(inputs, since, grace_seconds, plan) {
            for sandbox in inputs.containers.iter().filter(|c| c.state == RuntimeContainerState::Running) {
                plan.push(PodSyncAction::Kill { id: sandbox.id.clone() });
            }
        }
        // A created container holds its devices, because the runtime may complete a start whose call has failed.
        for unstarted in inputs.containers.iter().filter(|c| c.state == RuntimeContainerState::Created) {
            plan.push(PodSyncAction::Remove { id: unstarted.id.clone() });
        }
        return;
    }
    if let Some((since, grace_seconds)) = inputs.worker_state.suspended {
        if termination::terminate_all(inputs, since, grace_seconds, plan) && inputs.worker_state.has_stale_mounts {
            // If the pod resumes, a new sandbox mounts its volumes again.
            for sandbox in inputs.containers.iter().filter(|c| c.state == RuntimeContainerState::Running) {
                plan.push(PodSyncAction::Kill { id: sandbox.id.clone() });
            }
        }
        return;
    }
    remove_old(inputs, &newest, plan);
    let needs_new_sandbox = inputs.worker_state.sandbox_restarted || inputs.worker_state.has_stale_mounts;
    match newest.get(label::SANDBOX) {
        Some(sandbox) if sandbox.state == RuntimeContainerState::Running && !needs_new_sandbox => {
            for desired in podspec::ephemeral(pod) {
                reconcile_ephemeral_container(inputs, &desired.name, newest.get(desired.name.as_str()).copied(), plan);
            }
            if init::reconcile_init_containers(inputs, pod, sandbox, &newest, plan) {
                // A container does not start until the postStart hooks of the containers before it have completed.
                let mut blocked = false;
                for desired in roles::main_containers(pod) {
                    let is_starting = reconcile_container(
                        inputs,
                        pod,
                        desired,
                        newest.get(desired.name.as_str()).copied(),
                        blocked,
                        plan,
                    );
                    blocked |=
                        is_starting && desired.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some());
                }
            }
        }
        _ if inputs.worker_state.lease.is_lacking() || inputs.worker_state.predecessor.is_some() => {}
        old => replace_sandbox(inputs, pod, old.copied(), plan),
    }
}

/// Returns whether all main containers have exited, or an init container has failed, and will not be restarted.
fn is_finished(pod: &core::Pod, progress: PodProgress<'_>, newest: &BTreeMap<&str, &RuntimeContainer>) -> bool {
    let ended = |desired: &core::Container| {
        let current =
            newest.get(desired.name.as_str()).filter(|current| current.state == RuntimeContainerState::Exited)?;
        (!should_restart(progress, pod, desired, current)).then_some(current.effective_exit_code())
    };
    roles::main_containers(pod).iter().all(|main| ended(main).is_some())
        || roles::init_containers(pod).iter().any(|init| ended(init).is_some_and(|code| code != 0))
}

/// Returns whether the container was stopped in order to be recreated from a changed spec. Its exit code is then
/// irrelevant.
pub fn is_replaced(progress: PodProgress<'_>, desired: &core::Container, ended: &RuntimeContainer) -> bool {
    progress.terminations.contains_key(&ended.id)
        && (ended.label(label::SPEC_HASH) != spec_hash(desired) || resize::needs_restart(progress, desired, ended))
}

/// Whether an exited container is started again. One that the kubelet stopped, for a failed probe or a new sandbox, has
/// not completed, whatever its exit code.
pub fn should_restart(
    progress: PodProgress<'_>,
    pod: &core::Pod,
    desired: &core::Container,
    ended: &RuntimeContainer,
) -> bool {
    let was_stopped = ended.role() == ContainerRole::Main && progress.terminations.contains_key(&ended.id);
    restarts(pod, ended, desired)
        || is_replaced(progress, desired, ended)
        || (was_stopped && restart::restarts_when_unhealthy(pod, desired))
}

/// Returns whether the pod has exceeded `activeDeadlineSeconds`. Otherwise requeues the pod for its deadline.
fn check_active_deadline(inputs: &PlanInputs<'_>, pod: &core::Pod, plan: &mut PodSyncPlan) -> bool {
    let seconds = pod.spec.as_ref().and_then(|spec| spec.active_deadline_seconds);
    let deadline =
        seconds.map(|seconds| add_seconds(inputs.start_time, seconds)).filter(|deadline| inputs.now < *deadline);
    if let Some(deadline) = deadline {
        plan.requeue_by(deadline);
    }
    seconds.is_some() && deadline.is_none()
}

/// Removes all containers except the current and the previous one of each name, and all sandboxes except the newest.
fn remove_old(inputs: &PlanInputs<'_>, newest: &BTreeMap<&str, &RuntimeContainer>, plan: &mut PodSyncPlan) {
    let mut kept: BTreeSet<(&str, u32)> = BTreeSet::new();
    for (name, container) in newest {
        kept.insert((name, container.attempt()));
        if *name != label::SANDBOX
            && let Some(before) = inputs
                .containers
                .iter()
                .filter(|c| c.label(label::CONTAINER) == *name && c.attempt() < container.attempt())
                .map(RuntimeContainer::attempt)
                .max()
        {
            kept.insert((name, before));
        }
    }
    for container in inputs.containers {
        if !kept.contains(&(container.label(label::CONTAINER), container.attempt())) {
            plan.push(PodSyncAction::Remove { id: container.id.clone() });
        } else if container.state == RuntimeContainerState::Running
            && newest.get(container.label(label::CONTAINER)).is_some_and(|newest| newest.id != container.id)
        {
            // Another program has revived a container that was replaced.
            plan.push(PodSyncAction::Kill { id: container.id.clone() });
        }
    }
}

/// Stops the containers of a pod that has lost its sandbox and with it its network, then creates a new sandbox.
fn replace_sandbox(inputs: &PlanInputs<'_>, pod: &core::Pod, old: Option<&RuntimeContainer>, plan: &mut PodSyncPlan) {
    if !termination::terminate_all(inputs, inputs.now, roles::grace_seconds(pod), plan) {
        return;
    }
    if let Some(failure) = inputs.worker_state.failures.get(label::SANDBOX)
        && retry_at(failure) > inputs.now
    {
        plan.requeue_by(retry_at(failure));
        return;
    }
    let mut attempt = 0;
    if let Some(old) = old {
        attempt = old.attempt() + 1;
        plan.push(PodSyncAction::Remove { id: old.id.clone() });
    }
    plan.push(PodSyncAction::CreateSandbox { attempt });
}

/// Plans the actions for one container of a pod whose sandbox is running. `blocked` delays its start. Returns whether
/// the container is about to start or has yet to complete its postStart hook.
fn reconcile_container(
    inputs: &PlanInputs<'_>,
    pod: &core::Pod,
    desired: &core::Container,
    current: Option<&RuntimeContainer>,
    blocked: bool,
    plan: &mut PodSyncPlan,
) -> bool {
    let Some(current) = current else {
        // The container was never created, or another program removed it, which counts as a restart.
        let attempt = inputs.progress.attempts.get(&desired.name).map_or(0, |seen| seen + 1);
        return start(inputs, &desired.name, attempt, 0, blocked, plan);
    };
    let changed = current.label(label::SPEC_HASH) != spec_hash(desired)
        || match current.state {
            RuntimeContainerState::Running => resize::needs_restart(inputs.progress, desired, current),
            _ => is_replaced(inputs.progress, desired, current),
        };
    match current.state {
        // A kubelet died between creation and start.
        RuntimeContainerState::Created => plan.push(PodSyncAction::Remove { id: current.id.clone() }),
        RuntimeContainerState::Running => {
            return reconcile_running_container(inputs, pod, desired, current, changed, plan);
        }
        RuntimeContainerState::Exited if !should_restart(inputs.progress, pod, desired, current) => return false,
        RuntimeContainerState::Exited if changed => {
            return start(inputs, &desired.name, current.attempt() + 1, 0, blocked, plan);
        }
        RuntimeContainerState::Exited if inputs.worker_state.interrupted.contains(&current.id) => {
            return start(inputs, &desired.name, current.attempt() + 1, 0, blocked, plan);
        }
        RuntimeContainerState::Exited => {
            let (at, _, step) = back_off(current);
            if at > inputs.now {
                plan.requeue_by(at);
                return false;
            }
            return start(inputs, &desired.name, current.attempt() + 1, step, blocked, plan);
        }
    }
    true
}

/// Plans the termination, resize or postStart hook of a running container. Returns whether the hook has yet to
/// complete.
fn reconcile_running_container(
    inputs: &PlanInputs<'_>,
    pod: &core::Pod,
    desired: &core::Container,
    current: &RuntimeContainer,
    changed: bool,
    plan: &mut PodSyncPlan,
) -> bool {
    let reason =
        inputs.worker_state.unhealthy.get(&current.id).copied().or(changed.then_some(ContainerKillReason::SpecChanged));
    let begun = inputs.progress.terminations.get(&current.id).cloned();
    let ending =
        begun.or_else(|| reason.map(|reason| StopProgress::new(inputs.now, reason.grace_seconds(pod, desired))));
    if let Some(ending) = ending {
        let message = || reason.map_or_else(String::new, |reason| reason.message(pod, desired, current.role()));
        termination::terminate_container(inputs, current, ending, message, false, plan);
        return false;
    }
    resize::in_place(inputs, desired, current, plan);
    let hooked = !inputs.progress.is_post_start_done(current);
    if hooked && !inputs.worker_state.post_starting.contains(&current.id) {
        plan.push(PodSyncAction::PostStart { id: current.id.clone() });
    }
    hooked
}

/// Plans the start of an ephemeral container. It is never restarted, even if it was removed.
fn reconcile_ephemeral_container(
    inputs: &PlanInputs<'_>,
    name: &str,
    current: Option<&RuntimeContainer>,
    plan: &mut PodSyncPlan,
) {
    match current {
        None if !inputs.progress.attempts.contains_key(name) => {
            start(inputs, name, 0, 0, false, plan);
        }
        Some(current) if current.state == RuntimeContainerState::Created => {
            plan.push(PodSyncAction::Remove { id: current.id.clone() })
        }
        _ => {}
    }
}

/// Plans the image pull or the start of a container. Returns false if the container is in back-off or its pull has
/// failed.
fn start(inputs: &PlanInputs<'_>, name: &str, attempt: u32, step: u32, blocked: bool, plan: &mut PodSyncPlan) -> bool {
    let name = name.to_owned();
    if let Some(failure) = inputs.worker_state.failures.get(&name)
        && retry_at(failure) > inputs.now
    {
        plan.requeue_by(retry_at(failure));
        return false;
    }
    match inputs.worker_state.images.get(&name) {
        None => plan.push(PodSyncAction::Pull { container: name }),
        Some(ImagePullState::Pulling) => {}
        Some(ImagePullState::Ready) if blocked => {}
        Some(ImagePullState::Ready) => plan.push(PodSyncAction::Run { container: name, attempt, step }),
        Some(ImagePullState::Failed { at: failed, tries, .. }) => {
            let at = pull_retry_at(*failed, *tries);
            if at > inputs.now {
                plan.requeue_by(at);
                // Requeue for the moment at which the status changes from `ErrImagePull` to `ImagePullBackOff`.
                let shown = add_seconds(*failed, PULL_ERROR_SHOWN_SECONDS);
                if shown > inputs.now {
                    plan.requeue_by(shown);
                }
            } else {
                plan.push(PodSyncAction::Pull { container: name });
            }
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests;
