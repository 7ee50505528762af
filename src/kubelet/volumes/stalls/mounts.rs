//! Finds the storage behind a path in the mount table.
//!
//! **Invariant:** no remote file system is accessed, not even its mount point.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::util::mountinfo::unescape_mount_path;
use crate::volumes::error::VolumeError;

/// The beginnings of the types of file systems that wait for a server or a daemon.
const REMOTE_TYPES: [&str; 13] =
    ["9p", "autofs", "beegfs", "ceph", "cifs", "fuse", "gfs2", "gpfs", "lustre", "nfs", "ocfs2", "smb", "virtiofs"];
/// Maximum number of symbolic links in a path, as in Linux.
const MAX_LINKS: usize = 40;

/// Storage that can hang. A `device` is `MAJOR:MINOR`, which all mounts of one file system share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Backend {
    /// A file system that a server or a daemon provides, and one of its mount points.
    Remote { device: String, point: PathBuf },
    /// A block device, with or without a file system.
    Block { device: String },
}

struct Mount {
    device: String,
    source: PathBuf,
    is_remote: bool,
}

/// The visible mounts of this process, by mount point.
pub(super) struct MountTable(BTreeMap<PathBuf, Mount>);

impl MountTable {
    /// Returns a table that was read after this call began. Concurrent callers share one read. Blocks.
    pub(super) fn read() -> Result<Arc<Self>, VolumeError> {
        static LATEST: Mutex<Option<(Instant, Arc<MountTable>)>> = Mutex::new(None);

        let requested = Instant::now();
        let mut latest = LATEST.lock();
        if let Some((started, table)) = &*latest
            && *started > requested
        {
            return Ok(table.clone());
        }

        let started = Instant::now();
        let text = fs::read("/proc/self/mountinfo").map_err(VolumeError::MountTable)?;
        let table = Arc::new(Self::parse(&String::from_utf8_lossy(&text)));
        *latest = Some((started, table.clone()));
        Ok(table)
    }

    fn parse(mountinfo: &str) -> Self {
        let mut mounts = BTreeMap::new();
        // A later mount hides an earlier one at the same point.
        mounts.extend(mountinfo.lines().filter_map(parse_line));
        Self(mounts)
    }

    /// Returns the storage behind an absolute path, or `None` for memory and for a loop of links. Blocks.
    pub(super) fn backend(&self, path: &Path) -> Option<Backend> {
        let mut links_left = MAX_LINKS;
        let path = self.resolve(PathBuf::new(), path, &mut links_left)?;
        let (point, mount) = self.containing(&path)?;
        let device = mount.device.clone();
        if mount.is_remote {
            return Some(Backend::Remote { device, point: point.clone() });
        }

        // A raw volume is a device file. Btrfs has a number of its own, and names its device as the source.
        match block_device(&path) {
            Some(device) => Some(Backend::Block { device }),
            None if !device.starts_with("0:") => Some(Backend::Block { device }),
            None if mount.source.starts_with("/dev") => Some(Backend::Block { device: block_device(&mount.source)? }),
            None => None,
        }
    }

    fn containing(&self, path: &Path) -> Option<(&PathBuf, &Mount)> {
        path.ancestors().find_map(|point| self.0.get_key_value(point))
    }

    /// Appends `path` to `resolved`, and follows the links that are not below a remote mount.
    fn resolve(&self, mut resolved: PathBuf, path: &Path, links_left: &mut usize) -> Option<PathBuf> {
        for component in path.components() {
            if component == Component::ParentDir {
                resolved.pop();
                continue;
            }
            resolved.push(component);
            if self.containing(&resolved).is_some_and(|(_, mount)| mount.is_remote) {
                continue;
            }
            if let Ok(target) = fs::read_link(&resolved) {
                *links_left = links_left.checked_sub(1)?;
                resolved.pop();
                resolved = self.resolve(resolved, &target, links_left)?;
            }
        }
        Some(resolved)
    }
}

/// Parses a line of `mountinfo`; see proc(5).
fn parse_line(line: &str) -> Option<(PathBuf, Mount)> {
    let mut words = line.split(' ');
    let device = words.nth(2)?.to_owned();
    let point = PathBuf::from(unescape_mount_path(words.nth(1)?));
    words.find(|word| *word == "-")?;
    let kind = words.next()?;
    let source = PathBuf::from(unescape_mount_path(words.next()?));
    let is_remote = REMOTE_TYPES.into_iter().any(|prefix| kind.starts_with(prefix));
    Some((point, Mount { device, source, is_remote }))
}

fn block_device(path: &Path) -> Option<String> {
    let number = fs::metadata(path).ok().filter(|found| found.file_type().is_block_device())?.rdev();
    Some(format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_up_to_a_remote_mount() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().canonicalize().expect("a path");
        let point = root.join("the share");
        fs::create_dir(&point).expect("created");
        symlink("/", point.join("unread")).expect("linked");
        symlink("disk/../the share", root.join("relative")).expect("linked");
        symlink(root.join("relative"), root.join("absolute")).expect("linked");
        symlink("loop", root.join("loop")).expect("linked");
        let table = MountTable::parse(&format!(
            "1 0 0:1 / / rw - tmpfs tmpfs rw\n\
             2 1 0:2 / {0}/the\\040share rw - tmpfs tmpfs rw\n\
             3 2 0:3 / {0}/the\\040share rw shared:1 - nfs4 files:/ rw\n\
             4 1 8:16 / {0}/disk rw - ext4 /dev/sdb rw",
            root.display()
        ));

        let backend = |name: &str| table.backend(&root.join(name));
        assert_eq!(backend("absolute/unread"), Some(Backend::Remote { device: "0:3".into(), point }));
        assert_eq!(backend("disk/data"), Some(Backend::Block { device: "8:16".into() }));
        assert_eq!(backend("loop"), None);
        assert_eq!(backend("disk2"), None);
    }
}
