//! Shows each pod's volumes where Kubernetes' kubelet keeps them, which is where backup tools such as Velero look.
//!
//! ```text
//! <root-dir>/pods/<uid>/volumes/kubernetes.io~<plugin>/<name>[/mount]   an alias: a bind mount of a volume
//! <data-dir>/kubelet/aliases/<uid>/<volume>[.runtime] -> its alias      the record that this node has made it
//!                                  .pod -> <root-dir>/pods/<uid>
//! ```
//! A link would lead nowhere in a container that mounts only `<root-dir>/pods`. The pod's own containers do not use the
//! aliases, so these can be added while it runs. The records are outside the pod's directory, so that they
//! survive its removal. All functions with IO block.
//!
//! **Invariants:** only what has a record is removed, and only with `rmdir`, so no file of a volume can be deleted
//! (kubernetes/kubernetes#72257). No symbolic link is followed below `<root-dir>/pods`, where pods may write.

use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1 as core;
use nix::mount::MsFlags;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Errno;

use crate::util::tree;
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::host_files::children;
use crate::volumes::plugins::{BoundVolume, Mounter, plugin_name};
use crate::volumes::pod_dir::{PodDir, file_name};
use crate::volumes::sources::is_linked;
use crate::volumes::{csi, subpath};

/// Maximum number of a pod's volumes that get an alias. With its other mounts, 110 pods stay below Linux's 100,000.
pub const MAX_ALIASES: usize = 128;
/// Keeps the machine's other users away from Secrets, and from volumes that any user may write.
const DIRECTORY_MODE: u32 = 0o750;
/// The name of the record of the pod's directory. A valid volume name has no dot.
const POD_RECORD: &str = ".pod";
/// The extension of the record of a volume that the container runtime mounts.
const RUNTIME_EXTENSION: &str = "runtime";
const AS_DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The place of one volume in the layout of Kubernetes' kubelet.
pub struct Alias {
    /// Name of the volume in the pod's spec.
    volume: String,
    /// Path below `<root-dir>/pods/<uid>`.
    path: PathBuf,
    mounter: Mounter,
}

impl Alias {
    /// Returns the alias of a volume whose files are in the pod's directory, or `None` for any other.
    pub fn for_pod_volume(volume: &core::Volume) -> Option<Self> {
        let plugin = match volume {
            _ if is_linked(volume) || volume.host_path.is_some() => return None,
            core::Volume { config_map: Some(_), .. } => "configmap",
            core::Volume { secret: Some(_), .. } => "secret",
            core::Volume { projected: Some(_), .. } => "projected",
            core::Volume { downward_api: Some(_), .. } => "downward-api",
            _ => "empty-dir",
        };
        let path = format!("volumes/kubernetes.io~{plugin}/{}", file_name(&volume.name));
        Some(Self { volume: volume.name.clone(), path: path.into(), mounter: Mounter::Kubelet })
    }

    /// Returns the alias of a plugin's volume. As in Kubernetes, a `hostPath` has none. A CSI driver's volume is at its
    /// place already, and a block volume has no files.
    pub fn for_plugin_volume(volume: &BoundVolume, mounter: Mounter) -> Option<Self> {
        if volume.spec.host_path.is_some() || volume.is_block() || mounter == Mounter::Driver {
            return None;
        }

        let name = volume.metadata.name.as_deref()?;
        let mut path = Path::new("volumes").join(plugin_name(&volume.spec).replace('/', "~")).join(file_name(name));
        if volume.spec.csi.is_some() {
            // The driver of an inline volume with the name of this PersistentVolume owns the same path.
            let mut siblings = volume.pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
            if siblings.any(|sibling| sibling.csi.is_some() && sibling.name == name) {
                return None;
            }
            path.push("mount");
        }
        Some(Self { volume: volume.name.clone(), path, mounter })
    }
}

/// Returns the directory that holds one directory of records for each pod.
pub fn records_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("kubelet").join("aliases")
}

/// The aliases of one pod.
pub struct PodAliases {
    uid: String,
    pod_dir: PodDir,
    records: PathBuf,
}

impl PodAliases {
    /// Locates the aliases of the pod with this UID. Does no IO.
    pub fn new(data_dir: &Path, uid: &str) -> Self {
        let uid = file_name(uid);
        Self { pod_dir: PodDir::new(data_dir, &uid), records: records_dir(data_dir).join(&uid), uid }
    }

    /// Creates the pod's directory in `root_dir`, and mounts the missing aliases of the volumes that exist.
    ///
    /// # Errors
    /// Returns the first error from creating a directory or a mount. The other aliases are mounted nevertheless.
    pub fn mount(&self, root_dir: &Path, aliases: &[Alias]) -> Result<(), VolumeError> {
        csi::prepare_root_dir(root_dir)?;
        let pods = root_dir.join("pods").canonicalize().map_err(io_context("finding", root_dir))?;
        let directory = pods.join(&self.uid);
        let pod_record = self.records.join(POD_RECORD);
        if fs::read_link(&pod_record).is_ok_and(|recorded| recorded != directory) {
            // The setting has changed.
            self.remove()?;
        }

        fs::create_dir_all(&self.records).map_err(io_context("creating", &self.records))?;
        write_record(&pod_record, &directory)?;
        open_directory(&directory, true)
            .and_then(|opened| fs::set_permissions(fd_path(&opened), fs::Permissions::from_mode(DIRECTORY_MODE)))
            .map_err(io_context("creating", &directory))?;

        let mut first = Ok(());
        for alias in aliases {
            first = first.and(self.mount_one(alias, &directory.join(&alias.path)));
        }
        first
    }

    fn mount_one(&self, alias: &Alias, target: &Path) -> Result<(), VolumeError> {
        let volume = self.pod_dir.volume(&alias.volume);
        let source = match rustix::fs::openat(CWD, &volume, AS_DIRECTORY, Mode::empty()) {
            // A claim is published when the first container starts.
            Err(Errno::NOENT) => return Ok(()),
            opened => opened.map_err(io::Error::from).map_err(io_context("opening", &volume))?,
        };

        let mut record = self.records.join(file_name(&alias.volume));
        if alias.mounter == Mounter::Runtime {
            record.set_extension(RUNTIME_EXTENSION);
        }
        write_record(&record, target)?;
        // A backup must fail for a missing path, and not succeed with an empty directory.
        bind(&source, target).or_else(|error| self.remove_mount_point(target).and(Err(error)))
    }

    /// Removes the aliases of the volumes that the container runtime mounts. They would keep the devices busy after the
    /// pod's sandbox has stopped.
    ///
    /// # Errors
    /// Fails if one of them stays mounted.
    pub fn remove_runtime_volumes(&self) -> Result<(), VolumeError> {
        let mut records = children(&self.records)?;
        records.retain(|record| record.extension().is_some_and(|extension| extension == RUNTIME_EXTENSION));
        records.iter().try_for_each(|record| self.remove_recorded(record))
    }

    /// Removes all aliases, and the pod's directory in the root directory unless something else is in it.
    ///
    /// # Errors
    /// Fails if an alias stays mounted. The call can be repeated.
    pub fn remove(&self) -> Result<(), VolumeError> {
        let mut records = children(&self.records)?;
        records.sort_by_key(|record| record.ends_with(POD_RECORD));
        records.iter().try_for_each(|record| self.remove_recorded(record))?;
        tree::remove(&self.records).map_err(io_context("removing", &self.records))
    }

    fn remove_recorded(&self, record: &Path) -> Result<(), VolumeError> {
        match fs::read_link(record) {
            Ok(target) => self.remove_mount_point(&target)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(io_context("reading", record)(error)),
        }
        tree::remove(record).map_err(io_context("removing", record))
    }

    /// Unmounts and removes a directory, and then its empty parents below the pod's directory.
    fn remove_mount_point(&self, target: &Path) -> Result<(), VolumeError> {
        unmount(target)?;
        let parents = target.ancestors().position(|path| path.ends_with(&self.uid)).unwrap_or(0);
        for path in target.ancestors().take(parents.max(1)) {
            let Some((_parent, entry)) = locate(path)? else { continue };
            match fs::remove_dir(entry) {
                Ok(()) => {}
                // The directory may hold another volume.
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::DirectoryNotEmpty) => {}
                // That is no reason to keep the pod from being deleted.
                Err(error) => tracing::warn!(?path, %error, "failed to remove a pod's directory in root-dir"),
            }
        }
        Ok(())
    }
}

/// Records a path before it is created. It is not synced, because no mount survives a power cut.
fn write_record(record: &Path, target: &Path) -> Result<(), VolumeError> {
    match symlink(target, record) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        written => written.map_err(io_context("writing", record)),
    }
}

/// Makes `source` the only mount at `target`, unless it is there already.
fn bind(source: &OwnedFd, target: &Path) -> Result<(), VolumeError> {
    let open = || open_directory(target, true).map_err(io_context("creating", target));
    if identity(&open()?)? == identity(source)? {
        return Ok(());
    }

    // The volume's directory may have been replaced.
    unmount(target)?;
    let mount_point = open()?;
    subpath::bind(&fd_path(source), &fd_path(&mount_point), MsFlags::empty())?;

    // No mount may propagate between the volume and its alias. The alias is still shared, because Velero's data mover
    // mounts it with `HostToContainer`.
    let mounted = open()?;
    subpath::set_mount_flags(&fd_path(&mounted), MsFlags::MS_PRIVATE)?;
    subpath::set_mount_flags(&fd_path(&mounted), MsFlags::MS_SHARED)
}

fn unmount(target: &Path) -> Result<(), VolumeError> {
    let Some((_parent, entry)) = locate(target)? else { return Ok(()) };
    subpath::detach(&entry).map_err(|cause| VolumeError::MountChange {
        action: "unmounting",
        path: target.into(),
        cause,
    })
}

/// Returns the device and the inode of a directory, without asking an NFS server, which may not respond.
fn identity(directory: &OwnedFd) -> io::Result<(u64, u64)> {
    let found = rustix::fs::statx(directory, c"", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::INO)?;
    Ok((rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
}

/// Opens the parent of `path`. Returns it and a path to the entry through it, or `None` if there is no such directory.
fn locate(path: &Path) -> Result<Option<(OwnedFd, PathBuf)>, VolumeError> {
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
    let parent = match open_directory(parent, false) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        opened => opened.map_err(io_context("opening", parent))?,
    };
    let entry = fd_path(&parent).join(name);
    Ok(Some((parent, entry)))
}

/// Opens the directory at an absolute path. A symbolic link anywhere in it gives `NotADirectory`.
fn open_directory(path: &Path, creates: bool) -> io::Result<OwnedFd> {
    let mut directory = rustix::fs::openat(CWD, "/", AS_DIRECTORY, Mode::empty())?;
    for name in path.iter().skip(1) {
        let open = || rustix::fs::openat(&directory, name, AS_DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
        directory = match open() {
            Err(Errno::NOENT) if creates => {
                rustix::fs::mkdirat(&directory, name, Mode::from_raw_mode(DIRECTORY_MODE))?;
                open()?
            }
            opened => opened?,
        };
    }
    Ok(directory)
}

fn fd_path(file: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose pod `u` has the claim `v`. When the test ends, a reset must keep its file and leave no alias.
    struct Node(tempfile::TempDir);

    impl Node {
        fn new() -> Self {
            let node = Self(tempfile::tempdir().expect("a directory"));
            let pod_dir = node.aliases().pod_dir;
            fs::create_dir_all(pod_dir.volumes()).expect("created");
            fs::create_dir(node.path("claim")).expect("created");
            fs::write(node.path("claim/file"), "").expect("written");
            symlink(node.path("claim"), pod_dir.volume("v")).expect("linked");
            node
        }

        fn path(&self, path: &str) -> PathBuf {
            self.0.path().join(path)
        }

        fn aliases(&self) -> PodAliases {
            PodAliases::new(self.0.path(), "u")
        }

        fn mount(&self, root: &str, mounter: Mounter) -> Result<(), VolumeError> {
            let alias = Alias { volume: "v".into(), path: "volumes/plugin/pv".into(), mounter };
            self.aliases().mount(&self.path(root), &[alias])
        }

        fn alias_count(&self) -> usize {
            let mounts = subpath::mounts_below(self.0.path()).expect("listed");
            mounts.iter().filter(|(point, _)| point.ends_with("pv")).count()
        }
    }

    impl Drop for Node {
        fn drop(&mut self) {
            crate::release_volumes(self.0.path()).expect("released");
            let leaked = self.alias_count();
            subpath::unmount_below(self.0.path()).expect("unmounted");
            assert!(std::thread::panicking() || (leaked == 0 && self.path("claim/file").exists()));
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn an_alias_is_mounted_once_and_follows_a_reboot_a_replaced_volume_and_a_new_root() {
        let node = Node::new();
        let check = |root: &str| {
            node.mount(root, Mounter::Kubelet).expect("mounted");
            assert!(node.path(root).join("pods/u/volumes/plugin/pv/file").exists());
            assert_eq!(node.alias_count(), 1);
        };
        fs::create_dir_all(node.path("root/pods/u")).expect("created");
        check("root");
        check("root");
        assert_eq!(fs::metadata(node.path("root/pods/u")).expect("there").permissions().mode() & 0o007, 0);

        subpath::unmount_below(node.0.path()).expect("rebooted");
        check("root");

        fs::remove_dir_all(node.path("claim")).expect("lost");
        fs::create_dir(node.path("claim")).expect("created");
        fs::write(node.path("claim/file"), "").expect("restored");
        check("root");

        check("other");
        assert!(!node.path("root/pods/u").exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_pod_whose_directory_is_gone_is_an_orphan_and_foreign_files_stay() {
        let node = Node::new();
        node.mount("root", Mounter::Kubelet).expect("mounted");
        fs::write(node.path("root/pods/u/foreign"), "").expect("written");
        crate::volumes::release(&node.aliases().pod_dir).expect("released");
        assert_eq!(crate::volumes::pod_uids_on_disk(node.0.path()), ["u"]);

        node.aliases().remove().expect("removed");
        assert_eq!(children(&node.path("root/pods/u")).expect("listed"), [node.path("root/pods/u/foreign")]);
        assert!(crate::volumes::pod_uids_on_disk(node.0.path()).is_empty());
    }

    #[test]
    #[ignore = "needs root"]
    fn only_the_alias_of_a_runtime_volume_ends_with_the_sandbox() {
        for (mounter, expected) in [(Mounter::Kubelet, 1), (Mounter::Runtime, 0)] {
            let node = Node::new();
            node.mount("root", mounter).expect("mounted");
            node.aliases().remove_runtime_volumes().expect("removed");
            assert_eq!(node.alias_count(), expected);
            assert!(node.path("root/pods/u").exists());
        }
    }

    #[test]
    fn a_link_in_the_root_directory_is_not_followed() {
        for link in ["u", "u/volumes", "u/volumes/plugin", "u/volumes/plugin/pv"] {
            let node = Node::new();
            let link = node.path("root/pods").join(link);
            fs::create_dir_all(link.parent().expect("a parent")).expect("created");
            fs::create_dir_all(node.path("outside/pv")).expect("created");
            symlink(node.path("outside"), &link).expect("linked");

            node.mount("root", Mounter::Kubelet).expect_err("rejected");
            node.aliases().remove().expect("removed");
            assert_eq!(children(&node.path("outside")).expect("listed"), [node.path("outside/pv")], "{link:?}");
        }
    }
}
