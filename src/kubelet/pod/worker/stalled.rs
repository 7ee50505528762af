//! Keeps a pod's readiness current while its worker waits for a disk or a container runtime that does not work.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use crate::plan::PodGoal;
use crate::runtime::RuntimeContainer;
use crate::volumes::VolumeError;

/// The time for which the results of probes wait for a call.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The inputs of the last status of a pod that has probes.
pub(super) struct Observation {
    pub pod: Arc<core::Pod>,
    pub goal: PodGoal,
    pub containers: Vec<RuntimeContainer>,
}

impl PodWorker {
    /// Waits for `call`. If that takes long, the results of probes are handled and reported meanwhile.
    pub(super) async fn while_probing<T>(&mut self, call: impl Future<Output = T>) -> T {
        let mut call = std::pin::pin!(call);
        if let Ok(result) = tokio::time::timeout(REPORT_DELAY, &mut call).await {
            return result;
        }

        loop {
            self.report_readiness().await;
            let updates = self.probe_updates.as_mut();
            let update = async move { updates?.1.recv().await };
            tokio::select! {
                biased;
                result = &mut call => return result,
                Some(update) = update => Box::pin(self.handle_probe_update(update)).await,
            }
        }
    }

    /// Reports the status with the containers that were last seen, if a probe has changed its state since then.
    pub(super) async fn report_readiness(&mut self) {
        let is_due = self.has_unreported_probe && !self.state.finished && self.checkpoint.failure.is_none();
        let Some(last) = self.observation.take_if(|_| is_due) else { return };
        Box::pin(self.report_status(&last.pod, last.goal, &last.containers, Timestamp::now())).await;
    }

    /// Updates the pod's ConfigMap, Secret, downward API and projected volumes.
    pub(super) async fn refresh_volumes(&mut self, pod: &Arc<core::Pod>) -> Result<(), VolumeError> {
        let volumes = self.context.volumes.clone();
        self.while_probing(volumes.refresh(pod)).await
    }
}
