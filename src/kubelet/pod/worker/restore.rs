//! Saves and restores the pod worker's state across kubelet restarts, and drops the state of removed containers.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use super::timers::Reading;
use crate::plan::{self, LifecycleHookState, PodWorkerState};
use crate::runtime::{RuntimeContainer, RuntimeContainerState, label};
use crate::store::checkpoint::PodCheckpoint;

/// Restores a worker's state from the pod's checkpoint. A hook that was running is run again, and a ready container
/// stays ready until a probe fails.
pub fn restore_state(record: &PodCheckpoint) -> PodWorkerState {
    let mut worker_state = PodWorkerState {
        finished: record.finished,
        failed_by_node: record.failure.as_ref().map(|end| (end.at, end.grace_seconds)),
        resized: record.resized.clone(),
        deadline_exceeded: record.deadline_exceeded,
        attempts: record.attempts.clone(),
        post_start: record.post_started.iter().map(|id| (id.clone(), LifecycleHookState::Ended)).collect(),
        terminations: record.terminations.clone(),
        ..PodWorkerState::default()
    };
    for termination in
        worker_state.terminations.values_mut().filter(|termination| termination.hook == LifecycleHookState::Running)
    {
        termination.hook = LifecycleHookState::Due;
    }
    let status = record.status.iter();
    for one in status.flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses)).flatten() {
        let Some(id) = one.container_id.as_deref().and_then(|id| Some(id.split_once("://")?.1)) else { continue };
        if one.started == Some(true) {
            worker_state.started.insert(id.to_owned());
        }
        if one.ready {
            worker_state.ready.insert(id.to_owned());
        }
    }
    worker_state
}

impl PodWorker {
    /// Returns the pod's `startTime`: the time at which this node first reported its status.
    pub(super) fn start_time(&self, pod: Option<&core::Pod>) -> Option<Timestamp> {
        let status = self.checkpoint.status.as_ref().or_else(|| pod?.status.as_ref())?;
        status.start_time.as_ref().map(|start| start.0)
    }

    /// Stores the worker state that a restarted kubelet could not recover otherwise in the pod's checkpoint.
    pub(super) fn save_checkpoint(&mut self) {
        let hooks = self.state.post_start.iter().filter(|(_, hook)| **hook == LifecycleHookState::Ended);
        self.checkpoint.post_started = hooks.map(|(id, _)| id.clone()).collect();
        self.checkpoint.terminations.clone_from(&self.state.terminations);
        self.checkpoint.resized.clone_from(&self.state.resized);
        // Most syncs change nothing, and a comparison costs much less than a copy.
        if self.context.store.read_checkpoint(|saved| saved.pods.get(&self.uid) != Some(&self.checkpoint)) {
            self.context.store.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
        }
    }

    /// Corrects the worker's timestamps after a step of the clock, and the containers' exit times if it was set back.
    pub(super) fn correct_timestamps(&mut self, containers: &mut [RuntimeContainer], clock: Reading) {
        self.state.correct_timestamps(|at| clock.correct(at));
        for container in containers {
            let Some(finished) = &mut container.finished else { continue };
            let end = self.exit_times.entry(container.id.clone()).or_insert(*finished);
            *end = clock.correct(*end).min(*end);
            *finished = *end;
        }
    }

    /// Drops the state of containers that no longer exist, except for their restart counts.
    pub(super) fn prune_state(&mut self, containers: &[RuntimeContainer]) {
        for (name, container) in plan::latest(containers) {
            // A container that was created but never started is removed and does not count as an attempt.
            let counts = name != label::SANDBOX && container.state != RuntimeContainerState::Created;
            if counts && self.state.attempts.get(name).is_none_or(|seen| *seen < container.attempt()) {
                self.state.attempts.insert(name.to_owned(), container.attempt());
                self.checkpoint.attempts.clone_from(&self.state.attempts);
            }
        }
        let known = |id: &String| containers.iter().any(|container| container.id == *id);
        self.state.post_start.retain(|id, _| known(id));
        self.state.terminations.retain(|id, _| known(id));
        self.state.unhealthy.retain(|id, _| known(id));
        self.state.ready.retain(known);
        self.state.started.retain(known);
        self.messages.retain(|id, _| known(id));
        self.state.resized.retain(|id, _| known(id));
        self.exit_times.retain(|id, _| known(id));
        if self.checkpoint.address.is_none()
            && let Some(sandbox) = plan::latest(containers).get(label::SANDBOX)
            && (sandbox.state == RuntimeContainerState::Running || !self.state.finished)
            && let Ok(address) = sandbox.label(label::ADDRESS).parse()
            && self.context.store.reserve_address(&self.uid, address)
        {
            self.checkpoint.address = Some(address);
        }
    }

    /// Adds the containers that were removed from outside to those that the runtime lists.
    pub(super) async fn merge_history(
        &mut self,
        pod: Option<&core::Pod>,
        containers: &mut Vec<RuntimeContainer>,
        now: Timestamp,
    ) {
        let history = &mut self.checkpoint.containers;
        if let Some(pod) = pod.filter(|_| !self.recovered) {
            self.recovered = true;
            // The manifest of a static pod may have been exported with the status of another pod.
            let assigned = pod.status.as_ref().filter(|_| !crate::pod::static_pods::is_static(pod));
            for status in self.checkpoint.status.iter().chain(assigned) {
                history.recover(pod, status, containers);
            }
            self.messages.extend(history.messages());
            self.digests.extend(history.digests());
        }
        for id in history.vanished(containers) {
            match self.context.runtime.last_exit(&id).await {
                Ok(Some((exit_code, at))) => history.record_exit(&id, exit_code, at),
                Ok(None) => {}
                Err(error) => tracing::warn!(pod = %self.uid, %error, "failed to find a removed container's exit"),
            }
        }
        history.observe(containers, now);
        self.state.sandbox_restarted =
            plan::latest(containers).get(label::SANDBOX).is_some_and(|sandbox| history.is_restarted(sandbox));
    }

    /// Releases the address of a pod that has finished and stopped.
    pub(super) fn release_unused_address(&mut self, containers: &[RuntimeContainer]) {
        if self.state.finished && containers.iter().all(|container| container.state != RuntimeContainerState::Running) {
            self.checkpoint.address = None;
            // Save the checkpoint first, so that it never shows two pods with the same address.
            self.save_checkpoint();
            self.context.proxy.withdraw(&self.uid);
            self.context.store.release_address(&self.uid);
        }
    }
}
