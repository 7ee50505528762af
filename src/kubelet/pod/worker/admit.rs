//! Admits, rejects or evicts the pod, allocates its resources, and finds the pod that must stop before it starts.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;
use objects::kinds::WAITING_FOR_PREDECESSOR;

use super::error::Postponed;
use super::facts::PodFacts;
use super::{DesiredState, PodWorkerContext};
use crate::eviction::pressure;
use crate::plan::allocation::PodResourceAllocation;
use crate::plan::{DEFERRED_RETRY_INTERVAL, PodGoal};
use crate::pod::admission::{self, PodAdmitResult};
use crate::runtime::RuntimeContainer;
use crate::spec::podspec;
use crate::spec::security;
use crate::store::checkpoint::{FitResult, PodCheckpoint};
use crate::store::pod_failure::PodFailure;

/// How often a pod that waits for terminating pods is checked again.
const ADMISSION_RETRY: Duration = Duration::from_millis(500);

/// The admission of one pod.
#[derive(Default)]
pub struct Admission {
    /// Whether an Event has reported that the pod waits.
    has_reported_wait: bool,
}

impl Admission {
    /// Admits a new pod, or fails a pod that this node rejects or evicts.
    ///
    /// # Errors
    /// Fails while the decision is open. No container may start until then.
    pub fn check(
        &mut self,
        context: &PodWorkerContext,
        facts: &mut PodFacts,
        pod: &core::Pod,
        fit: &FitResult,
        containers: &[RuntimeContainer],
    ) -> Result<(), Postponed> {
        if facts.checkpoint.finished {
            return Ok(());
        }
        let is_unstarted = containers.is_empty() && facts.checkpoint.attempts.is_empty();
        // No controller would replace a rejected static pod, and a running pod is not rejected because the checkpoint
        // was lost.
        let is_new = is_unstarted && !podspec::is_static(pod);

        let mut rejection = None;
        if is_unstarted && let Err((reason, why)) = security::admit(pod, context.host.has_apparmor()) {
            rejection = Some(PodFailure::rejected(reason, &why));
        } else if is_unstarted && let Some(failure) = admission::os_rejection(pod) {
            rejection = Some(failure);
        } else if is_new && facts.checkpoint.allocation.is_none() {
            let mut fit = fit.clone();
            context.devices.adjust_admission(&mut fit.extended_resources);
            match admission::admit(&context.store, &context.admissions, pod, &fit) {
                PodAdmitResult::Admit(allocation) => facts.checkpoint.allocation = Some(allocation),
                PodAdmitResult::Reject(failure) => rejection = Some(failure),
                PodAdmitResult::Wait => {
                    let message = "Waiting for terminating pods to release their host ports or resources";
                    self.report_wait(context, pod, message);
                    return Err(Postponed(ADMISSION_RETRY));
                }
            }
        } else {
            allocate(context, facts, pod);
        }
        if is_new
            && rejection.is_none()
            && let Err(reason) = pressure::admit(pod, &context.pressures.borrow())
        {
            rejection = Some(PodFailure::rejected("Evicted", &reason.to_string()));
        }

        if let Some(failure) = &rejection {
            let now = tokio::time::Instant::now();
            let delay = context.admissions.lock().delay(pod, facts.created, now);
            if let Some(delay) = delay {
                let message = format!("Back-off rejecting another pod of this controller: {}", failure.event_message());
                self.report_wait(context, pod, &message);
                return Err(Postponed(delay.min(DEFERRED_RETRY_INTERVAL)));
            }
        }

        let mut failure = context.store.take_pod_failure(&facts.uid).or(rejection);
        if failure.is_none() && is_new && *context.shutting_down.borrow() {
            failure = Some(PodFailure::rejected("NodeShutdown", "the node is shutting down."));
        }
        if let Some(failure) = failure {
            context.recorder.record_pod_event(pod, None, "Warning", &failure.reason, failure.event_message());
            facts.fail_pod(failure);
        }
        Ok(())
    }

    fn report_wait(&mut self, context: &PodWorkerContext, pod: &core::Pod, message: &str) {
        if !self.has_reported_wait {
            self.has_reported_wait = true;
            context.recorder.record_pod_event(pod, None, "Warning", "AdmissionDelayed", message);
        }
    }
}

/// Allocates the resources in the pod's spec if they fit on the node. A pod without an allocation gets them regardless.
fn allocate(context: &PodWorkerContext, facts: &mut PodFacts, pod: &core::Pod) {
    let before = facts.state.pending_resize.take();
    let allocation = &mut facts.checkpoint.allocation;
    if allocation.as_ref().is_some_and(|allocation| allocation.matches_spec(pod)) {
        return;
    }

    let requested = PodResourceAllocation::from_pod(pod);
    match context.store.allocate(&facts.uid, &requested) {
        Err(insufficient) if allocation.is_some() => {
            if before.is_none_or(|before| before.is_infeasible != insufficient.is_infeasible) {
                let reason = if insufficient.is_infeasible { "ResizeInfeasible" } else { "ResizeDeferred" };
                context.recorder.record_pod_event(pod, None, "Warning", reason, &insufficient.message);
            }
            facts.state.pending_resize = Some(insufficient);
        }
        Ok(()) | Err(_) => *allocation = Some(requested),
    }
}

/// Returns the pod with its container resources replaced by the allocated ones.
pub fn allocated(checkpoint: &PodCheckpoint, pod: &Arc<core::Pod>) -> Arc<core::Pod> {
    match &checkpoint.allocation {
        Some(allocation) if !allocation.matches_spec(pod) => Arc::new(allocation.apply_to(pod)),
        Some(_) | None => pod.clone(),
    }
}

/// Records the pod, on this node or another, for which a pod without running containers must wait.
pub fn find_predecessor(
    context: &PodWorkerContext,
    facts: &mut PodFacts,
    pod: &core::Pod,
    desired: &DesiredState,
    containers: &[RuntimeContainer],
) {
    let is_running = containers.iter().any(RuntimeContainer::is_running);
    let is_starting = desired.desired_state == PodGoal::Run && !facts.checkpoint.finished && !is_running;
    let find = || context.store.predecessor(pod).or_else(|| desired.reason_to_wait.clone());
    let predecessor = if is_starting { find() } else { None };
    if predecessor != facts.state.predecessor
        && let Some(message) = &predecessor
    {
        context.recorder.record_pod_event(pod, None, "Normal", WAITING_FOR_PREDECESSOR, message);
    }
    facts.state.predecessor = predecessor;
}
