//! The pod worker: one task per pod that lists its containers, plans, executes the actions, reports the status and
//! waits for a change.
//!
//! One pod's image pull, slow start or grace period never delays another pod. **Invariant:** a worker acts only on
//! containers that are labelled with its pod's UID.

mod admit;
mod aliases;
mod configure;
mod context;
mod create;
mod error;
mod hooks;
mod images;
mod mounts;
mod network;
mod redact;
mod report;
mod restore;
mod stalled;
mod supervise;
mod timers;
mod token_renewal;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use rpc::pb;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use crate::plan::{
    self, ImagePullState, PlanInputs, PodGoal, PodSyncAction, PodSyncFailure, PodSyncPlan, PodWorkerState,
};
use crate::pod::probe::{self, ProbeUpdate};
use crate::pod::status::DEADLINE_EXCEEDED;
use crate::pod::{hook, quarantine};
use crate::probe::ProbeKind;
use crate::runtime::{Error, RuntimeContainer, RuntimeContainerState, label};
use crate::spec::env::DownwardApiValues;
use crate::spec::podspec;
use crate::store::checkpoint::{FitResult, PodCheckpoint, PolicyIdentity};
use crate::util::limiter;
use crate::util::message::truncated;
use crate::util::redact::Redactor;
pub use context::PodWorkerContext;
use create::ContainerStartParams;
use error::{ActionError, ContainerStartFailure};
pub use supervise::supervise;

/// The desired state of one pod, which the pod manager sends to the pod's worker.
#[derive(Debug, Clone)]
pub struct DesiredState {
    /// The pod object, or `None` for an orphaned pod of which only containers or files are left.
    pub pod: Option<Arc<core::Pod>>,
    /// Whether the pod should run or terminate.
    pub desired_state: PodGoal,
    /// Whether the pod is still assigned to this node, so that its removal must be reported to the masters.
    pub assigned: bool,
    /// The result of the master's admission checks.
    pub node_fit: FitResult,
    /// Incremented when an object that the pod uses may have changed.
    pub generation: u64,
}

impl DesiredState {
    /// Returns the goal. The grace period of an orphaned pod is at most its own, which its containers' labels hold.
    fn goal(&self, containers: &[RuntimeContainer]) -> PodGoal {
        let mut goal = self.desired_state;
        if self.pod.is_none()
            && let PodGoal::Stop { grace_seconds, .. } = &mut goal
        {
            let own = containers.iter().find_map(|container| container.label(label::GRACE).parse().ok());
            *grace_seconds = own.unwrap_or(ORPHAN_GRACE_SECONDS).min(*grace_seconds);
        }
        goal
    }
}

/// Grace period for an orphaned pod, in seconds, if the labels of its containers specify none.
const ORPHAN_GRACE_SECONDS: i64 = 30;
/// Retry delay after a container runtime error, or after a failed action that has no back-off of its own.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for which a worker waits for a further update of a pod whose image has changed. A client's next write would
/// otherwise conflict with the status updates of the restart, which begin sooner than those of Kubernetes' kubelet.
const IMAGE_CHANGE_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for which a container removal occupies a slot of the concurrent runtime operations.
const MAX_REMOVAL_SLOT_TIME: Duration = Duration::from_secs(2);

/// Maximum number of concurrent exec probes per pod. Each costs the container runtime a process and three calls.
const MAX_CONCURRENT_EXEC_PROBES: usize = 8;

/// The task that reconciles the containers, volumes and status of one pod.
pub struct PodWorker {
    context: Arc<PodWorkerContext>,
    uid: String,
    desired: watch::Receiver<DesiredState>,
    wake: Arc<Notify>,
    state: PodWorkerState,
    hooks: JoinSet<hooks::LifecycleHookResult>,
    probes: BTreeMap<(String, ProbeKind), probe::ProbeHandle>,
    /// Created with the first probe, because a channel allocates room for 32 messages at once.
    probe_updates: Option<(mpsc::Sender<ProbeUpdate>, mpsc::Receiver<ProbeUpdate>)>,
    /// The results are boxed for the same reason.
    pull_results: (mpsc::Sender<Box<images::ImagePullResult>>, mpsc::Receiver<Box<images::ImagePullResult>>),
    /// The latest image request of each container, by container name.
    image_requests: BTreeMap<String, images::ImagePullRequest>,
    exec_probes: Arc<Semaphore>,
    observation: Option<stalled::Observation>,
    /// Whether a probe has changed its state since the last status.
    has_unreported_probe: bool,
    /// The Secret values in the latest environment of each container, by container name.
    secrets: BTreeMap<String, Redactor>,
    messages: BTreeMap<String, String>,
    digests: BTreeMap<String, String>,
    checkpoint: PodCheckpoint,
    renewal: token_renewal::TokenRenewal,
    last_sent_status: Option<(core::PodStatus, Timestamp)>,
    released: bool,
    /// Whether the pod needs a fencing lease and may still have running containers.
    guarded: bool,
    /// Exit times of containers by ID, limited to the time at which each exit was observed.
    exit_times: BTreeMap<String, Timestamp>,
    timers: timers::Timers,
    /// The generation of the desired state at the last refresh.
    generation: u64,
    /// Whether the container history has been completed from the pod's status.
    recovered: bool,
    created: tokio::time::Instant,
    /// Whether an Event has reported that the pod waits for admission.
    reported_wait: bool,
    /// Whether the sandbox was running when the volumes' aliases were updated. `None` until an update has succeeded.
    has_aliases: Option<bool>,
    /// ID of the last sandbox whose addresses are final.
    configured_sandbox: Option<String>,
    /// Whether the checkpoint is known to say if the sandbox has an IPv6 address.
    knows_secondary_address: bool,
}

impl PodWorker {
    /// Creates the worker for a pod, restoring its state from the checkpoint.
    pub fn new(
        context: Arc<PodWorkerContext>,
        uid: &str,
        desired: watch::Receiver<DesiredState>,
        wake: Arc<Notify>,
    ) -> PodWorker {
        let record = context.store.pod_checkpoint(uid);
        PodWorker {
            uid: uid.to_owned(),
            desired,
            wake,
            state: restore::restore_state(&record),
            hooks: JoinSet::new(),
            probes: BTreeMap::new(),
            probe_updates: None,
            pull_results: mpsc::channel(16),
            image_requests: BTreeMap::new(),
            exec_probes: Arc::new(Semaphore::new(MAX_CONCURRENT_EXEC_PROBES)),
            observation: None,
            has_unreported_probe: false,
            secrets: BTreeMap::new(),
            messages: BTreeMap::new(),
            digests: BTreeMap::new(),
            checkpoint: record,
            renewal: token_renewal::TokenRenewal::default(),
            last_sent_status: None,
            released: false,
            guarded: false,
            exit_times: BTreeMap::new(),
            timers: timers::Timers::default(),
            generation: 0,
            recovered: false,
            created: tokio::time::Instant::now(),
            reported_wait: false,
            has_aliases: None,
            configured_sandbox: None,
            knows_secondary_address: false,
            context,
        }
    }

    /// Syncs the pod until it is gone from both this node and the assignment, or until the kubelet stops.
    ///
    /// The futures of its steps are boxed, so that a pod holds their memory only while they run.
    pub async fn run(&mut self) {
        let mut previous: Option<Arc<core::Pod>> = None;
        let mut master_clock_jumps = self.context.store.master_clock.jumps();
        let mut suspensions = self.context.store.suspended.subscribe();
        let mut departures = self.context.store.pod_left.subscribe();
        loop {
            let desired = self.desired.borrow_and_update().clone();
            let pods = std::mem::replace(&mut previous, desired.pod.clone()).zip(desired.pod.as_ref());
            // A pod under a fencing lease never waits, because the lease may end meanwhile.
            if pods.is_some_and(|(old, new)| image_names(&old).ne(image_names(new))) && !self.guarded {
                match tokio::time::timeout(IMAGE_CHANGE_DELAY, self.desired.changed()).await {
                    Ok(Err(_stopping)) => return,
                    _ => continue,
                }
            }
            if self.released && desired.desired_state == PodGoal::Run {
                // The masters were restored from a snapshot that predates the pod's deletion.
                self.context.outbox.forget(&self.uid);
                *self = PodWorker::new(self.context.clone(), &self.uid, self.desired.clone(), self.wake.clone());
            }
            // Compared in every round, because whatever else wakes the worker marks the change as seen too.
            if desired.generation != self.generation {
                self.generation = desired.generation;
                Box::pin(self.refresh()).await;
            }
            let has_lease = self.context.leases.until_termination(&self.uid).is_some();
            let wait = if self.released { None } else { Box::pin(self.sync_pod_timed(&desired)).await };
            if self.released {
                // Read first, because the manager marks a pod as leaving before it unassigns it.
                let is_assigned = self.desired.borrow().assigned;
                self.context.store.clear_leaving(&self.uid);
                // Exit at once: a static pod may return with the same UID, and then needs a new worker.
                if !is_assigned {
                    return;
                }
            }
            let wait = if self.released { None } else { wait.into_iter().chain(self.renew_tokens(&desired)).min() };
            let sleep = async {
                match wait {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            let probe_updates = self.probe_updates.as_mut();
            let probe_update = async move { probe_updates?.1.recv().await };
            tokio::select! {
                () = sleep => {}
                () = self.wake.notified() => {}
                Ok(()) = suspensions.changed() => {}
                Ok(()) = departures.changed(), if self.state.predecessor.is_some() => {}
                () = self.context.leases.wait_for_lease(&self.uid, !has_lease), if self.guarded => {}
                changed = self.desired.changed() => {
                    // The kubelet is stopping. Containers keep running.
                    if changed.is_err() {
                        return;
                    }
                }
                Some(report) = probe_update => Box::pin(self.handle_probe_update(report)).await,
                Some(result) = self.pull_results.1.recv() => self.handle_pull_result(*result),
                Some(Ok(outcome)) = self.hooks.join_next() => Box::pin(self.handle_hook_result(outcome)).await,
                Ok(()) = master_clock_jumps.changed(), if !self.checkpoint.tokens.is_empty() => {}
                response = self.renewal.result() => Box::pin(self.handle_renewal_result(response)).await,
            }
            // Drain all queued results, so that one sync handles them however many containers the pod has.
            for _ in 0..self.probe_updates.as_ref().map_or(0, |(_, updates)| updates.len()) {
                if let Some(report) = self.probe_updates.as_mut().and_then(|(_, updates)| updates.try_recv().ok()) {
                    Box::pin(self.handle_probe_update(report)).await;
                }
            }
            while let Ok(result) = self.pull_results.1.try_recv() {
                self.handle_pull_result(*result);
            }
        }
    }

    /// Calls [`Self::sync_pod`], and records its duration.
    async fn sync_pod_timed(&mut self, desired: &DesiredState) -> Option<Duration> {
        let operation = match desired.desired_state {
            PodGoal::Run if self.checkpoint.status.is_none() => "create",
            PodGoal::Run => "sync",
            PodGoal::Stop { .. } => "kill",
        };
        let started = tokio::time::Instant::now();
        let wait = self.sync_pod(desired).await;
        metrics::histogram!("kubelet_pod_worker_duration_seconds", "operation_type" => operation)
            .record(started.elapsed());
        wait
    }

    /// Syncs the pod once: lists its containers, plans, reports the status and executes the plan. Returns the delay
    /// until the next sync.
    async fn sync_pod(&mut self, desired: &DesiredState) -> Option<Duration> {
        if let Some(pod) = &desired.pod {
            // A terminal phase is final even if this worker did not cause it. After a restore, the masters can accept
            // the last status of a pod whose deletion they have lost, while the pod is being started again.
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            if desired.desired_state == PodGoal::Run && matches!(phase, Some("Succeeded" | "Failed")) {
                (self.state.finished, self.checkpoint.finished) = (true, true);
            }
            // Before the container runtime is asked, which may take longer than the lease lasts.
            self.release_unneeded_lease(pod).await;
            self.context.proxy.announce(pod, &self.checkpoint);
            let labels = pod.metadata.labels.clone().unwrap_or_default();
            self.checkpoint.policy_identity =
                Some(PolicyIdentity { namespace: podspec::namespace(pod).into(), labels });
            self.state.suspended = self.context.store.suspended.borrow().get(&self.uid).copied();
            if desired.desired_state == PodGoal::Run && self.state.suspended.is_none() {
                self.state.draining = None;
                self.state.last_routed = None;
            } else if self.state.draining.is_none() {
                self.state.draining = Some(self.context.proxy.is_behind_service(&self.context.store, pod));
            }
        }
        self.cancel_unneeded_pulls(desired);
        let runtime = self.context.runtime.clone();
        let uid = self.uid.clone();
        let listed = self.while_probing(runtime.list_containers(Some(&uid))).await;
        let mut containers = match listed {
            Ok(containers) => containers,
            Err(error) => {
                tracing::debug!(pod = %self.uid, %error, "failed to list the pod's containers");
                self.report_readiness().await;
                return Some(RETRY_DELAY);
            }
        };
        let now = Timestamp::now();
        let clock = self.timers.read(now);
        if let Some(pod) = desired.pod.as_ref().filter(|_| !self.recovered && !containers.is_empty()) {
            // The previous kubelet process may have left subPath mounts behind.
            self.unmount_sub_paths(pod).await;
        }
        // A sandbox outlasts the crashes of its containers and a restart of hactl, but not a reboot.
        let has_booted = !self.recovered && containers.iter().all(|one| one.state != RuntimeContainerState::Running);
        self.redact_start_errors(&mut containers).await;
        self.merge_history(desired.pod.as_deref(), &mut containers, now).await;
        self.prune_state(&containers);
        self.correct_timestamps(&mut containers, clock);
        if has_booted || self.state.suspended.is_some() {
            self.state.interrupted = containers.iter().map(|one| one.id.clone()).collect();
        }
        if let Some(pod) = &desired.pod {
            let is_leaving = pod.metadata.deletion_timestamp.is_some() || self.state.suspended.is_some();
            if is_leaving && self.context.proxy.is_routed(&self.uid) {
                self.state.last_routed = Some(now);
            }
            self.adopt_network(&containers).await;
            self.sync_probes(pod, &containers, desired.desired_state, now);
            if desired.desired_state == PodGoal::Run
                && let Some(requeue_after) = self.check_admission(pod, &desired.node_fit, &containers)
            {
                return Some(requeue_after);
            }
            self.sync_predecessor(pod, desired.desired_state, &containers);
            self.sync_fencing_lease(pod, &containers).await;
            Box::pin(self.sync_mounts(pod, desired.desired_state, &containers)).await;
        }
        let desired = &DesiredState { pod: desired.pod.as_ref().map(|pod| self.allocated(pod)), ..desired.clone() };
        let start_time = self.start_time(desired.pod.as_deref());
        let plan = plan::compute_pod_actions(&PlanInputs {
            pod: desired.pod.as_deref(),
            desired_state: self.timers.goal(desired.goal(&containers), clock),
            containers: &containers,
            worker_state: &self.state,
            start_time: self.timers.start_time(start_time, clock),
            now,
        });
        self.state.finished |= plan.finished;
        self.checkpoint.finished |= plan.finished;
        self.release_unused_address(&containers);
        if let Some(pod) = desired.pod.as_ref().filter(|_| plan.deadline_exceeded) {
            self.state.deadline_exceeded = true;
            self.checkpoint.deadline_exceeded = true;
            self.context.recorder.record_pod_event(pod, None, "Normal", DEADLINE_EXCEEDED.0, DEADLINE_EXCEEDED.1);
        }
        if self.has_ended(desired.desired_state, &containers)
            && let Err(error) = Box::pin(self.finish_writes()).await
        {
            tracing::warn!(pod = %self.uid, %error, "failed to complete the pod's NFS writes; retrying");
            self.save_checkpoint();
            return Some(RETRY_DELAY);
        }
        // A successor need not wait for the removal of volumes, which may depend on a driver that is itself waiting.
        let has_exited = containers.iter().all(|one| one.state == RuntimeContainerState::Exited);
        if desired.desired_state != PodGoal::Run && has_exited {
            self.context.store.clear_leaving(&self.uid);
        }
        // After the containers of a terminating pod are removed, keep the last status, which shows how they exited.
        let is_status_final =
            desired.desired_state != PodGoal::Run && containers.is_empty() && self.checkpoint.has_terminal_status();
        // Report `Failed` only after the containers have stopped, because a controller then creates a replacement.
        let is_stopping = self.checkpoint.failure.is_some()
            && containers.iter().any(|one| one.state == RuntimeContainerState::Running && !one.is_sandbox());
        if let Some(pod) = desired.pod.as_ref().filter(|_| !is_status_final && !is_stopping) {
            self.report_status(pod, desired.desired_state, &containers, now).await;
            // The proxy serves the host ports only while the sandbox runs.
            self.context.proxy.announce(pod, &self.checkpoint);
        }
        self.sync_aliases(desired.pod.as_ref(), &containers, &plan).await;
        let is_stopped = containers.iter().all(|one| one.state != RuntimeContainerState::Running);
        if (self.state.lacks_lease || self.state.suspended.is_some())
            && is_stopped
            && plan.actions.is_empty()
            && let Err(error) = Box::pin(self.drop_stale_mounts()).await
        {
            tracing::warn!(pod = %self.uid, %error, "failed to unmount the pod's stale volumes; retrying");
            self.save_checkpoint();
            return Some(RETRY_DELAY);
        }
        let deferred = self
            .state
            .pending_resize
            .as_ref()
            .filter(|insufficient| !insufficient.is_infeasible)
            .map(|_| admit::DEFERRED_RETRY_INTERVAL);
        let lease_grace_left = self.state.lease_grace_left;
        self.execute(desired, &containers, plan).await.into_iter().chain(deferred).chain(lease_grace_left).min()
    }

    /// Executes the plan's actions. Returns the delay until the next sync, if one is needed.
    async fn execute(
        &mut self,
        desired: &DesiredState,
        containers: &[RuntimeContainer],
        plan: PodSyncPlan,
    ) -> Option<Duration> {
        let mut requeue_now = false;
        let mut retry = false;
        for action in &plan.actions {
            let find = |id: &str| containers.iter().find(|container| container.id == id);
            tracing::debug!(pod = %self.uid, ?action, "executing pod action");
            let started = tokio::time::Instant::now();
            let result = match action {
                PodSyncAction::Pull { container } => {
                    if let Some(pod) = &desired.pod {
                        self.start_pull(pod.clone(), containers, container);
                    }
                    Ok(())
                }
                PodSyncAction::CreateSandbox { attempt } => {
                    requeue_now = true;
                    self.sync_sandbox(desired, *attempt).await;
                    Ok(())
                }
                PodSyncAction::Run { container, attempt, step } => {
                    requeue_now = true;
                    self.start_container(desired, containers, container, *attempt, *step).await;
                    Ok(())
                }
                PodSyncAction::Resize { id } => {
                    requeue_now = true;
                    if let Some((pod, container)) = desired.pod.as_ref().zip(find(id)) {
                        self.resize(pod, container).await;
                    }
                    Ok(())
                }
                PodSyncAction::PostStart { id } => {
                    self.start_hook(find(id), hook::LifecycleHookKind::PostStart, hooks::POST_START_TIMEOUT);
                    Ok(())
                }
                PodSyncAction::BeginTermination { id, termination, message } => {
                    self.state.terminations.insert(id.clone(), termination.clone());
                    if let Some((pod, container)) = desired.pod.as_ref().zip(find(id)) {
                        let name = container.label(label::CONTAINER);
                        self.context.recorder.record_pod_event(pod, Some(name), "Normal", "Killing", message);
                    }
                    Ok(())
                }
                PodSyncAction::PreStop { id, seconds } => {
                    let limit = Duration::from_secs(u64::try_from(*seconds).unwrap_or(0));
                    self.start_hook(find(id), hook::LifecycleHookKind::PreStop, limit);
                    Ok(())
                }
                PodSyncAction::Signal { id } => self.signal(find(id)).await.map_err(ActionError::from),
                PodSyncAction::Kill { id } => {
                    retry = true;
                    let Some(container) = find(id) else { continue };
                    self.context.runtime.kill(container).await.map_err(ActionError::from)
                }
                PodSyncAction::Remove { id } if find(id).is_some_and(crate::store::history::is_record) => {
                    requeue_now = true;
                    self.checkpoint.containers.forget(id);
                    Ok(())
                }
                PodSyncAction::Remove { id } => {
                    requeue_now = true;
                    let Some(container) = find(id) else { continue };
                    let removed = remove_container(&self.context, container).await;
                    removed.map(|()| self.checkpoint.containers.forget(id)).map_err(ActionError::from)
                }
                PodSyncAction::Release => self.release(desired, containers.is_empty()).await,
            };
            tracing::debug!(pod = %self.uid, ?action, elapsed = ?started.elapsed(), "executed pod action");
            if let Err(error) = result {
                tracing::warn!(pod = %self.uid, ?action, %error, "pod action failed; retrying");
                retry = true;
                requeue_now = false;
                break;
            }
        }
        if self.released {
            return None;
        }
        self.save_checkpoint();
        if requeue_now {
            return Some(Duration::ZERO);
        }
        let until = plan.requeue_at.map(|at| {
            let wait = at.duration_since(self.timers.steady_now());
            Duration::try_from(wait).unwrap_or(Duration::ZERO) + Duration::from_millis(5)
        });
        if retry { Some(until.map_or(RETRY_DELAY, |until| until.min(RETRY_DELAY))) } else { until }
    }

    fn downward_api_values(&self, pod: &core::Pod) -> DownwardApiValues {
        DownwardApiValues {
            pod_ips: self.pod_ips(pod),
            host_ips: self.context.host_ips(),
            node: self.context.store.allocatable(),
        }
    }

    fn record_failure(&mut self, subject: &str, reason: &'static str, message: String) {
        let tries = self.state.failures.get(subject).map_or(0, |failure| failure.attempts) + 1;
        let at = Timestamp::now();
        let message = truncated(&message);
        self.state.failures.insert(subject.to_owned(), PodSyncFailure { reason, message, at, attempts: tries });
    }

    async fn sync_sandbox(&mut self, desired: &DesiredState, attempt: u32) {
        let Some(pod) = desired.pod.clone() else { return };
        if attempt > 0 {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.context.recorder.record_pod_event(&pod, None, "Normal", "SandboxChanged", text);
        }
        let result = self.create_sandbox(&pod, attempt).await;
        // As in Kubernetes, waiting for volumes is not an attempt to start the pod.
        if !result.as_ref().is_err_and(|failure| failure.reason == "FailedMount") {
            metrics::counter!("kubelet_started_pods_total").increment(1);
            metrics::counter!("kubelet_started_pods_errors_total").increment(u64::from(result.is_err()));
        }
        if let Err(ContainerStartFailure { reason, message }) = result {
            tracing::warn!(pod = podspec::name(&pod), reason, message, "failed to create pod sandbox");
            self.context.recorder.record_pod_event(&pod, None, "Warning", reason, &message);
            self.record_failure(label::SANDBOX, reason, message);
        } else {
            self.state.failures.remove(label::SANDBOX);
        }
    }

    async fn unmount_sub_paths(&self, pod: &Arc<core::Pod>) {
        if let Err(error) = self.context.volumes.unmount_sub_paths(pod).await {
            tracing::warn!(pod = podspec::name(pod), %error, "failed to unmount the pod's subPaths on the node");
        }
    }

    /// Handles a change of the pod's referenced objects: clears back-offs so that failed actions are retried at once,
    /// and updates the volumes.
    async fn refresh(&mut self) {
        // The volumes of a finished or released pod must not be recreated.
        if self.released || self.state.finished {
            return;
        }
        self.state.failures.clear();
        self.state.images.retain(|_, state| *state == ImagePullState::Pulling);
        let pod = self.desired.borrow().pod.clone();
        if let Some(pod) = pod
            && let Err(error) = self.refresh_volumes(&pod).await
        {
            tracing::warn!(pod = podspec::name(&pod), %error, "failed to update the pod's volumes");
        }
    }

    async fn start_container(
        &mut self,
        desired: &DesiredState,
        containers: &[RuntimeContainer],
        name: &str,
        attempt: u32,
        step: u32,
    ) {
        let Some(pod) = desired.pod.clone() else { return };
        let Some(spec) = podspec::find_container(&pod, name) else { return };
        let newest = plan::latest(containers);
        let Some(sandbox) = newest.get(label::SANDBOX).map(|sandbox| sandbox.id.as_str()) else { return };
        // Forget the pull result, so that the pull policy `Always` is applied before every start.
        self.state.images.remove(name);
        let result = match target_container_id(&pod, name, &newest) {
            Ok(target_id) => {
                let params = ContainerStartParams { sandbox_id: sandbox, target_id, attempt, back_off_step: step };
                let result = self.create_container(&pod, &spec, params).await;
                self.unmount_sub_paths(&pod).await;
                result
            }
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => {
                self.state.failures.remove(name);
                metrics::counter!("hactl_kubelet_containers_started_total").increment(1);
            }
            Err(ContainerStartFailure { reason, message }) => {
                let message = self.redact(name, &message).await;
                self.context.recorder.record_pod_event(
                    &pod,
                    Some(name),
                    "Warning",
                    "Failed",
                    &format!("Error: {message}"),
                );
                self.record_failure(name, reason, message);
            }
        }
    }

    async fn signal(&mut self, container: Option<&RuntimeContainer>) -> Result<(), Error> {
        let Some(container) = container else { return Ok(()) };
        let signal = if container.stop_signal.is_empty() { "SIGTERM" } else { &container.stop_signal };
        match self.context.runtime.signal_container(&container.id, signal).await {
            // An image can name a signal that does not exist. The container is still killed when its grace period ends.
            Err(Error::Rejected(error)) => tracing::warn!(pod = %self.uid, signal, error, "failed to send stop signal"),
            result => result?,
        }
        if let Some(termination) = self.state.terminations.get_mut(&container.id) {
            termination.signalled = Some(Timestamp::now());
        }
        Ok(())
    }

    /// Removes the pod's files, lease, address and checkpoint, and reports its removal. Does nothing unless the last
    /// listing showed no containers.
    async fn release(&mut self, desired: &DesiredState, empty: bool) -> Result<(), ActionError> {
        if !empty {
            // Wait until the next sync confirms that the containers are gone.
            return Ok(());
        }
        self.context.volumes.release(&self.uid).await?;
        self.context.leases.unregister_pod(&self.uid).await?;
        (self.released, self.guarded) = (true, false);
        // Cancel a token renewal, whose response would recreate the removed files.
        self.renewal = token_renewal::TokenRenewal::default();
        self.probes.clear();
        self.context.proxy.withdraw(&self.uid);
        self.context.store.release(&self.uid);
        if desired.assigned
            && let Some(pod) = &desired.pod
        {
            self.context.outbox.push_pod_removed(pb::PodGone {
                namespace: podspec::namespace(pod).to_owned(),
                name: podspec::name(pod).to_owned(),
                uid: self.uid.clone(),
            });
        } else if let Some(pod) = quarantine::find_pod(&self.context.store, &self.uid) {
            self.context.outbox.push_pod_removed(pb::PodGone {
                namespace: pod.namespace,
                name: pod.name,
                uid: pod.uid,
            });
        }
        Ok(())
    }
}

/// Returns the images of a pod's main containers.
fn image_names(pod: &core::Pod) -> impl Iterator<Item = Option<&str>> {
    pod.spec.iter().flat_map(|spec| &spec.containers).map(|container| container.image.as_deref())
}

/// Removes a container. A removal takes as long as the container has files, so a slow one frees its slot for other
/// pods.
async fn remove_container(context: &PodWorkerContext, container: &RuntimeContainer) -> Result<(), Error> {
    let namespace = container.label(label::POD_NAMESPACE);
    let _slot = limiter::acquire_for(&context.operations, namespace, MAX_REMOVAL_SLOT_TIME).await;
    context.runtime.remove(container).await
}

/// Returns the ID of the running container that an ephemeral container targets, if it names one.
fn target_container_id<'a>(
    pod: &core::Pod,
    name: &str,
    newest: &BTreeMap<&str, &'a RuntimeContainer>,
) -> Result<Option<&'a str>, ContainerStartFailure> {
    let Some(target) = podspec::target_container(pod, name) else { return Ok(None) };
    let found = newest.get(target).filter(|container| container.state == RuntimeContainerState::Running);
    let missing = || {
        ContainerStartFailure::new(
            configure::CONFIG_ERROR,
            format!("unable to find target container {target:?}: it does not run"),
        )
    };
    found.map(|container| Some(container.id.as_str())).ok_or_else(missing)
}
