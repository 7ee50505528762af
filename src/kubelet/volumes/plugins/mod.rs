//! The plugins that provide the storage behind PersistentVolumeClaims and inline `csi` and `nfs` volumes.

pub(crate) mod cloud_disk;
mod host_path;
pub(super) mod interface;
pub(crate) mod local;
pub(crate) mod nfs;
mod runtime_volume;

use std::path::Path;

use cloud_disk::{CloudDiskPlugin, MountedCloudDisks};
pub use interface::{
    BoundVolume, Mounter, RemoteMount, VolumePlugin, VolumePublishTarget, apply_fs_group, plugin_name,
};
pub use local::provisioned;

use crate::runtime::ContainerRuntimeServices;

/// Returns the volume plugins of a node. The first one that supports a PersistentVolume handles it.
pub fn all(
    data_dir: &Path,
    services: &ContainerRuntimeServices,
    disks: MountedCloudDisks,
    csi: impl VolumePlugin + 'static,
) -> Vec<Box<dyn VolumePlugin>> {
    let volumes = &services.volumes;
    let driver = services.runtime.profile().volume_driver;
    vec![
        Box::new(host_path::HostPathPlugin),
        Box::new(local::LocalProvisionerPlugin { root: provisioned(data_dir) }),
        Box::new(runtime_volume::RuntimeVolumePlugin { volumes: volumes.clone(), driver }),
        Box::new(CloudDiskPlugin { volumes: volumes.clone(), disks }),
        Box::new(nfs::NfsPlugin::new(data_dir)),
        Box::new(csi),
    ]
}
