//! Mounts PersistentVolumeClaims. A claim is backed by a host directory, a volume of a Docker volume driver, or a cloud
//! disk.
//!
//! The sandbox keeps a driver's volume mounted, so every claim reaches the pod's containers as a host directory, and
//! `subPath` and `fsGroup` work the same way for all.
//!
//! **Invariant:** the pod's directory contains only a symlink to the volume, so removing a pod removes no data.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::{CLOUD_DRIVER, DOCKER_DRIVER, LOCAL_DRIVER, RECLAIM};

use crate::context::KubeletContext;
use crate::runtime::RuntimeVolume;
use crate::spec::env::PodObjectSource;
use crate::spec::{podspec, security};
use crate::util::{blocking, tree};
use crate::volumes;
use crate::volumes::cloud_disk::AttachedDisk;

/// Interval at which a volume's removal is repeated until the masters drop the volume from the assignment.
const RECLAIM_RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(5);
/// The number of volumes that are removed at the same time.
const MAX_CONCURRENT_RECLAIMS: usize = 8;

enum PersistentVolumeLocation {
    Directory(core::HostPathVolumeSource),
    /// A directory created by the local provisioner, identified by its name in `provisioned`.
    Provisioned(String),
    RuntimeVolume(RuntimeVolume),
    Disk(AttachedDisk),
}

impl PersistentVolumeLocation {
    fn from_csi(csi: core::CSIPersistentVolumeSource) -> Option<Self> {
        let (name, mut options) = (csi.volume_handle, csi.volume_attributes.unwrap_or_default());
        match csi.driver.as_str() {
            DOCKER_DRIVER => {
                Some(Self::RuntimeVolume(RuntimeVolume { name, driver: options.remove("driver"), options }))
            }
            LOCAL_DRIVER if objects::names::subdomain(&name).is_empty() => Some(Self::Provisioned(name)),
            _ => None,
        }
    }
}

/// Returns the directory that holds the dynamically provisioned local volumes.
pub fn provisioned(data_dir: &Path) -> PathBuf {
    data_dir.join("volumes")
}

/// Deletes the data of the PersistentVolumes that the masters have labelled for reclaim on this node, and reports each
/// deletion.
pub async fn reclaim(shared: Arc<KubeletContext>, node_uid: String, shutdown: tokio_util::sync::CancellationToken) {
    loop {
        let all = shared.objects_of("persistentvolumes");
        let all =
            all.iter().filter_map(|object| serde_json::from_str::<core::PersistentVolume>(object.json.get()).ok());
        let to_reclaim = Vec::from_iter(all.filter(|core::PersistentVolume { metadata, .. }| {
            metadata.deletion_timestamp.is_some()
                && metadata.labels.as_ref().and_then(|labels| labels.get(RECLAIM)) == Some(&node_uid)
        }));
        // Each removal is reported when it ends, so a volume with many files does not hold up the others.
        let (node, node_uid) = (&shared, &node_uid);
        let removals = futures::stream::iter(to_reclaim.clone()).for_each_concurrent(
            MAX_CONCURRENT_RECLAIMS,
            |volume| async move {
                match remove(node, volume.spec.and_then(|spec| PersistentVolumeLocation::from_csi(spec.csi?))).await {
                    Ok(()) => node.outbox.push_volume_removed(volume.metadata.uid.unwrap_or_default()),
                    Err(reason) => {
                        let message = format!("volume {}: {reason}", volume.metadata.name.unwrap_or_default());
                        node.recorder.record_node_event(node_uid, "Warning", "VolumeFailedDelete", &message);
                    }
                }
            },
        );
        removals.await;
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = shared.volumes_changed.notified() => {}
            () = tokio::time::sleep(RECLAIM_RETRY_INTERVAL), if !to_reclaim.is_empty() => {}
        }
    }
}

async fn remove(shared: &KubeletContext, location: Option<PersistentVolumeLocation>) -> io::Result<()> {
    match location {
        Some(PersistentVolumeLocation::RuntimeVolume(volume)) => {
            shared.runtime.remove_volume(&volume.name).await.map_err(io::Error::other)
        }
        Some(PersistentVolumeLocation::Provisioned(name)) => {
            let directory = provisioned(&shared.data_dir).join(name);
            blocking::call(move || tree::remove(&directory)).await.map_err(io::Error::other)?
        }
        _ => Err(io::Error::other("the volume does not belong to a driver of hactl")),
    }
}

/// The storage that backs a PersistentVolumeClaim on this node.
pub struct ClaimVolume {
    location: PersistentVolumeLocation,
    /// Whether the claim or its volume requires a read-only mount.
    pub read_only: bool,
    /// Whether `fsGroup` is applied. As in Kubernetes, `hostPath` and read-only volumes keep their ownership.
    applies_fs_group: bool,
}

impl ClaimVolume {
    /// Resolves a claim to the storage of its bound PersistentVolume.
    ///
    /// # Errors
    /// Returns the reason why the claim cannot be mounted, which may be temporary.
    pub fn resolve(
        claim: &core::PersistentVolumeClaimVolumeSource,
        source: &dyn PodObjectSource,
    ) -> Result<Self, String> {
        let name = &claim.claim_name;
        let core::PersistentVolume { metadata, spec, .. } = source.volume(name).unwrap_or_default();
        let spec = spec.ok_or_else(|| format!("persistentvolumeclaim {name:?} does not exist or is not bound"))?;
        let unusable = |reason: &str| Err(format!("the volume of persistentvolumeclaim {name:?} {reason}"));
        if spec.volume_mode.as_deref() == Some("Block") {
            return unusable("has volumeMode Block, which cannot be mounted");
        }
        if spec.mount_options.is_some_and(|options| !options.is_empty()) {
            return unusable("has mountOptions; put the options of a Docker volume in csi.volumeAttributes");
        }
        let read_only =
            claim.read_only == Some(true) || spec.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true));
        let takes_fs_group = spec.host_path.is_none() && !read_only;
        let location = match (spec.host_path, spec.local, spec.csi) {
            (Some(host), ..) => PersistentVolumeLocation::Directory(host),
            (_, Some(local), _) => PersistentVolumeLocation::Directory(core::HostPathVolumeSource {
                path: local.path,
                type_: Some("Directory".into()),
            }),
            (.., Some(csi)) if csi.driver == CLOUD_DRIVER => match AttachedDisk::find(&metadata, source.node_name()) {
                Some(disk) => PersistentVolumeLocation::Disk(disk),
                None => return unusable("is not attached to this node yet"),
            },
            (.., csi) => match csi.and_then(PersistentVolumeLocation::from_csi) {
                Some(location) => location,
                None => {
                    return unusable(&format!(
                        "is none of local, hostPath and csi of {LOCAL_DRIVER} or {DOCKER_DRIVER}"
                    ));
                }
            },
        };
        Ok(Self { location, read_only, applies_fs_group: takes_fs_group })
    }

    /// Checks a host path, or formats a blank cloud disk. Blocks.
    ///
    /// # Errors
    /// Returns the reason why the volume cannot be mounted.
    pub fn prepare(&self) -> Result<(), String> {
        match &self.location {
            PersistentVolumeLocation::Directory(directory) => volumes::prepare_host_path(directory),
            PersistentVolumeLocation::Disk(disk) => disk.prepare(),
            PersistentVolumeLocation::Provisioned(_) | PersistentVolumeLocation::RuntimeVolume(_) => Ok(()),
        }
    }
}

/// Resolves all claims of a pod, and returns each with the name of its pod volume.
pub fn resolve_claims(pod: &core::Pod, source: &dyn PodObjectSource) -> Result<Vec<(String, ClaimVolume)>, String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = volumes.filter_map(|volume| Some((volume.name.clone(), volume.persistent_volume_claim.as_ref()?)));
    claims.map(|(name, claim)| Ok((name, ClaimVolume::resolve(claim, source)?))).collect()
}

/// Returns the container runtime volumes that the pod's sandbox must keep mounted.
pub fn sandbox_volumes(pod: &core::Pod, source: &dyn PodObjectSource) -> Result<Vec<RuntimeVolume>, String> {
    let places = resolve_claims(pod, source)?.into_iter().map(|(_, backing)| backing.location);
    let volumes = places.filter_map(|location| match location {
        PersistentVolumeLocation::RuntimeVolume(volume) => Some(volume),
        PersistentVolumeLocation::Disk(disk) => Some(disk.volume()),
        PersistentVolumeLocation::Directory(_) | PersistentVolumeLocation::Provisioned(_) => None,
    });
    Ok(volumes.collect())
}

/// Links each claim into the volume directory of a pod whose sandbox is running. Returns the names of the read-only
/// volumes.
pub async fn attach(shared: &KubeletContext, pod: &Arc<core::Pod>) -> Result<Vec<String>, String> {
    let mut read_only = Vec::new();
    let all = resolve_claims(pod, &shared.source(podspec::namespace(pod)))?;
    for (name, backing) in all {
        let is_provisioned = matches!(backing.location, PersistentVolumeLocation::Provisioned(_));
        let directory = match backing.location {
            PersistentVolumeLocation::Provisioned(name) => provisioned(&shared.data_dir).join(name),
            PersistentVolumeLocation::Directory(directory) => PathBuf::from(directory.path),
            PersistentVolumeLocation::Disk(disk) => {
                crate::volumes::cloud_disk::refresh_disks_in_use(shared).await;
                shared.runtime.volume_path(&disk.volume().name).await.map_err(|error| error.to_string())?
            }
            PersistentVolumeLocation::RuntimeVolume(volume) => {
                shared.runtime.volume_path(&volume.name).await.map_err(|error| error.to_string())?
            }
        };
        let (pod, link) = (pod.clone(), volumes::dir_for_pod(&shared.data_dir, pod).volume(&name));
        let linked = blocking::call(move || {
            if fs::read_link(&link).is_ok_and(|target| target == directory) {
                return Ok(());
            }
            if is_provisioned && !fs::exists(&directory)? {
                fs::create_dir_all(&directory)?;
                // Writable for any user that the pod runs as. The data directory's permissions keep host users out.
                fs::set_permissions(&directory, fs::Permissions::from_mode(0o777))?;
            }
            if backing.applies_fs_group {
                apply_fs_group(&pod, &directory)?;
            }
            // A link exists already if a driver has mounted the volume at a different path this time.
            let _ = fs::remove_file(&link);
            symlink(directory, link)
        });
        linked
            .await
            .map_err(io::Error::other)
            .flatten()
            .map_err(|error| format!("cannot prepare volume {name:?}: {error}"))?;
        read_only.extend(backing.read_only.then_some(name));
    }
    Ok(read_only)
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
        volumes::set_ownership(&path, entry.metadata.mode() & 0o1777, volumes::READ_WRITE_MASK, Some(group))
            .map_err(io::Error::other)
    };
    let mut entries = tree::DirWalker::new(directory.canonicalize()?).map(|entry| entry.map_err(io::Error::other));
    let root = entries.next().transpose()?;
    entries.try_for_each(|entry| give(entry?))?;
    // Change the root last: `OnRootMismatch` takes it as proof that everything below is done.
    root.map_or(Ok(()), give)
}
