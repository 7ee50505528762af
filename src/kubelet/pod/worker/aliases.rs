//! Keeps the aliases of the pod's volumes in step with its sandbox.
//!
//! **Invariant:** the pod does not need its aliases, so a failure is only logged, and retried at the next sync.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::PodWorker;
use crate::plan::{PodSyncAction, PodSyncPlan};
use crate::runtime::{RuntimeContainer, RuntimeContainerState};

impl PodWorker {
    /// Mounts the aliases of a running pod that lacks them. Removes those that must not outlive the sandbox before
    /// `plan` stops it.
    pub(super) async fn sync_aliases(
        &mut self,
        pod: Option<&Arc<core::Pod>>,
        containers: &[RuntimeContainer],
        plan: &PodSyncPlan,
    ) {
        let sandbox = containers.iter().find(|one| one.is_sandbox() && one.state == RuntimeContainerState::Running);
        // Fencing must not wait for a disk.
        if sandbox.is_some() && self.state.lacks_lease {
            return;
        }

        let stops_sandbox = |action: &PodSyncAction| match action {
            PodSyncAction::Kill { id } | PodSyncAction::Remove { id } => sandbox.is_some_and(|one| one.id == *id),
            _ => false,
        };
        let keeps_running = sandbox.is_some() && !plan.actions.iter().any(stops_sandbox);
        if self.has_aliases == Some(keeps_running) {
            return;
        }

        if !keeps_running {
            match self.context.volumes.remove_runtime_aliases(&self.uid).await {
                Ok(()) => self.has_aliases = Some(false),
                Err(error) => {
                    tracing::warn!(pod = %self.uid, %error, "failed to unmount the pod's volumes in root-dir")
                }
            }
        } else if let Some(pod) = pod
            // The start of a container mounts them, after it has published the claims.
            && containers.iter().any(|container| !container.is_sandbox())
        {
            self.mount_aliases(pod).await;
        }
    }

    /// Mounts the missing aliases. The pod's sandbox must be running.
    pub(super) async fn mount_aliases(&mut self, pod: &Arc<core::Pod>) {
        self.has_aliases = None;
        match self.context.volumes.mount_aliases(pod).await {
            Ok(()) => self.has_aliases = Some(true),
            Err(error) => tracing::warn!(pod = %self.uid, %error, "failed to mount the pod's volumes in root-dir"),
        }
    }
}
