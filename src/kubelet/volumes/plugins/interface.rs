//! The interface of a volume plugin, which follows the node service of CSI.
//!
//! Every file system reaches the containers as a host directory, so `subPath` and `fsGroup` work the same way for all.
//! **Invariant:** the pod's directory contains only a symlink to the volume, so removing a pod removes no data.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::runtime::RuntimeNamedVolume;
use crate::spec::env::ObjectSource;
use crate::spec::{podspec, security};
use crate::store::Store;
use crate::util::{blocking, tree};
use crate::volumes::error::{VolumeError, VolumeUnmountableReason};
use crate::volumes::host_files::{READ_WRITE_MASK, set_ownership};

/// The process that mounts and unmounts a volume on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mounter {
    /// The kubelet, if the volume needs a mount at all.
    Kubelet,
    /// The container runtime, when it starts and stops the pod's sandbox.
    Runtime,
    /// A CSI driver, which usually runs in a pod.
    Driver,
}

/// A pod's mount of storage that another node could use too.
pub struct RemoteMount {
    /// The mount point. Accessing it may hang.
    pub point: PathBuf,
    /// Whether the volume was detached and attached again since it was mounted.
    pub is_stale: bool,
    /// Whether its CSIDriver declares that a detach fences it, so that the guard need not be able to.
    pub is_fenced_by_detach: bool,
}

/// Provides one kind of PersistentVolume to the pods of this node. Every method may be called again at any time.
#[async_trait]
pub trait VolumePlugin: Send + Sync {
    /// Returns whether this plugin handles a PersistentVolume with this source.
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool;

    /// Returns the process that mounts this plugin's volumes.
    fn mounter(&self) -> Mounter {
        Mounter::Kubelet
    }

    /// Returns whether the plugin passes a PersistentVolume's `mountOptions` on.
    fn supports_mount_options(&self) -> bool {
        false
    }

    /// Returns whether the plugin can publish this volume as a raw block device.
    fn supports_block_mode(&self, _spec: &core::PersistentVolumeSpec) -> bool {
        false
    }

    /// Returns whether a pod may declare a volume of this plugin in its own spec, without a PersistentVolume.
    fn supports_inline_volumes(&self) -> bool {
        false
    }

    /// Prepares the node for a pod whose `hostPath` volumes the plugin's drivers may need, before they are checked.
    async fn prepare_host_paths(&self, _pod: &core::Pod) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Prepares the volume on the node before the pod's sandbox is created, like CSI's `NodeStageVolume`. Returns the
    /// runtime volume that the sandbox must keep mounted, if there is one.
    async fn stage(&self, _volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        Ok(None)
    }

    /// Makes the volume appear at `target` once the pod's sandbox runs, like CSI's `NodePublishVolume`.
    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError>;

    /// Releases what the plugin holds for a pod whose containers have stopped, like CSI's `NodeUnpublishVolume`. Every
    /// plugin is called for every pod, because the pod's object may be gone.
    async fn unpublish(&self, _pod_uid: &str) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Returns the pod's mounts of storage that another node could use too, without accessing them.
    async fn remote_mounts(&self, _pod_uid: &str) -> Result<Vec<RemoteMount>, VolumeError> {
        Ok(Vec::new())
    }

    /// Returns whether another node could mount the volume while this one is down.
    fn can_move(&self, _spec: &core::PersistentVolumeSpec) -> bool {
        false
    }

    /// Returns whether the volume's storage exists, or `None` unless the plugin creates it on this node on first use.
    async fn exists(&self, _spec: &core::PersistentVolumeSpec) -> Result<Option<bool>, VolumeError> {
        Ok(None)
    }

    /// Notes beside the storage of a volume that [`Self::exists`] which claim it belongs to.
    async fn record_owner(&self, _spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        Ok(())
    }

    /// Lists the folders of all volumes that the plugin has created, or returns `None` if it has never created one.
    async fn folders(&self) -> Result<Option<Vec<rpc::pb::VolumeFolder>>, VolumeError> {
        Ok(None)
    }

    /// Returns for how long calls to the volume's driver have had no result, or `None` if the last one had.
    fn driver_wait(&self, _spec: &core::PersistentVolumeSpec) -> Option<Duration> {
        None
    }

    /// Deletes the data of a volume that was provisioned on this node, like CSI's `DeleteVolume`.
    async fn delete(&self, _spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        Err(VolumeError::NotProvisioned)
    }
}

/// A PersistentVolume that a pod of this node uses through a claim, or an inline volume in the form of one.
pub struct BoundVolume {
    /// The pod that uses the volume.
    pub pod: Arc<core::Pod>,
    /// Name of the volume in the pod's spec.
    pub name: String,
    /// Name of the PersistentVolumeClaim, or `None` for an inline volume.
    pub claim: Option<String>,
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
    /// Looks up the storage behind one of a pod's volumes. Returns `None` for a volume that needs no plugin.
    ///
    /// # Errors
    /// Fails if the volume's claim is not bound, or the claim of an ephemeral volume is not controlled by the pod.
    pub fn resolve(store: &Store, pod: &Arc<core::Pod>, volume: &core::Volume) -> Result<Option<Self>, VolumeError> {
        let namespace = podspec::namespace(pod);
        let claim = match &volume.persistent_volume_claim {
            Some(source) => Some(source.claim_name.clone()),
            None => volume.ephemeral.as_ref().map(|_| ephemeral_claim(store, pod, &volume.name)).transpose()?,
        };
        let (metadata, spec) = match &claim {
            Some(claim) => match store.source(namespace).volume(claim) {
                Some(core::PersistentVolume { metadata, spec: Some(spec), .. }) => (metadata, spec),
                _ => return Err(VolumeError::Unbound(claim.clone())),
            },
            None if volume.csi.is_none() && volume.nfs.is_none() => return Ok(None),
            None => {
                let csi = volume.csi.as_ref().map(|source| inline_csi_source(pod, &volume.name, source));
                let spec = core::PersistentVolumeSpec { csi, nfs: volume.nfs.clone(), ..Default::default() };
                (ObjectMeta { name: Some(volume.name.clone()), ..Default::default() }, spec)
            }
        };
        let read_only = [
            volume.persistent_volume_claim.as_ref().and_then(|source| source.read_only),
            spec.csi.as_ref().and_then(|source| source.read_only),
            spec.nfs.as_ref().and_then(|source| source.read_only),
        ]
        .contains(&Some(true));
        let pod = pod.clone();
        let name = volume.name.clone();
        let node_name = store.node_name.clone();
        Ok(Some(Self { pod, name, claim, node_name, metadata, spec, read_only }))
    }

    /// Returns whether the volume is a raw block device.
    pub fn is_block(&self) -> bool {
        self.spec.volume_mode.as_deref() == Some("Block")
    }

    /// Returns the name of the field that holds the volume's source, such as `iscsi`.
    pub fn source_name(&self) -> &'static str {
        let spec = &self.spec;
        let sources = [
            ("awsElasticBlockStore", spec.aws_elastic_block_store.is_some()),
            ("azureDisk", spec.azure_disk.is_some()),
            ("azureFile", spec.azure_file.is_some()),
            ("cephfs", spec.cephfs.is_some()),
            ("cinder", spec.cinder.is_some()),
            ("csi with this driver and handle", spec.csi.is_some()),
            ("fc", spec.fc.is_some()),
            ("flexVolume", spec.flex_volume.is_some()),
            ("flocker", spec.flocker.is_some()),
            ("gcePersistentDisk", spec.gce_persistent_disk.is_some()),
            ("glusterfs", spec.glusterfs.is_some()),
            ("iscsi", spec.iscsi.is_some()),
            ("photonPersistentDisk", spec.photon_persistent_disk.is_some()),
            ("portworxVolume", spec.portworx_volume.is_some()),
            ("quobyte", spec.quobyte.is_some()),
            ("rbd", spec.rbd.is_some()),
            ("scaleIO", spec.scale_io.is_some()),
            ("storageos", spec.storageos.is_some()),
            ("vsphereVolume", spec.vsphere_volume.is_some()),
        ];
        sources.into_iter().find(|(_, is_set)| *is_set).map_or("none", |(name, _)| name)
    }

    /// Returns the error that reports why this volume cannot be mounted.
    pub fn unusable(&self, reason: VolumeUnmountableReason) -> VolumeError {
        VolumeError::Unusable { claim: self.claim.clone().unwrap_or_default(), reason }
    }
}

/// Returns the name of the claim of a generic ephemeral volume, after checking that the pod controls that claim.
fn ephemeral_claim(store: &Store, pod: &core::Pod, volume: &str) -> Result<String, VolumeError> {
    let namespace = podspec::namespace(pod);
    let pod_name = podspec::name(pod);
    let name = format!("{pod_name}-{volume}");
    let claim: core::PersistentVolumeClaim =
        store.object("persistentvolumeclaims", namespace, &name).ok_or_else(|| VolumeError::Unbound(name.clone()))?;
    let mut owners = claim.metadata.owner_references.iter().flatten();
    if owners.any(|owner| owner.controller == Some(true) && owner.uid == podspec::uid(pod)) {
        return Ok(name);
    }
    Err(VolumeError::NotOwner { claim: format!("{namespace}/{name}"), pod: format!("{namespace}/{pod_name}") })
}

/// Returns the source of an inline CSI volume, with the handle that Kubernetes derives from the pod and the name.
fn inline_csi_source(pod: &core::Pod, name: &str, source: &core::CSIVolumeSource) -> core::CSIPersistentVolumeSource {
    let digest = ring::digest::digest(&ring::digest::SHA256, format!("{}{name}", podspec::uid(pod)).as_bytes());
    let secret = source.node_publish_secret_ref.as_ref().map(|secret| core::SecretReference {
        name: Some(secret.name.clone()),
        namespace: Some(podspec::namespace(pod).to_owned()),
    });
    core::CSIPersistentVolumeSource {
        driver: source.driver.clone(),
        volume_handle: format!("csi-{}", hex::encode(digest)),
        fs_type: source.fs_type.clone(),
        read_only: source.read_only,
        volume_attributes: source.volume_attributes.clone(),
        node_publish_secret_ref: secret,
        ..Default::default()
    }
}

/// Returns the name of Kubernetes' plugin for a PersistentVolume.
pub fn plugin_name(spec: &core::PersistentVolumeSpec) -> &'static str {
    match () {
        () if spec.csi.is_some() => "kubernetes.io/csi",
        () if spec.nfs.is_some() => "kubernetes.io/nfs",
        () if spec.host_path.is_some() => "kubernetes.io/host-path",
        () => "kubernetes.io/local-volume",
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

/// Gives a volume's files to the pod's `fsGroup`, if it has one. Blocks.
///
/// # Errors
/// Fails if a file cannot be read or changed.
pub fn apply_fs_group(pod: &core::Pod, directory: &Path) -> io::Result<()> {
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
