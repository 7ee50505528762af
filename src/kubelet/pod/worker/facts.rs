//! The facts about a pod that the stages and parts of its worker share.
//!
//! **Invariant:** the worker changes the checkpoint in place, and only [`PodFacts::save`] passes it to the store.

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;
use tokio::time::Instant;

use super::timers::Reading;
use crate::plan::{self, ImagePullState, LifecycleHookState, PodSyncFailure, PodWorkerState};
use crate::runtime::{RuntimeContainer, RuntimeContainerState, label};
use crate::store::Store;
use crate::store::checkpoint::PodCheckpoint;
use crate::store::pod_failure::PodFailure;
use crate::util::message::truncated;

/// What a worker knows about its pod.
pub struct PodFacts {
    /// UID of the pod.
    pub uid: String,
    /// The time at which the worker was created.
    pub created: Instant,
    /// The facts that a restarted kubelet finds out again.
    pub state: PodWorkerState,
    /// The facts that survive a restart of the kubelet.
    pub checkpoint: PodCheckpoint,
}

impl PodFacts {
    /// Restores the facts from the pod's checkpoint. A hook that was running is run again, and a ready container stays
    /// ready until a probe fails.
    pub fn restore(store: &Store, uid: &str) -> PodFacts {
        let mut checkpoint = store.pod_checkpoint(uid);
        for termination in checkpoint.terminations.values_mut() {
            if termination.hook == LifecycleHookState::Running {
                termination.hook = LifecycleHookState::Due;
            }
        }

        let failed_by_node = checkpoint.failure.as_ref().map(|failure| (failure.at, failure.grace_seconds));
        let mut state = PodWorkerState { failed_by_node, ..PodWorkerState::default() };
        if let Some(status) = &checkpoint.status {
            let lists =
                [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
            for container in lists.into_iter().flatten().flatten() {
                let Some((_, id)) = container.container_id.as_deref().and_then(|id| id.split_once("://")) else {
                    continue;
                };
                if container.started == Some(true) {
                    state.started.insert(id.to_owned());
                }
                if container.user.is_some() {
                    state.users.insert(id.to_owned(), container.user.clone());
                }
                if container.ready {
                    state.ready.insert(id.to_owned());
                }
            }
        }
        PodFacts { uid: uid.to_owned(), created: Instant::now(), state, checkpoint }
    }

    /// Passes the checkpoint to the store, which writes it in the background.
    pub fn save(&self, store: &Store) {
        // Most syncs change nothing, and a comparison costs much less than a copy.
        if store.read_checkpoint(|saved| saved.pods.get(&self.uid) != Some(&self.checkpoint)) {
            store.set_pod_checkpoint(&self.uid, self.checkpoint.clone());
        }
    }

    /// Returns the pod's `startTime`: the time at which this node first reported its status.
    pub fn start_time(&self, pod: Option<&core::Pod>) -> Option<Timestamp> {
        let status = self.checkpoint.status.as_ref().or_else(|| pod?.status.as_ref())?;
        status.start_time.as_ref().map(|start| start.0)
    }

    /// Records a failed action for its back-off and the status. `subject` is a key of [`PodWorkerState::failures`].
    pub fn record_failure(&mut self, subject: &str, reason: &'static str, message: &str) {
        let attempts = self.state.failures.get(subject).map_or(0, |failure| failure.attempts) + 1;
        let failure = PodSyncFailure { reason, message: truncated(message), at: Timestamp::now(), attempts };
        self.state.failures.insert(subject.to_owned(), failure);
    }

    /// Records that this node has rejected, evicted or shut down the pod.
    pub fn fail_pod(&mut self, failure: PodFailure) {
        self.state.pending_resize = None;
        self.state.failed_by_node = Some((failure.at, failure.grace_seconds));
        self.checkpoint.finished = true;
        self.checkpoint.status.get_or_insert_default().phase = Some("Failed".to_owned());
        self.checkpoint.failure = Some(failure);
    }

    /// Records the restart counts, which outlive the containers.
    pub fn count_attempts(&mut self, containers: &[RuntimeContainer]) {
        let attempts = &mut self.checkpoint.attempts;
        for (name, container) in plan::latest(containers) {
            // A container that was created but never started is removed and does not count as an attempt.
            let counts = name != label::SANDBOX && container.state != RuntimeContainerState::Created;
            if counts && attempts.get(name).is_none_or(|seen| *seen < container.attempt()) {
                attempts.insert(name.to_owned(), container.attempt());
            }
        }
    }

    /// Drops the facts about containers that no longer exist.
    pub fn prune(&mut self, containers: &[RuntimeContainer]) {
        let exists = |id: &String| containers.iter().any(|container| container.id == *id);
        self.state.post_starting.retain(exists);
        self.state.unhealthy.retain(|id, _| exists(id));
        self.state.ready.retain(exists);
        self.state.started.retain(exists);
        self.state.users.retain(|id, _| exists(id));
        self.checkpoint.post_started.retain(exists);
        self.checkpoint.terminations.retain(|id, _| exists(id));
        self.checkpoint.resized.retain(|id, _| exists(id));
    }

    /// Corrects all times from which back-offs and grace periods count after a step of the clock.
    pub fn correct_timestamps(&mut self, clock: Reading) {
        for failure in self.state.failures.values_mut() {
            failure.at = clock.correct(failure.at);
        }
        for image in self.state.images.values_mut() {
            if let ImagePullState::Failed { at, .. } = image {
                *at = clock.correct(*at);
            }
        }
        if let Some((since, _)) = &mut self.state.failed_by_node {
            *since = clock.correct(*since);
        }
        for termination in self.checkpoint.terminations.values_mut() {
            termination.since = clock.correct(termination.since);
            termination.signalled = termination.signalled.map(|at| clock.correct(at));
        }
    }
}
