//! The pod worker's admission steps: rejecting or evicting the pod, allocating its resources, resizing it and tracking
//! its fencing lease.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use crate::eviction::pressure;
use crate::fencing::lease::{self, FencingLeaseError};
use crate::plan::PodGoal;
use crate::plan::allocation::PodResourceAllocation;
use crate::pod::admission::{self, PodAdmitResult};
use crate::pod::static_pods;
use crate::runtime::{RuntimeContainer, RuntimeContainerState, label};
use crate::spec::{podspec, security};
use crate::store::checkpoint::FitResult;
use crate::store::leaving::WAITING_REASON;
use crate::store::pod_failure::PodFailure;

/// Interval at which a deferred resize or a delayed rejection is checked again.
pub const DEFERRED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often a pod that waits for terminating pods is checked again.
const ADMISSION_RETRY: Duration = Duration::from_millis(500);

/// The reason why a container was not resized in place.
#[derive(Debug, thiserror::Error)]
enum ContainerResizeError {
    /// The container uses more memory than its new limit in bytes.
    #[error("attempting to set container {container:?} memory limit ({limit}) below current usage")]
    BelowUsage { container: String, limit: i64 },
    /// The call to the container runtime failed.
    #[error(transparent)]
    Runtime(#[from] crate::runtime::Error),
}

impl PodWorker {
    /// Admits a new pod, or fails a pod that this node rejects or evicts. Returns the delay until the next check if the
    /// decision is still open; no container may start until then.
    pub(super) fn check_admission(
        &mut self,
        pod: &core::Pod,
        fit: &FitResult,
        containers: &[RuntimeContainer],
    ) -> Option<Duration> {
        if self.state.finished {
            return None;
        }
        let is_unstarted = containers.is_empty() && self.state.attempts.is_empty();
        // No controller would replace a rejected static pod, and a running pod is not rejected because the checkpoint
        // was lost.
        let is_new = is_unstarted && !static_pods::is_static(pod);
        let mut rejection = None;
        if is_unstarted && let Err((reason, why)) = security::admit(pod, self.context.host.has_apparmor()) {
            rejection = Some(PodFailure::rejected(reason, &why));
        } else if is_unstarted && let Some(failure) = admission::os_rejection(pod) {
            rejection = Some(failure);
        } else if is_new && self.checkpoint.allocation.is_none() {
            let mut fit = fit.clone();
            self.context.devices.adjust_admission(&mut fit.extended_resources);
            match admission::admit(&self.context.store, &self.context.admissions, pod, &fit) {
                PodAdmitResult::Admit(allocation) => self.checkpoint.allocation = Some(allocation),
                PodAdmitResult::Reject(failure) => rejection = Some(failure),
                PodAdmitResult::Wait => {
                    self.report_wait(pod, "Waiting for terminating pods to release their host ports or resources");
                    return Some(ADMISSION_RETRY);
                }
            }
        } else {
            self.allocate(pod, self.checkpoint.allocation.is_none());
        }
        if is_new
            && rejection.is_none()
            && let Err(reason) = pressure::admit(pod, &self.context.pressures.borrow())
        {
            rejection = Some(PodFailure::rejected("Evicted", &reason.to_string()));
        }
        if let Some(failure) = &rejection {
            let now = tokio::time::Instant::now();
            let delay = self.context.admissions.lock().delay(pod, self.created, now);
            if let Some(delay) = delay {
                self.report_wait(
                    pod,
                    &format!("Back-off rejecting another pod of this controller: {}", failure.event_message()),
                );
                return Some(delay.min(DEFERRED_RETRY_INTERVAL));
            }
        }
        let failure = self
            .context
            .store
            .take_pod_failure(&self.uid)
            .or(rejection)
            .or_else(|| is_new.then(|| self.shutdown_rejection()).flatten());
        if let Some(failure) = failure {
            self.mark_failed(pod, failure);
        }
        None
    }

    /// Finds the leaving pod for which a pod without running containers must wait.
    pub(super) fn sync_predecessor(&mut self, pod: &core::Pod, goal: PodGoal, containers: &[RuntimeContainer]) {
        let is_running = containers.iter().any(|one| one.state == RuntimeContainerState::Running);
        let is_starting = goal == PodGoal::Run && !self.state.finished && !is_running;
        let predecessor = if is_starting { self.context.store.predecessor(pod) } else { None };
        if predecessor != self.state.predecessor
            && let Some(message) = &predecessor
        {
            self.context.recorder.record_pod_event(pod, None, "Normal", WAITING_REASON, message);
        }
        self.state.predecessor = predecessor;
    }

    fn report_wait(&mut self, pod: &core::Pod, message: &str) {
        if !std::mem::replace(&mut self.reported_wait, true) {
            self.context.recorder.record_pod_event(pod, None, "Warning", "AdmissionDelayed", message);
        }
    }

    fn mark_failed(&mut self, pod: &core::Pod, failure: PodFailure) {
        self.context.recorder.record_pod_event(pod, None, "Warning", &failure.reason, failure.event_message());
        self.state.finished = true;
        self.state.pending_resize = None;
        self.state.failed_by_node = Some((failure.at, failure.grace_seconds));
        self.checkpoint.finished = true;
        self.checkpoint.status.get_or_insert_default().phase = Some("Failed".to_owned());
        self.checkpoint.failure = Some(failure);
    }

    fn shutdown_rejection(&self) -> Option<PodFailure> {
        let is_shutting_down = *self.context.shutting_down.borrow();
        is_shutting_down.then(|| PodFailure::rejected("NodeShutdown", "the node is shutting down."))
    }

    /// Allocates the resources in the pod's spec if they fit on the node, or regardless of that if `force` is true.
    fn allocate(&mut self, pod: &core::Pod, force: bool) {
        let before = self.state.pending_resize.take();
        if self.checkpoint.allocation.as_ref().is_some_and(|allocation| allocation.matches_spec(pod)) {
            return;
        }
        let requested = PodResourceAllocation::from_pod(pod);
        match self.context.store.allocate(&self.uid, &requested) {
            Err(insufficient) if !force => {
                if self.checkpoint.allocation.is_some()
                    && before.is_none_or(|before| before.is_infeasible != insufficient.is_infeasible)
                {
                    let reason = if insufficient.is_infeasible { "ResizeInfeasible" } else { "ResizeDeferred" };
                    self.context.recorder.record_pod_event(pod, None, "Warning", reason, &insufficient.message);
                }
                self.state.pending_resize = Some(insufficient);
            }
            _ => self.checkpoint.allocation = Some(requested),
        }
    }

    /// Returns the pod with its container resources replaced by the allocated ones.
    pub(super) fn allocated(&self, pod: &Arc<core::Pod>) -> Arc<core::Pod> {
        let other = self.checkpoint.allocation.as_ref().filter(|allocation| !allocation.matches_spec(pod));
        other.map_or_else(|| pod.clone(), |allocation| Arc::new(allocation.apply_to(pod)))
    }

    pub(super) async fn resize(&mut self, pod: &core::Pod, container: &RuntimeContainer) {
        let id = &container.id;
        let name = container.label(label::CONTAINER);
        let Some(desired) = podspec::find_container(pod, name) else { return };
        let runtime = &self.context.runtime;
        let resources = podspec::resources(&desired);
        let used = runtime
            .list_container_stats(std::slice::from_ref(id))
            .await
            .ok()
            .and_then(|used| Some(used.get(id)?.memory_bytes));
        let done = match resources.memory.zip(used) {
            // A limit below the current usage would make the kernel kill the container.
            Some((limit, used)) if limit.unsigned_abs() < used => {
                Err(ContainerResizeError::BelowUsage { container: name.to_owned(), limit })
            }
            _ => runtime.update_container_resources(id, resources).await.map_err(ContainerResizeError::from),
        };
        match done {
            Ok(()) => {
                self.state.failures.remove(id);
                self.state.resized.insert(id.clone(), desired.resources.unwrap_or_default());
                self.context.recorder.record_pod_event(
                    pod,
                    Some(name),
                    "Normal",
                    "ResizeCompleted",
                    "Container resized in place",
                );
            }
            Err(error) => {
                let reason = error.to_string();
                self.context.recorder.record_pod_event(pod, Some(name), "Warning", "ResizeError", &reason);
                self.record_failure(id, "Error", reason);
            }
        }
    }

    /// Takes the pod away from the guard after the leader has removed its fencing lease.
    pub(super) async fn release_unneeded_lease(&mut self, pod: &core::Pod) {
        if lease::needs_lease(pod) || !self.context.leases.is_guarded(&self.uid) {
            return;
        }
        self.state.has_stale_mounts |= self.context.leases.has_stale_mounts(&self.uid);
        self.guarded = false;
        self.state.lacks_lease = false;
        self.state.lease_grace_left = None;
        if let Err(reason) = self.context.leases.unregister_pod(&self.uid).await {
            self.context.recorder.record_pod_event(pod, None, "Warning", "FailedGuard", &reason.to_string());
        }
    }

    /// Keeps an at-most-once pod registered with the guard while any of its containers may run or its NFS writes may be
    /// pending, and records whether it holds a lease.
    pub(super) async fn sync_fencing_lease(&mut self, pod: &core::Pod, containers: &[RuntimeContainer]) {
        if !lease::needs_lease(pod) {
            return;
        }
        let leases = &self.context.leases;
        let was_granted = self.guarded && !self.state.lacks_lease;
        self.guarded = !self.state.finished || containers.iter().any(|one| one.state == RuntimeContainerState::Running);
        self.guarded |= leases.has_nfs_mounts(&self.uid);
        let existing = Vec::from_iter(containers.iter().filter(|one| !crate::store::history::is_record(one)).cloned());
        let result = match self.guarded {
            true => leases.register_pod(&self.uid, &existing).await,
            false => leases.unregister_pod(&self.uid).await,
        };
        if let Err(reason) = result {
            self.context.recorder.record_pod_event(pod, None, "Warning", "FailedGuard", &reason.to_string());
        }
        self.state.lacks_lease = self.guarded && leases.until_termination(&self.uid).is_none();
        self.state.lease_grace_left = if self.state.lacks_lease { leases.until_expiry(&self.uid) } else { None };
        let is_interrupted = leases.take_late_renewal(&self.uid) || self.state.lacks_lease;
        if is_interrupted {
            self.state.interrupted = containers.iter().map(|one| one.id.clone()).collect();
        }
        if was_granted && is_interrupted {
            let text =
                "The masters did not renew the fencing lease of this at-most-once pod in time; stopping its containers";
            tracing::warn!(pod = podspec::name(pod), "{text}");
            self.context.recorder.record_pod_event(pod, None, "Warning", "GrantExpired", text);
        }
    }

    /// Registers a newly created container of an at-most-once pod with the guard.
    ///
    /// # Errors
    /// Fails if the container must not start.
    pub(super) async fn check_may_start(&self, id: &str) -> Result<(), FencingLeaseError> {
        if self.guarded { self.context.leases.register_container(&self.uid, id).await } else { Ok(()) }
    }
}
