//! The plugin for `nfs` volumes, which it mounts with mount(8), once for each pod.
//!
//! **Invariants:** the mount points are outside the pod's directory and are removed only with `rmdir`. A server that
//! does not respond blocks only child processes, which are killed after a timeout.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use async_trait::async_trait;
use k8s_openapi::api::core::v1 as core;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;

use super::interface::{BoundVolume, RemoteMount, VolumePlugin, VolumePublishTarget};
use crate::fencing::lease::needs_lease;
use crate::runtime::RuntimeNamedVolume;
use crate::spec::podspec;
use crate::util::blocking;
use crate::util::message::truncated;
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::host_files::children;
use crate::volumes::pod_dir::file_name;
use crate::volumes::subpath;

/// Timeout for mounting a volume.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The places where mount(8) looks for its helper.
const HELPER_PATHS: [&str; 3] = ["/sbin/mount.nfs", "/sbin/fs.d/mount.nfs", "/sbin/fs/mount.nfs"];

/// The reason why an NFS volume cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum NfsError {
    /// mount(8) cannot be started.
    #[error("cannot run mount: {cause}")]
    Spawn { cause: io::Error },
    /// mount(8) has failed. `hint` names what the node lacks, if that is known.
    #[error("mount failed: {output}{hint}")]
    Failed { output: String, hint: &'static str },
    /// mount(8) was killed because it did not end in time.
    #[error("mount did not finish within {seconds} seconds: the NFS server does not respond")]
    Timeout { seconds: u64 },
}

impl From<NfsError> for VolumeError {
    fn from(error: NfsError) -> Self {
        Self::Plugin(Box::new(error))
    }
}

/// Mounts NFS exports for pods. The upstream counterpart is `pkg/volume/nfs`.
pub struct NfsPlugin {
    /// The directory that holds a mount point `<pod UID>/<volume name>` for each volume.
    root: PathBuf,
    /// The program that mounts, and the arguments that precede those of mount(8).
    mount_command: (&'static str, Vec<OsString>),
    timeout: Duration,
}

fn root(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet").join("nfs")
}

impl NfsPlugin {
    /// Creates the plugin of the node with this data directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { root: root(data_dir), mount_command: ("mount", Vec::new()), timeout: COMMAND_TIMEOUT }
    }

    /// Mounts the volume unless it is mounted already. Returns the mount point.
    async fn mount(&self, volume: &BoundVolume) -> Result<PathBuf, VolumeError> {
        let point = self.root.join(file_name(podspec::uid(&volume.pod))).join(file_name(&volume.name));
        let path = point.clone();
        let is_mounted = blocking::call(move || match subpath::has_mounts(&path)? {
            true => Ok(true),
            false => fs::create_dir_all(&path).map(|()| false).map_err(io_context("creating", &path)),
        });
        if is_mounted.await?? {
            return Ok(point);
        }
        let (program, leading) = &self.mount_command;
        let mounted = self.run(command(program).args(leading).args(arguments(volume)).arg(&point)).await;
        match mounted {
            Err(NfsError::Failed { output, .. }) => {
                Err(NfsError::Failed { output, hint: blocking::call(missing_support).await? }.into())
            }
            other => Ok(other.map(|()| point)?),
        }
    }

    async fn run(&self, command: &mut Command) -> Result<(), NfsError> {
        let child = command.spawn().map_err(|cause| NfsError::Spawn { cause })?;
        let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
        let mut ended = std::pin::pin!(child.wait_with_output());
        let Ok(output) = tokio::time::timeout(self.timeout, &mut ended).await else {
            // The helper is a child of mount(8), and could otherwise mount the volume after its pod is gone.
            if let Some(Err(error)) = group.map(|group| killpg(group, Signal::SIGKILL)) {
                tracing::warn!(%error, "failed to kill a program that waits for an NFS server");
            }
            return Err(NfsError::Timeout { seconds: self.timeout.as_secs() });
        };
        let output = output.map_err(|cause| NfsError::Spawn { cause })?;
        if output.status.success() {
            return Ok(());
        }
        let text = String::from_utf8_lossy(&output.stderr);
        Err(NfsError::Failed { output: format!("{}: {}", output.status, truncated(text.trim())), hint: "" })
    }
}

/// Prepares to run `program` in a process group of its own.
#[expect(clippy::disallowed_methods, reason = "a timeout must kill the whole process group")]
fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).process_group(0).kill_on_drop(true);
    command
}

/// Returns a volume's mount options. An NFS mount that may be fenced gets a superblock of its own, which the mounts of
/// one export would otherwise share.
pub fn mount_options(volume: &BoundVolume) -> Vec<String> {
    let mounts_nfs = |source: &core::CSIPersistentVolumeSource| {
        source.driver == "nfs.csi.k8s.io" || matches!(source.fs_type.as_deref(), Some("nfs" | "nfs4"))
    };
    let is_nfs = volume.spec.nfs.is_some() || volume.spec.csi.as_ref().is_some_and(mounts_nfs);
    let mut options = volume.spec.mount_options.clone().unwrap_or_default();
    if is_nfs && !volume.read_only && needs_lease(&volume.pod) {
        options.push("nosharecache".to_owned());
    }
    options
}

/// Returns the arguments of mount(8) that precede the mount point.
fn arguments(volume: &BoundVolume) -> Vec<String> {
    let core::NFSVolumeSource { server, path, .. } = volume.spec.nfs.clone().unwrap_or_default();
    let server = if server.parse::<std::net::Ipv6Addr>().is_ok() { format!("[{server}]") } else { server };
    let mut options = mount_options(volume);
    options.extend(volume.read_only.then(|| "ro".to_owned()));
    let mut arguments = vec!["-t".to_owned(), "nfs".to_owned()];
    if !options.is_empty() {
        arguments.extend(["-o".to_owned(), options.join(",")]);
    }
    // A server's name must not pass for an option.
    arguments.extend(["--".to_owned(), format!("{server}:{path}")]);
    arguments
}

/// Returns the end of an error message that names what this machine lacks to mount NFS, if anything. Blocks.
fn missing_support() -> &'static str {
    if !HELPER_PATHS.iter().any(|path| Path::new(path).exists()) {
        return "; the node has no mount.nfs: install nfs-common or nfs-utils";
    }
    // The attempt to mount has loaded the kernel's module, if there is one.
    if fs::read_to_string("/proc/filesystems").is_ok_and(|all| !all.lines().any(|line| line.ends_with("\tnfs"))) {
        return "; the node's kernel does not support NFS, or its module nfs is not loaded";
    }
    ""
}

#[async_trait]
impl VolumePlugin for NfsPlugin {
    fn supports(&self, spec: &core::PersistentVolumeSpec) -> bool {
        spec.nfs.is_some()
    }

    fn supports_mount_options(&self) -> bool {
        true
    }

    fn supports_inline_volumes(&self) -> bool {
        true
    }

    async fn stage(&self, volume: &BoundVolume) -> Result<Option<RuntimeNamedVolume>, VolumeError> {
        self.mount(volume).await.map(|_| None)
    }

    async fn publish(&self, volume: &BoundVolume, target: VolumePublishTarget) -> Result<(), VolumeError> {
        let point = self.mount(volume).await?;
        // As in Kubernetes, the files of an NFS volume keep their ownership.
        VolumePublishTarget { applies_fs_group: false, ..target }.link(point, |_| Ok(())).await
    }

    async fn remote_mounts(&self, pod_uid: &str) -> Result<Vec<RemoteMount>, VolumeError> {
        let directory = self.root.join(file_name(pod_uid));
        let points = blocking::call(move || children(&directory)).await??;
        Ok(points.into_iter().map(|point| RemoteMount { point, is_stale: false, is_fenced_by_detach: false }).collect())
    }

    fn can_move(&self, _spec: &core::PersistentVolumeSpec) -> bool {
        true
    }

    async fn unpublish(&self, pod_uid: &str) -> Result<(), VolumeError> {
        let directory = self.root.join(file_name(pod_uid));
        blocking::call(move || unmount_pod(&directory)).await?
    }
}

/// Detaches the mounts in one pod's directory, which does not wait for their servers, and removes it. Blocks.
fn unmount_pod(directory: &Path) -> Result<(), VolumeError> {
    let remove = |path: &Path| match fs::remove_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(io_context("removing", path)),
    };
    for point in children(directory)? {
        subpath::detach(&point).map_err(|cause| VolumeError::MountChange {
            action: "unmounting",
            path: point.clone(),
            cause,
        })?;
        remove(&point)?;
    }
    remove(directory)
}

/// Unmounts the NFS volumes of all pods in this data directory. Blocks.
///
/// # Errors
/// Fails if a volume stays mounted.
pub fn unmount_all(data_dir: &Path) -> Result<(), VolumeError> {
    children(&root(data_dir))?.iter().try_for_each(|directory| unmount_pod(directory))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    /// Returns a plugin that runs a script in place of mount(8), so that no NFS server or kernel support is needed. The
    /// script's `$0` is the test's directory.
    fn plugin(dir: &Path, script: &str) -> NfsPlugin {
        NfsPlugin { mount_command: ("sh", vec!["-c".into(), script.into(), dir.into()]), ..NfsPlugin::new(dir) }
    }

    fn volume(spec: Value, read_only: bool) -> BoundVolume {
        BoundVolume {
            pod: Arc::new(serde_json::from_value(json!({"metadata": {"uid": "u"}})).expect("a pod")),
            name: "v".into(),
            claim: None,
            node_name: "n".into(),
            metadata: Default::default(),
            spec: serde_json::from_value(spec).expect("a spec"),
            read_only,
        }
    }

    #[test]
    fn the_arguments_hold_the_options_and_the_export() {
        for (server, options, read_only, expected) in [
            ("files", json!([]), false, "-t nfs -- files:/a"),
            ("fd00::1", json!(["hard", "nfsvers=4.1"]), true, "-t nfs -o hard,nfsvers=4.1,ro -- [fd00::1]:/a"),
            ("--bind", json!([]), false, "-t nfs -- --bind:/a"),
        ] {
            let spec = json!({"nfs": {"server": server, "path": "/a"}, "mountOptions": options});
            assert_eq!(arguments(&volume(spec, read_only)).join(" "), expected);
        }
    }

    #[test]
    fn a_pod_with_a_lease_gets_its_own_superblock() {
        let mut volume = volume(json!({"nfs": {"server": "s", "path": "/"}}), false);
        let annotations = [("hactl.io/grant-seconds".to_owned(), "10".to_owned())];
        Arc::make_mut(&mut volume.pod).metadata.annotations = Some(annotations.into());
        assert_eq!(arguments(&volume).join(" "), "-t nfs -o nosharecache -- s:/");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn an_export_is_mounted_once_and_keeps_its_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let export = dir.path().join("export");
        let link = dir.path().join("link");
        fs::create_dir(&export).expect("created");
        let plugin = plugin(dir.path(), r#"echo >> "$0/calls"; mount --bind "$0/export" "$5""#);
        let volume = volume(json!({"nfs": {"server": "s", "path": "/"}}), false);
        plugin.stage(&volume).await.expect("mounted");
        let target = VolumePublishTarget {
            pod: volume.pod.clone(),
            name: "v".into(),
            path: link.clone(),
            applies_fs_group: true,
        };
        plugin.publish(&volume, target).await.expect("linked");
        fs::write(link.join("file"), "").expect("written");
        for _ in 0..2 {
            plugin.unpublish("u").await.expect("unmounted");
        }
        assert!(export.join("file").exists() && !plugin.root.join("u").exists());
        assert_eq!(fs::read_to_string(dir.path().join("calls")).expect("read"), "\n");
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_failed_or_hanging_mount_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let volume = volume(json!({"nfs": {"server": "s", "path": "/"}}), false);
        let failed = plugin(dir.path(), "echo denied >&2; exit 32").stage(&volume).await.expect_err("failed");
        assert_eq!(failed.to_string(), format!("mount failed: exit status: 32: denied{}", missing_support()));
        let hanging = NfsPlugin { timeout: Duration::ZERO, ..plugin(dir.path(), "sleep 1000; :") };
        assert!(hanging.stage(&volume).await.expect_err("killed").to_string().contains("does not respond"));
        hanging.unpublish("u").await.expect("removed");
    }
}
