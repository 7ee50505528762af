//! The plugin for dynamically provisioned volumes, which are directories in the node's data directory.
//!
//! A file beside each directory names its claim, in case the masters lose it. Inside, it would be the pod's to change.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;
use objects::kinds::LOCAL_DRIVER;
use objects::typed::text;
use rpc::pb;

use super::interface::{BoundVolume, VolumePlugin, VolumePublishTarget, has_driver, volume_handle};
use crate::util::blocking;
use crate::volumes::deleted::{self, Folder};
use crate::volumes::error::VolumeError;

/// Returns the directory that holds the dynamically provisioned local volumes.
pub fn provisioned(data_dir: &Path) -> PathBuf {
    data_dir.join("volumes")
}

/// Creates the directory of a local volume at its first use, and sets it aside when the volume is deleted.
pub struct LocalProvisionerPlugin {
    /// The directory that holds one directory for each volume.
    pub root: PathBuf,
}

fn list_folders(root: &Path) -> io::Result<Option<Vec<pb::VolumeFolder>>> {
    let entries = match fs::read_dir(root) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    let mut folders = Vec::new();
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let kept = name.strip_suffix(deleted::SUFFIX);
        let name = kept.unwrap_or(&name);
        if objects::names::subdomain(name).is_empty() && !entry.file_type()?.is_file() {
            let folder = Folder::new(root, name);
            // A folder whose pod has not run under this release has no such file.
            let claim = fs::read_to_string(folder.owner_file()).unwrap_or_default().trim().to_owned();
            let deleted_at = kept.map(|_| folder.deleted_at().unwrap_or_else(rpc::pki::unix_now));
            folders.push(pb::VolumeFolder { name: name.to_owned(), claim, deleted_at });
        }
    }
    folders.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(Some(folders))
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
        let folder = Folder::new(&self.root, volume_handle(&volume.spec));
        let directory = folder.path();
        blocking::call(move || folder.take_back()).await??;
        // A link that has outlived the directory would prevent its creation, after the user has accepted the loss.
        let link = target.path.clone();
        blocking::call(move || if link.is_symlink() && !fs::exists(&link)? { fs::remove_file(link) } else { Ok(()) })
            .await??;
        target.link(directory, create).await
    }

    async fn exists(&self, spec: &core::PersistentVolumeSpec) -> Result<Option<bool>, VolumeError> {
        let folder = Folder::new(&self.root, volume_handle(spec));
        Ok(Some(blocking::call(move || folder.has_data()).await??))
    }

    async fn record_owner(&self, spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        let Some(claim) = &spec.claim_ref else { return Ok(()) };
        let owner = format!("{}/{}\n", text(&claim.namespace), text(&claim.name));
        let file = Folder::new(&self.root, volume_handle(spec)).owner_file();
        let record = move || {
            if fs::read(&file).is_ok_and(|known| known == owner.as_bytes()) {
                return Ok(());
            }
            base::fs::replace(&file, owner, 0o644)
        };
        Ok(blocking::call(record).await??)
    }

    async fn folders(&self) -> Result<Option<Vec<pb::VolumeFolder>>, VolumeError> {
        let root = self.root.clone();
        Ok(blocking::call(move || list_folders(&root)).await??)
    }

    async fn delete(&self, spec: &core::PersistentVolumeSpec) -> Result<(), VolumeError> {
        let folder = Folder::new(&self.root, volume_handle(spec));
        Ok(blocking::call(move || folder.set_aside()).await??)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn a_folder_names_its_claim_also_after_its_deletion() {
        let dir = tempfile::tempdir().expect("a directory");
        let plugin = LocalProvisionerPlugin { root: provisioned(dir.path()) };
        assert_eq!(plugin.folders().await.expect("listed"), None);

        for name in ["pvc-1", "pvc-2", "lost+found"] {
            fs::create_dir_all(plugin.root.join(name)).expect("created");
        }
        let spec = json!({"csi": {"driver": LOCAL_DRIVER, "volumeHandle": "pvc-1"},
            "claimRef": {"namespace": "shop", "name": "data"}});
        let spec = serde_json::from_value(spec).expect("a spec");
        plugin.record_owner(&spec).await.expect("recorded");
        let folder =
            |name: &str, claim: &str| pb::VolumeFolder { name: name.into(), claim: claim.into(), deleted_at: None };
        assert_eq!(
            plugin.folders().await.expect("listed"),
            Some(vec![folder("pvc-1", "shop/data"), folder("pvc-2", "")])
        );

        plugin.delete(&spec).await.expect("deleted");
        let kept = plugin.folders().await.expect("listed").expect("folders").remove(0);
        assert!(kept.deleted_at.is_some() && kept.claim == "shop/data" && !plugin.root.join("pvc-1").exists());
    }
}
