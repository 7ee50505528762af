//! The files in `/etc` that the containers of a pod share. All functions block.
//!
//! As on a Kubernetes node, `resolv.conf` belongs to the sandbox, so a sidecar can point it to its own name server.
//! `hosts` is restored whenever a container starts.
//!
//! **Invariant:** a file keeps its inode while a sandbox runs, because running containers mount it.

use std::fs;

use k8s_openapi::api::core::v1 as core;

use super::atomic_writer::is_damaged;
use super::error::{VolumeError, io_context};
use super::pod_dir::PodDir;
use super::{bind, write_file};
use crate::runtime::ContainerMount;
use crate::util::tree;

const HOSTS: &str = "hosts";
const RESOLV_CONF: &str = "resolv.conf";

/// The generated contents of a pod's files. `None` leaves a file to the container runtime.
#[derive(Debug, Default)]
pub struct EtcFiles {
    /// The contents of `/etc/hosts`.
    pub hosts: Option<String>,
    /// The contents of `/etc/resolv.conf`, unless the sandbox already has that file.
    pub resolv_conf: Option<String>,
}

impl EtcFiles {
    /// Restores the pod's `hosts` file, and returns its mount.
    pub(super) fn mount_hosts(&self, pod_dir: &PodDir) -> Result<Option<ContainerMount>, VolumeError> {
        let Some(text) = &self.hosts else { return Ok(None) };
        let path = pod_dir.file(HOSTS);
        // A write empties the file for a moment, also in the containers that already run.
        let is_intact = matches!(is_damaged(&path, text.as_bytes()), Ok(false));
        if !is_intact {
            write_file(&path, text.as_bytes(), 0o644)?;
        }
        Ok(Some(bind(&path, "/etc/hosts")))
    }

    /// Creates the sandbox's `resolv.conf` unless it exists, and returns its mount. As with containerd, it is read-only
    /// if the container's root file system is.
    #[expect(clippy::disallowed_methods, reason = "a power cut ends the sandbox, and the next gets a new file")]
    pub(super) fn mount_resolv_conf(
        &self,
        container: &core::Container,
        pod_dir: &PodDir,
    ) -> Result<Option<ContainerMount>, VolumeError> {
        let path = pod_dir.file(RESOLV_CONF);
        if !path.try_exists().map_err(io_context("finding", &path))? {
            let Some(text) = &self.resolv_conf else { return Ok(None) };
            // A full disk must not leave an empty file, which would stay.
            let new = path.with_extension("new");
            write_file(&new, text.as_bytes(), 0o644)?;
            fs::rename(&new, &path).map_err(io_context("creating", &path))?;
        }

        let context = container.security_context.as_ref();
        let read_only = context.is_some_and(|context| context.read_only_root_filesystem == Some(true));
        Ok(Some(ContainerMount { read_only, ..bind(&path, "/etc/resolv.conf") }))
    }
}

/// Removes the `resolv.conf` of the pod's previous sandbox.
pub(super) fn reset(pod_dir: &PodDir) -> Result<(), VolumeError> {
    let path = pod_dir.file(RESOLV_CONF);
    tree::remove(&path).map_err(io_context("removing", &path))
}
