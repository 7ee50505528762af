//! The stage of a sync that carries out the plan's actions.

mod configure;
mod create;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use rpc::pb;

use super::error::{ActionError, ContainerResizeError, ContainerStartFailure, Postponed};
use super::hooks::POST_START_TIMEOUT;
use super::observe::Observation;
use super::token_renewal::TokenRenewal;
use super::{Phase, PodWorker, PodWorkerContext, cgroup, mounts};
use crate::plan::{self, LeaseState, PodSyncAction, PodSyncPlan, RETRY_DELAY};
use crate::pod::hook::LifecycleHookKind;
use crate::pod::quarantine;
use crate::runtime::{CgroupResources, Error, RuntimeContainer, label};
use crate::spec::{podspec, resources};
use crate::store::history;
use crate::util::limiter;
use create::ContainerStartParams;

/// Maximum time for which a container removal occupies a slot of the concurrent runtime operations.
pub(super) const MAX_REMOVAL_SLOT_TIME: Duration = Duration::from_secs(2);

impl PodWorker {
    /// Executes the plan's actions until one fails. Returns the delay until the next sync, if one is needed.
    ///
    /// # Errors
    /// Fails if stale mounts cannot be dropped.
    pub(super) async fn execute(
        &mut self,
        observed: &Observation,
        plan: &PodSyncPlan,
    ) -> Result<Option<Duration>, Postponed> {
        let steps = &plan.housekeeping;
        cgroup::sync(&self.context, &self.facts, observed);
        self.aliases.sync(&self.context, &self.facts.uid, observed.pod.as_ref(), steps.aliases).await;
        if steps.drops_stale_mounts
            && let Err(error) = Box::pin(mounts::drop_stale(&self.context, &mut self.facts)).await
        {
            tracing::warn!(pod = %self.facts.uid, %error, "failed to unmount the pod's stale volumes; retrying");
            self.facts.save(&self.context.store);
            return Err(Postponed(RETRY_DELAY));
        }

        let mut has_failed = false;
        for action in &plan.actions {
            tracing::debug!(pod = %self.facts.uid, ?action, "executing pod action");
            let started = tokio::time::Instant::now();
            let result = self.execute_action(observed, action).await;
            tracing::debug!(pod = %self.facts.uid, ?action, elapsed = ?started.elapsed(), "executed pod action");
            if let Err(error) = result {
                tracing::warn!(pod = %self.facts.uid, ?action, %error, "pod action failed; retrying");
                has_failed = true;
                break;
            }
        }

        if self.phase == Phase::Released {
            return Ok(None);
        }
        self.facts.save(&self.context.store);
        Ok(plan.next_sync(has_failed, self.timers.steady_now()))
    }

    /// Executes one action. A failure that has a back-off of its own is recorded in the facts instead of returned.
    async fn execute_action(&mut self, observed: &Observation, action: &PodSyncAction) -> Result<(), ActionError> {
        let containers = &observed.containers;
        let find = |id: &str| containers.iter().find(|container| container.id == id);
        match action {
            PodSyncAction::CreateSandbox { attempt } => {
                let Some(pod) = &observed.pod else { return Ok(()) };
                self.start_sandbox(pod, *attempt).await;
            }
            PodSyncAction::Pull { container } => {
                let Some(pod) = &observed.pod else { return Ok(()) };
                self.images.start(&self.context, &mut self.facts.state.images, pod, containers, container);
            }
            PodSyncAction::Run { container, attempt, step } => {
                let Some(pod) = &observed.pod else { return Ok(()) };
                self.start_container(pod, containers, container, *attempt, *step).await;
            }
            PodSyncAction::Resize { id } => {
                let Some((pod, container)) = observed.pod.as_ref().zip(find(id)) else { return Ok(()) };
                self.resize(pod, container).await;
            }
            PodSyncAction::PostStart { id } => {
                let Some(container) = find(id) else { return Ok(()) };
                self.start_hook(container, LifecycleHookKind::PostStart, POST_START_TIMEOUT);
            }
            PodSyncAction::BeginTermination { id, termination, message } => {
                self.facts.checkpoint.terminations.insert(id.clone(), termination.clone());
                let Some((pod, container)) = observed.pod.as_ref().zip(find(id)) else { return Ok(()) };
                let name = container.label(label::CONTAINER);
                self.context.recorder.record_pod_event(pod, Some(name), "Normal", "Killing", message);
            }
            PodSyncAction::PreStop { id, seconds } => {
                let Some(container) = find(id) else { return Ok(()) };
                let timeout = Duration::from_secs(u64::try_from(*seconds).unwrap_or(0));
                self.start_hook(container, LifecycleHookKind::PreStop, timeout);
            }
            PodSyncAction::Signal { id } => {
                let Some(container) = find(id) else { return Ok(()) };
                self.signal(container).await?;
            }
            PodSyncAction::Kill { id } => {
                let Some(container) = find(id) else { return Ok(()) };
                self.context.unless_abandoned(&self.facts.uid, self.context.runtime.kill(container)).await?;
            }
            PodSyncAction::Remove { id } => {
                let Some(container) = find(id) else { return Ok(()) };
                self.remove(container).await?;
            }
            // Wait until the next sync confirms that the containers are gone.
            PodSyncAction::Release if !containers.is_empty() => {}
            PodSyncAction::Release => self.release(observed).await?,
        }
        Ok(())
    }

    async fn start_sandbox(&mut self, pod: &Arc<core::Pod>, attempt: u32) {
        if attempt > 0 {
            let text = "Pod sandbox changed, it will be killed and re-created.";
            self.context.recorder.record_pod_event(pod, None, "Normal", "SandboxChanged", text);
        }
        let result = self.create_sandbox(pod, attempt).await;
        // As in Kubernetes, waiting for volumes is not an attempt to start the pod.
        if !result.as_ref().is_err_and(|failure| failure.reason == "FailedMount") {
            metrics::counter!("kubelet_started_pods_total").increment(1);
            metrics::counter!("kubelet_started_pods_errors_total").increment(u64::from(result.is_err()));
        }
        if let Err(ContainerStartFailure { reason, message }) = result {
            tracing::warn!(pod = podspec::name(pod), reason, message, "failed to create pod sandbox");
            self.context.recorder.record_pod_event(pod, None, "Warning", reason, &message);
            self.facts.record_failure(label::SANDBOX, reason, &message);
        } else {
            self.facts.state.failures.remove(label::SANDBOX);
        }
    }

    async fn start_container(
        &mut self,
        pod: &Arc<core::Pod>,
        containers: &[RuntimeContainer],
        name: &str,
        attempt: u32,
        back_off_step: u32,
    ) {
        let Some(spec) = podspec::find_container(pod, name) else { return };
        let Some(sandbox) = plan::latest(containers).remove(label::SANDBOX) else { return };
        // Forget the pull result, so that the pull policy `Always` is applied before every start.
        self.facts.state.images.remove(name);
        let result = match target_container_id(pod, name, containers) {
            Ok(target_id) => {
                let params = ContainerStartParams { sandbox_id: &sandbox.id, target_id, attempt, back_off_step };
                let result = self.create_container(pod, &spec, params).await;
                mounts::unmount_sub_paths(&self.context, pod).await;
                result
            }
            Err(error) => Err(error),
        };

        match result {
            Ok(()) => {
                self.facts.state.failures.remove(name);
                metrics::counter!("hactl_kubelet_containers_started_total").increment(1);
            }
            Err(ContainerStartFailure { reason, message }) => {
                let message = self.redact(name, &message).await;
                let text = format!("Error: {message}");
                self.context.recorder.record_pod_event(pod, Some(name), "Warning", "Failed", &text);
                self.facts.record_failure(name, reason, &message);
            }
        }
    }

    async fn resize(&mut self, pod: &core::Pod, container: &RuntimeContainer) {
        let id = &container.id;
        let name = container.label(label::CONTAINER);
        let Some(desired) = podspec::find_container(pod, name) else { return };
        let resources = resources::for_container(pod, &desired);

        match set_resources(&self.context, &self.facts.uid, container, resources).await {
            Ok(()) => {
                self.facts.state.failures.remove(id);
                self.facts.checkpoint.resized.insert(id.clone(), desired.resources.unwrap_or_default());
                let text = "Container resized in place";
                self.context.recorder.record_pod_event(pod, Some(name), "Normal", "ResizeCompleted", text);
            }
            Err(error) => {
                let message = error.to_string();
                self.context.recorder.record_pod_event(pod, Some(name), "Warning", "ResizeError", &message);
                self.facts.record_failure(id, "Error", &message);
            }
        }
    }

    fn start_hook(&mut self, container: &RuntimeContainer, kind: LifecycleHookKind, timeout: Duration) {
        let pod = self.latest_pod();
        self.hooks.start(&self.context, &mut self.facts, pod.as_deref(), container, kind, timeout);
    }

    async fn signal(&mut self, container: &RuntimeContainer) -> Result<(), Error> {
        let signal = if container.stop_signal.is_empty() { "SIGTERM" } else { &container.stop_signal };
        let call = self.context.runtime.signal_container(&container.id, signal);
        match self.context.unless_abandoned(&self.facts.uid, call).await {
            // An image can name a signal that does not exist. The container is still killed when its grace period ends.
            Err(Error::Rejected(error)) => {
                tracing::warn!(pod = %self.facts.uid, signal, error, "failed to send stop signal")
            }
            result => result?,
        }
        if let Some(termination) = self.facts.checkpoint.terminations.get_mut(&container.id) {
            termination.signalled = Some(Timestamp::now());
        }
        Ok(())
    }

    /// Removes a container from the runtime and from the pod's history.
    async fn remove(&mut self, container: &RuntimeContainer) -> Result<(), Error> {
        if !history::is_record(container) {
            // A removal takes as long as the container has files, so a slow one frees its slot for other pods.
            let namespace = container.label(label::POD_NAMESPACE);
            let _slot = limiter::acquire_for(&self.context.operations, namespace, MAX_REMOVAL_SLOT_TIME).await;
            self.context.unless_abandoned(&self.facts.uid, self.context.runtime.remove(container)).await?;
        }
        self.facts.checkpoint.containers.forget(&container.id);
        Ok(())
    }

    /// Removes the files, lease, address and checkpoint of a pod without containers, and reports its removal.
    async fn release(&mut self, observed: &Observation) -> Result<(), ActionError> {
        let context = &*self.context;
        let uid = &self.facts.uid;
        context.volumes.release(uid).await?;
        context.leases.unregister_pod(uid).await?;

        self.phase = Phase::Released;
        self.facts.state.lease = LeaseState::Unguarded;
        // Cancel a token renewal, whose response would recreate the removed files.
        self.renewal = TokenRenewal::default();
        self.probes.stop_all();
        context.proxy.withdraw(uid);
        context.cgroups.release(uid);
        context.store.release(uid);

        if observed.is_assigned
            && let Some(pod) = &observed.pod
        {
            context.outbox.push_pod_removed(pb::PodGone {
                namespace: podspec::namespace(pod).to_owned(),
                name: podspec::name(pod).to_owned(),
                uid: uid.clone(),
            });
        } else if let Some(pod) = quarantine::find_pod(&context.store, uid) {
            context.outbox.push_pod_removed(pb::PodGone { namespace: pod.namespace, name: pod.name, uid: pod.uid });
        }
        Ok(())
    }
}

/// Returns the ID of the running container that an ephemeral container targets, if it names one.
fn target_container_id<'a>(
    pod: &core::Pod,
    name: &str,
    containers: &'a [RuntimeContainer],
) -> Result<Option<&'a str>, ContainerStartFailure> {
    let Some(target) = podspec::target_container(pod, name) else { return Ok(None) };
    let newest = plan::latest(containers).remove(target);
    if let Some(container) = newest
        && container.is_running()
    {
        return Ok(Some(&container.id));
    }
    let message = format!("unable to find target container {target:?}: it does not run");
    Err(ContainerStartFailure::new(configure::CONFIG_ERROR, message))
}

/// Changes the limits of a running container of the pod `uid`.
async fn set_resources(
    context: &PodWorkerContext,
    uid: &str,
    container: &RuntimeContainer,
    resources: CgroupResources,
) -> Result<(), ContainerResizeError> {
    // The pod's limits grow before those of the container, and shrink after them.
    context.cgroups.update(uid).await?;

    let id = &container.id;
    let stats = context.runtime.list_container_stats(std::slice::from_ref(id)).await;
    let used = stats.ok().and_then(|stats| Some(stats.get(id)?.memory_bytes));
    // A limit below the current usage would make the kernel kill the container.
    if let Some((limit, used)) = resources.memory.zip(used)
        && limit.unsigned_abs() < used
    {
        return Err(ContainerResizeError::BelowUsage {
            container: container.label(label::CONTAINER).to_owned(),
            limit,
        });
    }
    Ok(context.runtime.update_container_resources(id, resources).await?)
}
