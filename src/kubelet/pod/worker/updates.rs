//! Handles what arrives between two syncs: changes of the objects that the pod uses, and results of background work.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1 as core;

use super::error::ActionError;
use super::hooks::{self, LifecycleHookResult};
use super::token_renewal::{self, TokenRenewalResult};
use super::{DesiredState, Phase, PodWorker};
use crate::plan::{ContainerKillReason, ImagePullState, PodGoal};
use crate::pod::hook::LifecycleHookKind;
use crate::pod::probe::ProbeUpdate;
use crate::runtime::label;
use crate::spec::podspec;
use crate::volumes::VolumeError;

impl PodWorker {
    /// Handles a change of the pod's referenced objects: clears back-offs so that failed actions are retried at once,
    /// and updates the volumes.
    pub(super) async fn refresh(&mut self) {
        // The volumes of a finished or released pod must not be recreated.
        if self.phase == Phase::Released || self.facts.checkpoint.finished {
            return;
        }
        self.facts.state.failures.clear();
        self.facts.state.images.retain(|_, state| *state == ImagePullState::Pulling);
        if let Some(pod) = self.latest_pod()
            && let Err(error) = self.refresh_volumes(&pod).await
        {
            tracing::warn!(pod = podspec::name(&pod), %error, "failed to update the pod's volumes");
        }
    }

    /// Updates the pod's ConfigMap, Secret, downward API and projected volumes.
    async fn refresh_volumes(&mut self, pod: &Arc<core::Pod>) -> Result<(), VolumeError> {
        let volumes = self.context.volumes.clone();
        self.while_probing(volumes.refresh(pod)).await
    }

    /// Handles all queued results, so that one sync follows however many containers the pod has.
    pub(super) async fn handle_queued_results(&mut self) {
        for _ in 0..self.probes.queued_updates() {
            if let Some(update) = self.probes.try_next_update() {
                Box::pin(self.handle_probe_update(update)).await;
            }
        }
        self.images.record_queued(&mut self.facts.state.images);
    }

    pub(super) async fn handle_probe_update(&mut self, update: ProbeUpdate) {
        let Some(pod) = self.latest_pod() else { return };
        if let Some((reason, message)) = &update.event {
            let message = self.redact(&update.container, message).await;
            self.context.recorder.record_pod_event(&pod, Some(&update.container), "Warning", reason, &message);
        }
        self.probes.record(update, &mut self.facts.state);
    }

    pub(super) async fn handle_hook_result(&mut self, outcome: LifecycleHookResult) {
        let LifecycleHookResult { container, kind, result } = outcome;
        let name = container.label(label::CONTAINER);
        // The hook's output may contain secrets, so it appears only in the pod's status and not in Events.
        if result.is_err()
            && let Some(pod) = self.latest_pod()
        {
            let (reason, message) = match kind {
                LifecycleHookKind::PostStart => ("FailedPostStartHook", "PostStartHook failed"),
                LifecycleHookKind::PreStop => ("FailedPreStopHook", "PreStopHook failed"),
            };
            self.context.recorder.record_pod_event(&pod, Some(name), "Warning", reason, message);
        }

        match (kind, result) {
            (LifecycleHookKind::PostStart, Err(error)) => {
                let message = self.redact(name, &error.to_string()).await;
                self.facts.record_failure(name, "PostStartHookError", &message);
                self.facts.state.unhealthy.insert(container.id.clone(), ContainerKillReason::PostStart);
            }
            (LifecycleHookKind::PostStart, Ok(())) | (LifecycleHookKind::PreStop, _) => {
                hooks::record_end(&mut self.facts, &container.id, kind);
            }
        }
    }

    /// Starts renewing the tokens of a running pod that are due. Returns the delay until the next renewal.
    pub(super) fn renew_tokens(&mut self, desired: &DesiredState) -> Option<Duration> {
        if desired.desired_state != PodGoal::Run || self.facts.checkpoint.finished {
            return None;
        }
        self.renewal.start_due(&self.context, &self.facts.checkpoint, desired.pod.as_ref()?)
    }

    pub(super) async fn handle_renewal_result(&mut self, result: TokenRenewalResult) {
        if self.facts.checkpoint.finished {
            return;
        }
        let Some(pod) = self.latest_pod() else { return };
        let result = match result {
            Ok(fresh) => {
                token_renewal::save(&self.context.store, &mut self.facts, fresh);
                self.refresh_volumes(&pod).await.map_err(ActionError::from)
            }
            Err(error) => Err(error),
        };

        match result {
            Ok(()) => self.renewal.record_success(),
            Err(reason) => {
                tracing::warn!(pod = podspec::name(&pod), %reason, "failed to renew the pod's ServiceAccount tokens");
                self.renewal.record_failure();
            }
        }
    }
}
