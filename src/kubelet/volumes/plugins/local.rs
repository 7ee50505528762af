//! The plugin for dynamically provisioned volumes, which are directories in the node's data directory.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::LOCAL_DRIVER;

use super::interface::{BoundVolume, VolumePlugin, VolumePublishTarget, has_driver, volume_handle};
use crate::util::{blocking, tree};
use crate::volumes::error::VolumeError;

/// Returns the directory that holds the dynamically provisioned local volumes.
pub fn provisioned(data_dir: &Path) -> PathBuf {
    data_dir.join("volumes")
}

/// Creates the directory of a local volume at its first use, and deletes it with the volume.
pub struct LocalProvisionerPlugin {
    /// The directory that holds one directory for each volume.
    pub root: PathBuf,
}

fn create(directory: &Path) -> io::Result<()> {
    if fs::exists(directory)? {
        return Ok(());
    }
    // Durable, because the masters record that it exists.
    base::fs::create_dirs(directory, 0o777)?;
    // Writable for any user that the pod runs as. The data directory's permissions keep host users out.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o777))?;
    base::fs::sync(directory)
}

#[async_trait]
impl VolumePlugin for LocalProvisionerPlugin {
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool {
        // A handle that is not a valid name could lead out of the root.
        has_driver(spec, LOCAL_DRIVER) && objects::names::subdomain(volume_handle(spec)).is_empty()
    }

    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError> {
        let directory = self.root.join(volume_handle(&volume.spec));
        // A link that has outlived the directory would prevent its creation, after the user has accepted the loss.
        let link = target.path.clone();
        blocking::call(move || if link.is_symlink() && !fs::exists(&link)? { fs::remove_file(link) } else { Ok(()) })
            .await??;
        target.link(directory, create).await
    }

    async fn exists(&self, spec: &core::PersistentVolumeSpec) -> Result<Option<bool>, VolumeError> {
        let directory = self.root.join(volume_handle(spec));
        Ok(Some(blocking::call(move || fs::exists(directory)).await??))
    }

    async fn delete(&self, spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        let directory = self.root.join(volume_handle(spec));
        Ok(blocking::call(move || tree::remove(&directory)).await??)
    }
}
