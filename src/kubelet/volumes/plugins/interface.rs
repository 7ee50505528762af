//! The interface of a volume plugin, which follows the node service of CSI.
//!
//! Every claim reaches the pod's containers as a host directory, so `subPath` and `fsGroup` work the same way for all.
//! **Invariant:** the pod's directory contains only a symlink to the volume, so removing a pod removes no data.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::runtime::RuntimeNamedVolume;
use crate::spec::security;
use crate::util::{blocking, tree};
use crate::volumes::error::{VolumeError, VolumeUnmountableReason};
use crate::volumes::host_files::{READ_WRITE_MASK, set_ownership};

/// Provides one kind of PersistentVolume to the pods of this node. Every method may be called again at any time.
#[async_trait]
pub trait VolumePlugin: Send + Sync {
    /// Returns whether this plugin handles a PersistentVolume with this source.
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool;

    /// Prepares the volume on the node before the pod's sandbox is created, like CSI's `NodeStageVolume`. Returns the
    /// runtime volume that the sandbox must keep mounted, if there is one.
    async fn stage(&self, _volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        Ok(None)
    }

    /// Makes the volume appear at `target` once the pod's sandbox runs, like CSI's `NodePublishVolume`.
    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError>;

    /// Releases what the plugin holds for a pod after its links were removed, like CSI's `NodeUnpublishVolume`. Every
    /// plugin is called for every pod, because the pod's object may be gone.
    async fn unpublish(&self, _pod_uid: &str) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Deletes the data of a volume that was provisioned on this node, like CSI's `DeleteVolume`.
    async fn delete(&self, _spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        Err(VolumeError::NotProvisioned)
    }
}

/// A PersistentVolume that a pod of this node uses through a claim.
pub struct BoundVolume {
    /// Name of the PersistentVolumeClaim.
    pub claim: String,
    /// Name of this node's Node object.
    pub node_name: String,
    /// Metadata of the PersistentVolume.
    pub metadata: ObjectMeta,
    /// Spec of the PersistentVolume.
    pub spec: core::PersistentVolumeSpec,
    /// Whether the claim or its volume requires a read-only mount.
    pub read_only: bool,
}

impl BoundVolume {
    /// Returns the error that reports why this volume cannot be mounted.
    pub fn unusable(&self, reason: VolumeUnmountableReason) -> VolumeError {
        VolumeError::Unusable { claim: self.claim.clone(), reason }
    }
}

/// Returns the handle of a CSI volume, or an empty string for another source.
pub fn volume_handle(spec: &core::PersistentVolumeSpec) -> &str {
    spec.csi.as_ref().map_or("", |csi| &csi.volume_handle)
}

/// Returns whether the volume belongs to the CSI driver with this name.
pub fn has_driver(spec: &core::PersistentVolumeSpec, driver: &str) -> bool {
    spec.csi.as_ref().is_some_and(|csi| csi.driver == driver)
}

/// The path in a pod's directory at which a volume is published.
pub struct VolumePublishTarget {
    /// The pod that uses the volume.
    pub pod: Arc<core::Pod>,
    /// Name of the volume in the pod's spec.
    pub name: String,
    /// Path of the link to the volume's directory.
    pub path: PathBuf,
    /// Whether the pod's `fsGroup` is applied to the volume's files.
    pub applies_fs_group: bool,
}

impl VolumePublishTarget {
    /// Links `directory` at this target. Unless the link exists already, it first calls `prepare` off the async threads
    /// and applies the `fsGroup`.
    ///
    /// # Errors
    /// Fails if `prepare` fails, or the ownership or the link cannot be set.
    pub async fn link(self, directory: PathBuf, prepare: fn(&Path) -> io::Result<()>) -> Result<(), VolumeError> {
        let Self { pod, name, path, applies_fs_group } = self;
        let linked = blocking::call(move || {
            if fs::read_link(&path).is_ok_and(|target| target == directory) {
                return Ok(());
            }
            prepare(&directory)?;
            if applies_fs_group {
                apply_fs_group(&pod, &directory)?;
            }
            // A link exists already if a driver has mounted the volume at a different path this time.
            let _ = fs::remove_file(&path);
            symlink(directory, path)
        });
        linked.await.map_err(io::Error::other).flatten().map_err(|cause| VolumeError::Publish { volume: name, cause })
    }
}

fn apply_fs_group(pod: &core::Pod, directory: &Path) -> io::Result<()> {
    let Some(group) = security::fs_group(pod) else { return Ok(()) };
    let policy = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group_change_policy.as_deref());
    let root = fs::metadata(directory)?;
    if policy == Some("OnRootMismatch") && root.gid() == group && root.mode() & 0o2770 == 0o2770 {
        return Ok(());
    }
    // The change goes through the descriptor: another pod may replace the file with a link.
    let give = |entry: tree::DirWalkEntry| {
        if entry.metadata.is_symlink() {
            return Ok(());
        }
        let path = PathBuf::from(format!("/proc/self/fd/{}", entry.file.as_raw_fd()));
        set_ownership(&path, entry.metadata.mode() & 0o1777, READ_WRITE_MASK, Some(group)).map_err(io::Error::other)
    };
    let mut entries = tree::DirWalker::new(directory.canonicalize()?).map(|entry| entry.map_err(io::Error::other));
    let root = entries.next().transpose()?;
    entries.try_for_each(|entry| give(entry?))?;
    // Change the root last: `OnRootMismatch` takes it as proof that everything below is done.
    root.map_or(Ok(()), give)
}
