//! Registers the pod's NFS and CSI mounts with the guard, and replaces them when they are stale: after the pod's lease
//! has expired, a VolumeAttachment was replaced, or the fence of another pod has broken them.
//!
//! **Invariant:** no container starts on a stale mount.

use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;

use super::PodWorkerContext;
use super::error::ActionError;
use super::facts::PodFacts;
use crate::spec::podspec;

/// Marks the pod's mounts as stale if they have outlived a lease. They stay so until [`drop_stale`] unmounts them.
///
/// It must be called before a pod that may still run is unregistered from the guard, which then forgets the expiry.
pub fn latch_staleness(context: &PodWorkerContext, facts: &mut PodFacts) {
    facts.state.has_stale_mounts |= context.leases.has_stale_mounts(&facts.uid);
}

/// Completes the NFS writes of a pod that has ended, or discards them when its lease ends.
///
/// # Errors
/// Fails if writes may still be pending.
pub async fn finish_writes(context: &PodWorkerContext, facts: &mut PodFacts) -> Result<(), ActionError> {
    if !context.leases.has_nfs_mounts(&facts.uid) {
        return Ok(());
    }
    let Err(error) = context.leases.release_mounts(&facts.uid).await else { return Ok(()) };
    tracing::debug!(pod = %facts.uid, %error, "failed to flush the pod's NFS mounts; unmounting them");
    // Other pods may keep the connection busy. A superblock that the kernel has freed has no pending writes.
    facts.state.has_stale_mounts = true;
    drop_stale(context, facts).await
}

/// Unmounts the pod's volumes if they are stale. None of its containers may be running.
///
/// # Errors
/// Fails if a volume stays mounted or has pending writes.
pub async fn drop_stale(context: &PodWorkerContext, facts: &mut PodFacts) -> Result<(), ActionError> {
    if !facts.state.has_stale_mounts {
        return Ok(());
    }
    // An unmount would send the pending writes.
    context.leases.discard_writes(&facts.uid).await?;
    context.volumes.unmount(&facts.uid).await?;
    context.leases.release_mounts(&facts.uid).await?;
    facts.state.has_stale_mounts = false;
    Ok(())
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
