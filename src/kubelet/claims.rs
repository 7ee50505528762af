//! PersistentVolumeClaims on a node: a directory of the machine, a volume of one of Docker's drivers, or a disk of the cloud.
//!
//! The sandbox holds a driver's volume mounted; so every claim is a directory of the machine to the pod's containers, and
//! `subPath` and `fsGroup` are the same for all. **Invariant:** a pod has only a link to it: no data goes with the pod.

use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::{CLOUD_DRIVER, DOCKER_DRIVER, LOCAL_DRIVER, RECLAIM};

use crate::disks::Disk;
use crate::env::Source;
use crate::runtime::Volume;
use crate::shared::Shared;
use crate::{blocking, podspec, security, tree, volumes};

/// Until the masters have taken a reclaimed volume out of the assignment.
const RECLAIM_AGAIN: std::time::Duration = std::time::Duration::from_secs(5);
/// The number of volumes that are removed at the same time.
const RECLAIMS_MAX: usize = 8;

enum Place {
    Directory(core::HostPathVolumeSource),
    /// By its name in [`provisioned`].
    Provisioned(String),
    Engine(Volume),
    Disk(Disk),
}

impl Place {
    fn of_driver(csi: core::CSIPersistentVolumeSource) -> Option<Self> {
        let (name, mut options) = (csi.volume_handle, csi.volume_attributes.unwrap_or_default());
        match csi.driver.as_str() {
            DOCKER_DRIVER => Some(Self::Engine(Volume { name, driver: options.remove("driver"), options })),
            LOCAL_DRIVER if objects::names::subdomain(&name).is_empty() => Some(Self::Provisioned(name)),
            _ => None,
        }
    }
}

/// The folder of the directories that were made for claims.
pub fn provisioned(data_dir: &Path) -> PathBuf {
    data_dir.join("volumes")
}

/// Removes the data of the volumes that the masters have labelled for this node, and tells them.
pub async fn reclaim(shared: Arc<Shared>, node_uid: String, shutdown: tokio_util::sync::CancellationToken) {
    loop {
        let all = shared.objects_of("persistentvolumes");
        let all =
            all.iter().filter_map(|object| serde_json::from_str::<core::PersistentVolume>(object.json.get()).ok());
        let doomed = Vec::from_iter(all.filter(|core::PersistentVolume { metadata, .. }| {
            metadata.deletion_timestamp.is_some()
                && metadata.labels.as_ref().and_then(|labels| labels.get(RECLAIM)) == Some(&node_uid)
        }));
        // Each removal is reported when it ends, so a volume with many files does not hold up the others.
        let (node, node_uid) = (&shared, &node_uid);
        let removals = futures::stream::iter(doomed.clone()).for_each_concurrent(RECLAIMS_MAX, |volume| async move {
            match remove(node, volume.spec.and_then(|spec| Place::of_driver(spec.csi?))).await {
                Ok(()) => node.outbox.volume_gone(volume.metadata.uid.unwrap_or_default()),
                Err(why) => {
                    let message = format!("volume {}: {why}", volume.metadata.name.unwrap_or_default());
                    node.recorder.node(node_uid, "Warning", "VolumeFailedDelete", &message);
                }
            }
        });
        removals.await;
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = shared.volumes_changed.notified() => {}
            () = tokio::time::sleep(RECLAIM_AGAIN), if !doomed.is_empty() => {}
        }
    }
}

async fn remove(shared: &Shared, place: Option<Place>) -> io::Result<()> {
    match place {
        Some(Place::Engine(volume)) => shared.runtime.remove_volume(&volume.name).await.map_err(io::Error::other),
        Some(Place::Provisioned(name)) => {
            let directory = provisioned(&shared.data_dir).join(name);
            blocking::call(move || tree::remove(&directory)).await.map_err(io::Error::other)?
        }
        _ => Err(io::Error::other("it is of no driver of hactl's")),
    }
}

/// What stands behind a claim.
pub struct Backing {
    place: Place,
    pub read_only: bool,
    /// As in Kubernetes, what is the host's stays so.
    takes_fs_group: bool,
}

impl Backing {
    /// # Errors
    /// Why the claim cannot be mounted, yet or at all.
    pub fn of(claim: &core::PersistentVolumeClaimVolumeSource, source: &dyn Source) -> Result<Self, String> {
        let name = &claim.claim_name;
        let core::PersistentVolume { metadata, spec, .. } = source.volume(name).unwrap_or_default();
        let spec = spec.ok_or_else(|| format!("persistentvolumeclaim {name:?} is not there, or not bound"))?;
        let unusable = |why: &str| Err(format!("the volume of persistentvolumeclaim {name:?} {why}"));
        if spec.volume_mode.as_deref() == Some("Block") {
            return unusable("has volumeMode Block, which cannot be mounted");
        }
        if spec.mount_options.is_some_and(|options| !options.is_empty()) {
            return unusable("has mountOptions; those of a Docker volume stand in csi.volumeAttributes");
        }
        let read_only =
            claim.read_only == Some(true) || spec.csi.as_ref().is_some_and(|csi| csi.read_only == Some(true));
        let takes_fs_group = spec.host_path.is_none() && !read_only;
        let place = match (spec.host_path, spec.local, spec.csi) {
            (Some(host), ..) => Place::Directory(host),
            (_, Some(local), _) => {
                Place::Directory(core::HostPathVolumeSource { path: local.path, type_: Some("Directory".into()) })
            }
            (.., Some(csi)) if csi.driver == CLOUD_DRIVER => match Disk::of(&metadata, source.node_name()) {
                Some(disk) => Place::Disk(disk),
                None => return unusable("is not attached to this node yet"),
            },
            (.., csi) => match csi.and_then(Place::of_driver) {
                Some(place) => place,
                None => {
                    return unusable(&format!(
                        "is none of local, hostPath and csi of {LOCAL_DRIVER} or {DOCKER_DRIVER}"
                    ));
                }
            },
        };
        Ok(Self { place, read_only, takes_fs_group })
    }

    /// Blocking.
    pub fn prepare(&self) -> Result<(), String> {
        match &self.place {
            Place::Directory(directory) => volumes::host_path(directory),
            Place::Disk(disk) => disk.prepare(),
            Place::Provisioned(_) | Place::Engine(_) => Ok(()),
        }
    }
}

/// By the name of the pod's volume.
pub fn backings(pod: &core::Pod, source: &dyn Source) -> Result<Vec<(String, Backing)>, String> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = volumes.filter_map(|volume| Some((volume.name.clone(), volume.persistent_volume_claim.as_ref()?)));
    claims.map(|(name, claim)| Ok((name, Backing::of(claim, source)?))).collect()
}

/// What the pod's sandbox is to hold mounted.
pub fn of_engine(pod: &core::Pod, source: &dyn Source) -> Result<Vec<Volume>, String> {
    let places = backings(pod, source)?.into_iter().map(|(_, backing)| backing.place);
    let volumes = places.filter_map(|place| match place {
        Place::Engine(volume) => Some(volume),
        Place::Disk(disk) => Some(disk.volume()),
        Place::Directory(_) | Place::Provisioned(_) => None,
    });
    Ok(volumes.collect())
}

/// Links every claim of a pod whose sandbox runs among its volumes; the names of those that are only to be read.
pub async fn attach(shared: &Shared, pod: &Arc<core::Pod>) -> Result<Vec<String>, String> {
    let mut read_only = Vec::new();
    let all = backings(pod, &shared.source(podspec::namespace(pod)))?;
    for (name, backing) in all {
        let is_provisioned = matches!(backing.place, Place::Provisioned(_));
        let directory = match backing.place {
            Place::Provisioned(name) => provisioned(&shared.data_dir).join(name),
            Place::Directory(directory) => PathBuf::from(directory.path),
            Place::Disk(disk) => {
                crate::disks::look(shared).await;
                shared.runtime.volume_path(&disk.volume().name).await.map_err(|error| error.to_string())?
            }
            Place::Engine(volume) => {
                shared.runtime.volume_path(&volume.name).await.map_err(|error| error.to_string())?
            }
        };
        let (pod, link) = (pod.clone(), volumes::home(&shared.data_dir, pod).volume(&name));
        let linked = blocking::call(move || {
            if fs::read_link(&link).is_ok_and(|target| target == directory) {
                return Ok(());
            }
            if is_provisioned && !fs::exists(&directory)? {
                fs::create_dir_all(&directory)?;
                // For whichever user the pod runs as; the data dir keeps the machine's own out.
                fs::set_permissions(&directory, fs::Permissions::from_mode(0o777))?;
            }
            if backing.takes_fs_group {
                give_to_fs_group(&pod, &directory)?;
            }
            // There is one where a driver has mounted it elsewhere this time.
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

fn give_to_fs_group(pod: &core::Pod, directory: &Path) -> io::Result<()> {
    let Some(group) = security::fs_group(pod) else { return Ok(()) };
    let policy = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group_change_policy.as_deref());
    let root = fs::metadata(directory)?;
    if policy == Some("OnRootMismatch") && root.gid() == group && root.mode() & 0o2770 == 0o2770 {
        return Ok(());
    }
    // The change goes through the descriptor: another pod may replace the file with a link.
    let give = |entry: tree::Entry| {
        if entry.metadata.is_symlink() {
            return Ok(());
        }
        let path = PathBuf::from(format!("/proc/self/fd/{}", entry.file.as_raw_fd()));
        volumes::give(&path, entry.metadata.mode() & 0o1777, volumes::WRITABLE, Some(group)).map_err(io::Error::other)
    };
    let mut entries = tree::Walk::new(directory.canonicalize()?).map(|entry| entry.map_err(io::Error::other));
    let root = entries.next().transpose()?;
    entries.try_for_each(|entry| give(entry?))?;
    // Last: it says that all below it is done.
    root.map_or(Ok(()), give)
}
