//! The layout of a pod's directory on the node.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1 as core;

use crate::spec::podspec::uid;
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::subpath;

/// The directory on the node that holds one pod's volumes and files.
#[derive(Clone, Debug)]
pub struct PodDir(pub(super) PathBuf);

impl PodDir {
    /// Returns the directory of the pod with this UID. It is not created.
    pub fn new(data_dir: &Path, uid: &str) -> PodDir {
        PodDir(pods_dir(data_dir).join(file_name(uid)))
    }
    /// Returns the directory that contains the pod's volumes.
    pub fn volumes(&self) -> PathBuf {
        self.0.join("volumes")
    }
    /// Returns the path of one of the pod's volumes.
    pub fn volume(&self, name: &str) -> PathBuf {
        self.volumes().join(file_name(name))
    }
    /// The directory of the files that are mounted in `/etc`.
    pub fn files(&self) -> PathBuf {
        self.0.join("files")
    }
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.files().join(name)
    }
    /// Returns the number of mounts in the pod's directory.
    pub fn mount_count(&self) -> Result<usize, VolumeError> {
        let path = self.0.canonicalize().map_err(io_context("finding", &self.0))?;
        Ok(subpath::mounts_below(&path)?.len())
    }
    /// The directory of the termination logs.
    pub fn messages(&self) -> PathBuf {
        self.0.join("messages")
    }
    /// The directory of the bind mounts that are prepared for a container.
    pub fn sub_paths(&self, container: &str) -> PathBuf {
        self.0.join("subpaths").join(file_name(container))
    }
    pub(super) fn message(&self, container: &str, attempt: u32) -> PathBuf {
        self.messages().join(format!("{}_{attempt}", file_name(container)))
    }
}

/// Returns `name` if it is one ordinary path component, as every valid name and uid is, and otherwise its digest. No
/// text from an object or a container's label can therefore name another pod's directory, or the directory of all pods.
pub(super) fn file_name(name: &str) -> String {
    if name.is_empty() || name == "." || name.starts_with("..") || name.contains(['/', '\0']) {
        return format!("invalid-{}", hex::encode(ring::digest::digest(&ring::digest::SHA256, name.as_bytes())));
    }
    name.to_owned()
}

/// Returns the directory that contains the directories of all pods.
pub fn pods_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet").join("pods")
}

/// Returns the directory that contains the unpacked image volumes, one subdirectory per image ID.
pub fn images_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet").join("images")
}

/// Returns the directory that holds a pod's volumes and files.
pub fn dir_for_pod(data_dir: &Path, pod: &core::Pod) -> PodDir {
    PodDir::new(data_dir, uid(pod))
}
