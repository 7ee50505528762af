//! Gives containers their raw block volumes. A plugin publishes such a volume as a link to its device.
//!
//! **Invariant:** a container gets one block device for each of its `volumeDevices`, and only from a PersistentVolume
//! with `volumeMode: Block`. A pod can create device files in any other volume, and Docker would grant them all.

use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use k8s_openapi::api::core::v1 as core;

use crate::runtime::{ContainerConfig, ContainerDevice, ContainerMount};
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::nested_mounts::normalize;
use crate::volumes::plugins::BoundVolume;
use crate::volumes::pod_dir::PodDir;

/// Checks that a container uses a volume as its `volumeMode` requires.
///
/// # Errors
/// Fails if the container mounts a block volume, or lists a file system as a device.
pub(super) fn check_mode(volume: &BoundVolume, container: &core::Container) -> Result<(), VolumeError> {
    let mismatch = |mode, field| Err(VolumeError::ModeMismatch { volume: volume.name.clone(), mode, field });
    if volume.is_block() && container.volume_mounts.iter().flatten().any(|mount| mount.name == volume.name) {
        return mismatch("Block", "volumeMounts");
    }
    if !volume.is_block() && container.volume_devices.iter().flatten().any(|device| device.name == volume.name) {
        return mismatch("Filesystem", "volumeDevices");
    }
    Ok(())
}

/// Returns the devices of a container whose volumes are published. `read_only` holds names of volumes. Blocks.
///
/// # Errors
/// Fails if a volume is missing or is not a block device.
pub fn devices(
    container: &core::Container,
    pod_dir: &PodDir,
    read_only: &[String],
) -> Result<Vec<ContainerDevice>, VolumeError> {
    let mut devices = Vec::new();
    for device in container.volume_devices.iter().flatten() {
        let link = pod_dir.volume(&device.name);
        let source = link.canonicalize().map_err(io_context("finding the device of", &link))?;
        if !source.metadata().map_err(io_context("reading", &source))?.file_type().is_block_device() {
            return Err(VolumeError::NotBlockDevice(source));
        }

        let permissions = if read_only.contains(&device.name) { "r" } else { "rwm" };
        devices.push(ContainerDevice {
            source: source.to_string_lossy().into_owned(),
            target: normalize(&device.device_path),
            permissions: permissions.to_owned(),
        });
    }
    Ok(devices)
}

/// Adds [`devices`] to a container's configuration.
///
/// A privileged container gets bind mounts instead (kubernetes/kubernetes#85624). It has all devices of the node, one
/// of which would win a path like `/dev/xvda`, and runc creates no device file at all if `/dev` is a volume.
pub fn apply(devices: Vec<ContainerDevice>, config: &mut ContainerConfig) {
    for device in devices {
        // A mount inside a volume could propagate to the node, and hide a device there.
        let is_in_volume = config.mounts.iter().any(|mount| Path::new(&device.target).starts_with(&mount.target));
        if config.privileged && !is_in_volume {
            let ContainerDevice { source, target, .. } = device;
            config.mounts.push(ContainerMount { source, target, read_only: false, propagation: None });
        } else {
            config.devices.push(device);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use nix::sys::stat::{Mode, SFlag, makedev, mknod};
    use serde_json::json;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn only_a_block_device_reaches_a_container() {
        let dir = tempfile::tempdir().expect("a directory");
        let pod_dir = PodDir::new(dir.path(), "u");
        fs::create_dir_all(pod_dir.volumes()).expect("created");
        let disk = dir.path().join("disk");
        mknod(&disk, SFlag::S_IFBLK, Mode::S_IRUSR, makedev(7, 0)).expect("a device file");

        for (name, source, expected) in [
            ("writable", disk.as_path(), Some("rwm")),
            ("read-only", disk.as_path(), Some("r")),
            ("directory", dir.path(), None),
            ("character", Path::new("/dev/null"), None),
            ("missing", Path::new("/dev/missing"), None),
        ] {
            symlink(source, pod_dir.volume(name)).expect("a link");
            let container = json!({"name": "c", "volumeDevices": [{"name": name, "devicePath": "/dev/xvda"}]});
            let container: core::Container = serde_json::from_value(container).expect("a container");
            let found = devices(&container, &pod_dir, &["read-only".to_owned()]).ok();
            assert_eq!(found.as_ref().map(|all| all[0].permissions.as_str()), expected, "{name}");
        }
    }

    #[test]
    fn a_privileged_container_gets_a_mount_unless_that_could_reach_the_node() {
        for (privileged, target, is_mounted) in [(false, "/osd", false), (true, "/osd", true), (true, "/dev/a", false)]
        {
            let dev =
                ContainerMount { source: "/dev".into(), target: "/dev".into(), read_only: false, propagation: None };
            let mut config = ContainerConfig { privileged, mounts: vec![dev], ..ContainerConfig::default() };
            let device = ContainerDevice { source: "/dev/sdb".into(), target: target.into(), permissions: "r".into() };
            apply(vec![device], &mut config);
            assert_eq!(config.mounts.iter().any(|mount| mount.target == target), is_mounted, "{target}");
            assert_eq!(config.devices.is_empty(), is_mounted, "{target}");
        }
    }
}
