//! Registers the pod's NFS and CSI mounts with the guard, and replaces them when they are stale: after the pod's lease
//! has expired, a VolumeAttachment was replaced, or the fence of another pod has broken them.
//!
//! **Invariant:** no container starts on a stale mount.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::PodWorkerContext;
use super::error::ActionError;
use crate::spec::podspec;

/// The remote mounts of one pod.
#[derive(Default)]
pub struct Mounts {
    /// Once set, it is cleared only by unmounting the volumes.
    is_stale: bool,
}

impl Mounts {
    /// Returns whether the pod's volumes must be mounted again.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// Records whether the mounts have outlived a lease.
    pub fn ask_guard(&mut self, context: &PodWorkerContext, uid: &str) {
        self.is_stale |= context.leases.has_stale_mounts(uid);
    }

    /// Records the result of [`check`].
    pub fn record_check(&mut self, result: &Result<(), ActionError>) {
        self.is_stale |= matches!(result, Err(ActionError::StaleMount));
    }

    /// Completes the NFS writes of a pod that has ended, or discards them when its lease ends.
    ///
    /// # Errors
    /// Fails if writes may still be pending.
    pub async fn finish_writes(&mut self, context: &PodWorkerContext, uid: &str) -> Result<(), ActionError> {
        if !context.leases.has_nfs_mounts(uid) {
            return Ok(());
        }
        let Err(error) = context.leases.release_mounts(uid).await else { return Ok(()) };
        tracing::debug!(pod = %uid, %error, "failed to flush the pod's NFS mounts; unmounting them");
        // Other pods may keep the connection busy. A superblock that the kernel has freed has no pending writes.
        self.is_stale = true;
        self.drop_stale(context, uid).await
    }

    /// Unmounts the pod's volumes if they are stale. None of its containers may be running.
    ///
    /// # Errors
    /// Fails if a volume stays mounted or has pending writes.
    pub async fn drop_stale(&mut self, context: &PodWorkerContext, uid: &str) -> Result<(), ActionError> {
        if !self.is_stale {
            return Ok(());
        }
        // An unmount would send the pending writes.
        context.leases.discard_writes(uid).await?;
        context.volumes.unmount(uid).await?;
        context.leases.release_mounts(uid).await?;
        self.is_stale = false;
        Ok(())
    }
}

/// Returns whether any volume of the pod may be an NFS or CSI mount.
pub fn may_have_mounts(pod: &core::Pod) -> bool {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|volume| {
        let has_claim = volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
        has_claim || volume.nfs.is_some() || volume.csi.is_some()
    })
}

/// Checks the pod's mounts, and registers them with the guard if the pod has a lease.
///
/// # Errors
/// Fails if no container may start on them.
pub async fn check(context: Arc<PodWorkerContext>, uid: String) -> Result<(), ActionError> {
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

/// Removes the node's mounts of the pod's subPaths, which a started container no longer needs.
pub async fn unmount_sub_paths(context: &PodWorkerContext, pod: &Arc<core::Pod>) {
    if let Err(error) = context.volumes.unmount_sub_paths(pod).await {
        tracing::warn!(pod = podspec::name(pod), %error, "failed to unmount the pod's subPaths on the node");
    }
}
