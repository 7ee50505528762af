//! Registers the pod's NFS and CSI mounts with the guard, and replaces them when they are stale: after the pod's lease
//! has expired, a VolumeAttachment was replaced, or the fence of another pod has broken them.
//!
//! **Invariant:** no container starts on a stale mount.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::error::ActionError;
use super::{PodWorker, PodWorkerContext};
use crate::plan::PodGoal;
use crate::runtime::{RuntimeContainer, RuntimeContainerState};

fn may_have_mounts(pod: &core::Pod) -> bool {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| {
        let has_claim = volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
        has_claim || volume.nfs.is_some() || volume.csi.is_some()
    })
}

async fn check(context: Arc<PodWorkerContext>, uid: String) -> Result<(), ActionError> {
    let mut mounts = context.volumes.remote_mounts(&uid).await?;
    if mounts.is_empty() {
        return Ok(());
    }
    let is_detached = mounts.iter().any(|mount| mount.is_stale);
    let points = Vec::from_iter(mounts.iter().map(|mount| mount.point.clone()));
    let mut inspection = context.leases.inspect(points).await?;
    if is_detached || inspection.is_broken || context.leases.has_stale_mounts(&uid) {
        return Err(ActionError::StaleMount);
    }
    if inspection.unfenceable.is_some() {
        mounts.retain(|mount| !mount.is_fenced_by_detach);
        let points = Vec::from_iter(mounts.into_iter().map(|mount| mount.point));
        inspection.unfenceable = context.leases.inspect(points).await?.unfenceable;
    }
    Ok(context.leases.register_mounts(&uid, inspection).await?)
}

impl PodWorker {
    /// Checks the pod's mounts, and registers them with the guard if the pod has a lease.
    ///
    /// # Errors
    /// Fails if no container may start on them.
    pub(super) async fn check_mounts(&mut self, pod: &core::Pod) -> Result<(), ActionError> {
        if !may_have_mounts(pod) {
            return Ok(());
        }
        let checking = Box::pin(check(self.context.clone(), self.uid.clone()));
        let result = self.while_probing(checking).await;
        self.state.has_stale_mounts |= matches!(result, Err(ActionError::StaleMount));
        result
    }

    /// Finds out whether the pod must stop because its mounts are stale.
    pub(super) async fn sync_mounts(&mut self, pod: &core::Pod, goal: PodGoal, containers: &[RuntimeContainer]) {
        self.state.has_stale_mounts |= self.context.leases.has_stale_mounts(&self.uid);
        // Fencing must not wait for a disk.
        let is_stopping = self.state.has_stale_mounts || self.state.lacks_lease || self.state.finished;
        if !is_stopping
            && !self.has_ended(goal, containers)
            && let Err(error) = self.check_mounts(pod).await
        {
            self.context.recorder.record_pod_event(pod, None, "Warning", "FailedMount", &error.to_string());
        }
        if self.state.has_stale_mounts {
            self.state.interrupted = containers.iter().map(|one| one.id.clone()).collect();
        }
    }

    /// Returns whether none of the pod's containers runs or will run again. Its sandbox may.
    pub(super) fn has_ended(&self, goal: PodGoal, containers: &[RuntimeContainer]) -> bool {
        let is_running = containers.iter().any(|one| one.state == RuntimeContainerState::Running && !one.is_sandbox());
        !is_running && (self.state.finished || goal != PodGoal::Run)
    }

    /// Completes the NFS writes of a pod that has ended, or discards them when its lease ends.
    ///
    /// # Errors
    /// Fails if writes may still be pending.
    pub(super) async fn finish_writes(&mut self) -> Result<(), ActionError> {
        if !self.context.leases.has_nfs_mounts(&self.uid) {
            return Ok(());
        }
        let Err(error) = self.context.leases.release_mounts(&self.uid).await else { return Ok(()) };
        tracing::debug!(pod = %self.uid, %error, "failed to flush the pod's NFS mounts; unmounting them");
        // Other pods may keep the connection busy. A superblock that the kernel has freed has no pending writes.
        self.state.has_stale_mounts = true;
        self.drop_stale_mounts().await
    }

    /// Unmounts the pod's volumes if they are stale. None of its containers may be running.
    ///
    /// # Errors
    /// Fails if a volume stays mounted or has pending writes.
    pub(super) async fn drop_stale_mounts(&mut self) -> Result<(), ActionError> {
        if !self.state.has_stale_mounts {
            return Ok(());
        }
        // An unmount would send the pending writes.
        self.context.leases.discard_writes(&self.uid).await?;
        self.context.volumes.unmount(&self.uid).await?;
        self.context.leases.release_mounts(&self.uid).await?;
        self.state.has_stale_mounts = false;
        Ok(())
    }
}
