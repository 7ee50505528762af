//! Lays out the directory that the kubelet shares with CSI drivers as Kubernetes does. The functions with IO block.
//!
//! ```text
//! <root-dir>/plugins_registry/<driver>-reg.sock                                  made by a driver
//!            plugins/kubernetes.io/csi/<driver>/<SHA-256 of the handle>/globalmount    staging path
//!            pods/<pod UID>/volumes/kubernetes.io~csi/<PersistentVolume>/mount         target path
//!            plugins/kubernetes.io/csi/volumeDevices/staging/<PersistentVolume>        the same for a block volume
//!                                                    publish/<PersistentVolume>/<pod UID>
//! ```
//! **Invariant:** nothing here is removed recursively, so no file of a volume can be deleted.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::records::{self, CsiVolumeRecord};
use super::sha256;
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::pod_dir::file_name;
use crate::volumes::subpath;

/// The directory in which drivers put their registration sockets.
pub const PLUGINS_REGISTRY: &str = "plugins_registry";
/// The file next to a staging or target path that describes the volume. Some drivers and backup tools read it.
const VOLUME_DATA: &str = "vol_data.json";
/// The directory of the staging and target paths of block volumes.
const VOLUME_DEVICES: &str = "plugins/kubernetes.io/csi/volumeDevices";
/// The number of directories from a target path up to its pod's directory.
const TARGET_PARENTS: usize = 4;
/// Serializes [`prepare`], so that the directory is not mounted twice.
static PREPARING: Mutex<()> = Mutex::new(());

/// Returns a root directory inside a node's data directory, for machines that run several nodes.
pub fn private_root_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet").join("root")
}

/// Returns the staging path of a volume.
pub fn staging_path(root: &Path, record: &CsiVolumeRecord) -> PathBuf {
    if record.is_block {
        return root.join(VOLUME_DEVICES).join("staging").join(file_name(&record.spec_name));
    }
    let driver = root.join("plugins/kubernetes.io/csi").join(file_name(&record.driver));
    driver.join(sha256(&record.handle)).join("globalmount")
}

/// Returns the target path of a volume in a pod.
pub fn target_path(root: &Path, record: &CsiVolumeRecord) -> PathBuf {
    let pod = file_name(&record.pod_uid);
    let volume = file_name(&record.spec_name);
    if record.is_block {
        return root.join(VOLUME_DEVICES).join("publish").join(volume).join(pod);
    }
    root.join("pods").join(pod).join("volumes/kubernetes.io~csi").join(volume).join("mount")
}

fn create(path: &Path) -> Result<(), VolumeError> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(path).map_err(io_context("creating", path))
}

/// Creates the directories that drivers mount, and lets mounts propagate from a driver's container to the node.
///
/// # Errors
/// Fails if a directory cannot be created or mounted.
pub fn prepare(root: &Path) -> Result<(), VolumeError> {
    let _one = PREPARING.lock();
    [PLUGINS_REGISTRY, "plugins", "pods"].iter().try_for_each(|name| create(&root.join(name)))?;
    subpath::ensure_shared(root)
}

/// Creates the parent of a staging or target path with its description, if any. The path itself is created only if
/// `creates_path`, which the specification asks for a staging path and forbids for a target path.
///
/// # Errors
/// Fails if a directory or the file cannot be written.
#[expect(clippy::disallowed_methods, reason = "the file is written again when the volume is mounted after a boot")]
pub fn create_mount_dir(path: &Path, description: Option<&str>, creates_path: bool) -> Result<(), VolumeError> {
    path.parent().map_or(Ok(()), create)?;
    if let Some(description) = description {
        let file = path.with_file_name(VOLUME_DATA);
        fs::write(&file, description).map_err(io_context("writing", &file))?;
    }
    if creates_path && !subpath::has_mounts(path)? { create(path) } else { Ok(()) }
}

/// Removes a staging or target path with its description, and then up to `parents` empty directories above it.
fn remove_mount_dir(path: &Path, parents: usize) -> Result<(), VolumeError> {
    for entry in [path.to_owned(), path.with_file_name(VOLUME_DATA)] {
        let removed = match fs::remove_dir(&entry) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => fs::remove_file(&entry),
            removed => removed,
        };
        match removed {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                tracing::warn!(path = %entry.display(), "keeping files that a CSI driver has left behind");
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_context("removing", &entry)(error)),
            _ => {}
        }
    }
    for parent in path.ancestors().skip(1).take(parents) {
        // The directory may hold another volume of the pod.
        if fs::remove_dir(parent).is_err_and(|error| error.kind() != io::ErrorKind::NotFound) {
            break;
        }
    }
    Ok(())
}

/// Removes the directories of an unmounted volume. Those of its staging path stay unless the record `is_last`.
///
/// # Errors
/// Fails if something is still mounted there.
pub fn remove_directories(record: &CsiVolumeRecord, is_last: bool) -> Result<(), VolumeError> {
    // Block volumes share the higher directories, in which another one may be creating its own.
    remove_mount_dir(&record.target_path, if record.is_block { 1 } else { TARGET_PARENTS })?;
    match &record.staging_path {
        Some(path) if is_last => remove_mount_dir(path, usize::from(!record.is_block)),
        _ => Ok(()),
    }
}

/// Unmounts all CSI volumes of a node whose containers, and therefore drivers, are gone.
///
/// # Errors
/// Fails if a volume stays mounted.
pub fn unmount_all(data_dir: &Path) -> Result<(), VolumeError> {
    let records = records::read_all(&records::directory(data_dir))?.unwrap_or_default();
    let targets = records.iter().map(|record| &record.target_path);
    for path in targets.chain(records.iter().filter_map(|record| record.staging_path.as_ref())) {
        // The path itself is not resolved: without its driver, the file system may be unable to respond.
        if let Some(parent) = path.parent() {
            subpath::unmount_below(parent)?;
        }
    }
    subpath::unmount_below(&private_root_dir(data_dir))?;
    records.iter().try_for_each(|record| remove_directories(record, true))
}
