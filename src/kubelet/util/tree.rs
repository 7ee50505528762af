//! Walks and removes directory trees that a pod or an image wrote. All functions block.
//!
//! Such a tree may have any depth and width, and its owner may change it during the operation.
//! `std::fs::remove_dir_all` is not usable for it: it needs a stack frame and a descriptor for each level, and it
//! descends into mounts.
//!
//! **Invariants:** every entry is opened relative to its directory, so the length of a path does not matter. No
//! symbolic link is followed and no mount below the root is entered. Memory and descriptors are bounded.

use std::ffi::CStr;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, DirEntry, Mode, OFlags, ResolveFlags, SeekFrom};
use rustix::io::Errno;

/// Maximum number of tree levels whose directories stay open at the same time.
const MAX_OPEN_LEVELS: usize = 32;
/// Maximum depth of a directory walk, which keeps 24 bytes per level. A removal has no such limit.
const DEPTH_MAX: usize = 250_000;
/// A removal fails after this many scans of the root that found new entries from another writer.
const MAX_REMOVAL_RETRIES: usize = 8;

const AS_PATH: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const AS_DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The reason why a walk ended before it had visited every entry.
#[derive(Debug, thiserror::Error)]
pub enum DirWalkError {
    /// The tree is nested too deeply, or a deeply nested directory was moved during the walk.
    #[error("directories are nested more than {DEPTH_MAX} levels deep, or a deeply nested one was moved")]
    Obstructed,
    /// A file system operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl From<Errno> for DirWalkError {
    fn from(errno: Errno) -> Self {
        Self::Io(errno.into())
    }
}

/// A file of any type that a directory walk has found.
pub struct DirWalkEntry {
    /// An `O_PATH` descriptor, which stays valid if the file is renamed or replaced.
    pub file: File,
    /// Metadata of the file itself; symbolic links are not followed.
    pub metadata: Metadata,
    /// Depth of the file in the tree, which is 0 for the root.
    pub depth: usize,
}

/// A directory below the open levels, which is reopened through the `..` of its child.
struct ClosedDir {
    /// The device and the inode.
    identity: (u64, u64),
    /// The position of the next entry.
    offset: i64,
}

/// An iterator over a tree, parents first. It skips mount points and entries that disappear, and ends after its first
/// error.
///
/// The root may be a mount point or any type of file. A missing root gives no entry.
pub struct DirWalker {
    root: Option<PathBuf>,
    /// The first levels and, as the last element, the directory that is being read.
    open: Vec<Dir>,
    /// The closed levels between the first open levels and the current directory.
    closed: Vec<ClosedDir>,
}

impl DirWalker {
    /// Creates a walk over the tree at the given path. Nothing is opened before the first step.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: Some(root.into()), open: Vec::new(), closed: Vec::new() }
    }

    fn step(&mut self) -> Result<Option<DirWalkEntry>, DirWalkError> {
        if let Some(root) = self.root.take() {
            return match rustix::fs::openat(CWD, &root, AS_PATH, Mode::empty()) {
                Ok(file) => self.visit(file, 0).map(Some),
                Err(Errno::NOENT) => Ok(None),
                Err(errno) => Err(errno.into()),
            };
        }
        while let Some(directory) = self.open.last_mut() {
            let Some(entry) = next_entry(directory)? else {
                self.ascend()?;
                continue;
            };
            match open_child(directory.fd()?, entry.file_name(), AS_PATH) {
                Ok(file) => return self.visit(file, entry.offset()).map(Some),
                Err(Errno::NOENT | Errno::STALE | Errno::XDEV) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(None)
    }

    /// Descends into `file` if it is a directory. `offset` is the position after it in its parent.
    fn visit(&mut self, file: OwnedFd, offset: i64) -> Result<DirWalkEntry, DirWalkError> {
        let file = File::from(file);
        let entry = DirWalkEntry { metadata: file.metadata()?, file, depth: self.open.len() + self.closed.len() };
        if !entry.metadata.is_dir() {
            return Ok(entry);
        }
        if entry.depth >= DEPTH_MAX {
            return Err(DirWalkError::Obstructed);
        }
        let directory = match rustix::fs::openat(&entry.file, c".", AS_DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT | Errno::STALE) => return Ok(entry),
            opened => Dir::new(opened?)?,
        };
        if self.open.len() > MAX_OPEN_LEVELS
            && let Some(parent) = self.open.pop()
        {
            self.closed.push(ClosedDir { identity: identity(parent.fd()?)?, offset });
        }
        self.open.push(directory);
        Ok(entry)
    }

    fn ascend(&mut self) -> Result<(), DirWalkError> {
        let Some((child, level)) = self.open.pop().zip(self.closed.pop()) else { return Ok(()) };
        let parent = match rustix::fs::openat(child.fd()?, c"..", AS_DIRECTORY, Mode::empty()) {
            Err(Errno::NOENT | Errno::STALE) => return Err(DirWalkError::Obstructed),
            opened => opened?,
        };
        // Without this check, moving the child upwards would lead the walk out of the tree.
        if identity(parent.as_fd())? != level.identity {
            return Err(DirWalkError::Obstructed);
        }
        rustix::fs::seek(&parent, SeekFrom::Start(level.offset.cast_unsigned()))?;
        self.open.push(Dir::new(parent)?);
        Ok(())
    }
}

impl Iterator for DirWalker {
    type Item = Result<DirWalkEntry, DirWalkError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.step().inspect_err(|_| self.open.clear()).transpose()
    }
}

fn identity(file: BorrowedFd<'_>) -> io::Result<(u64, u64)> {
    let metadata = File::from(file.try_clone_to_owned()?).metadata()?;
    Ok((metadata.dev(), metadata.ino()))
}

fn next_entry(directory: &mut Dir) -> rustix::io::Result<Option<DirEntry>> {
    let is_dot = |entry: &DirEntry| matches!(entry.file_name().to_bytes(), b"." | b"..");
    directory.find(|entry| !entry.as_ref().is_ok_and(is_dot)).transpose()
}

/// Opens an entry of a directory. A mount point gives `EXDEV`.
fn open_child(directory: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    match rustix::fs::openat2(directory, name, flags, Mode::empty(), ResolveFlags::NO_XDEV) {
        // Before Linux 5.6 only the mount of another file system can be recognized here.
        Err(Errno::NOSYS | Errno::PERM) => {
            let child = rustix::fs::openat(directory, name, flags, Mode::empty())?;
            let is_same_device = rustix::fs::fstat(&child)?.st_dev == rustix::fs::fstat(directory)?.st_dev;
            if is_same_device { Ok(child) } else { Err(Errno::XDEV) }
        }
        opened => opened,
    }
}

/// Removes a file, a symbolic link or a directory tree. It is no error if nothing is there.
///
/// # Errors
/// `ResourceBusy` at the first mount point, which may be `path` itself; the files of that mount stay. Any other error
/// of the file system. The call can be repeated.
pub fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => match fs::remove_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                remove_contents(path).and_then(|()| fs::remove_dir(path))
            }
            removed => removed,
        },
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Removes everything in a directory, which may be a mount point but not a symbolic link.
///
/// A directory below the open levels is moved into the root and removed from there, so no state grows with the depth.
///
/// # Errors
/// Fails like `remove`, and with `DirectoryNotEmpty` if another process keeps adding entries.
pub fn remove_contents(path: &Path) -> io::Result<()> {
    let root = rustix::fs::openat(CWD, path, AS_DIRECTORY, Mode::empty())?;
    let mut retries = 0;
    while retries < MAX_REMOVAL_RETRIES {
        let mut open = vec![(Dir::read_from(&root)?, c".".to_owned())];
        let mut was_empty = true;
        let mut has_moved = false;
        loop {
            let depth = open.len();
            let Some((directory, _)) = open.last_mut() else { break };
            let Some(entry) = next_entry(directory)? else {
                if let (Some((_, name)), Some((parent, _))) = (open.pop(), open.last()) {
                    // The next scan finds a directory that has new entries.
                    unlink(parent.fd()?, &name)?;
                }
                continue;
            };
            was_empty = false;
            let parent = directory.fd()?;
            let name = entry.file_name();
            if unlink(parent, name)? {
                continue;
            }
            let handled = if depth < MAX_OPEN_LEVELS {
                let child = open_child(parent, name, AS_DIRECTORY).and_then(Dir::new);
                child.map(|child| open.push((child, name.to_owned())))
            } else {
                has_moved = true;
                rustix::fs::renameat(parent, name, &root, format!(".removing-{:016x}", rand::random::<u64>()))
            };
            match handled {
                // The entry was removed or replaced meanwhile.
                Ok(()) | Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        if was_empty {
            return Ok(());
        }
        retries += usize::from(!has_moved);
    }
    Err(io::ErrorKind::DirectoryNotEmpty.into())
}

/// Removes an entry, or returns false if it is a directory with entries. A mount point gives `EBUSY` on every kernel.
fn unlink(directory: BorrowedFd<'_>, name: &CStr) -> rustix::io::Result<bool> {
    let removed = match rustix::fs::unlinkat(directory, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => rustix::fs::unlinkat(directory, name, AtFlags::REMOVEDIR),
        removed => removed,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST | Errno::NOTDIR) => Ok(false),
        Err(errno) => Err(errno),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::os::unix::fs::symlink;

    use nix::mount::{MntFlags, MsFlags, mount, umount2};

    use super::*;

    /// Creates `depth` nested directories in `root`, and a file with `contents` in the innermost one.
    pub fn nest(root: &Path, depth: usize, contents: &[u8]) {
        let mut directory = rustix::fs::openat(CWD, root, AS_DIRECTORY, Mode::empty()).expect("the root");
        for _ in 0..depth {
            rustix::fs::mkdirat(&directory, c"d", Mode::RWXU).expect("a directory");
            directory = rustix::fs::openat(&directory, c"d", AS_DIRECTORY, Mode::empty()).expect("opened");
        }
        let file = rustix::fs::openat(&directory, c"file", OFlags::CREATE | OFlags::WRONLY, Mode::RWXU);
        io::Write::write_all(&mut File::from(file.expect("a file")), contents).expect("written");
    }

    fn count(root: &Path) -> usize {
        DirWalker::new(root).try_fold(0, |count, entry| entry.map(|_| count + 1)).expect("a complete walk")
    }

    #[test]
    fn a_deep_tree_needs_neither_stack_nor_descriptors() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("root");
        fs::create_dir(&root).expect("created");
        nest(&root, 3000, b"x");
        let on_small_stack = std::thread::Builder::new().stack_size(128 << 10).spawn(move || {
            let mut walk = DirWalker::new(&root);
            assert_eq!(walk.nth(3001).map(|entry| entry.expect("the file").depth), Some(3001));
            assert_eq!(walk.open.len(), MAX_OPEN_LEVELS + 1);
            assert!(walk.next().is_none());
            remove(&root).expect("removed");
            assert!(!root.exists());
            remove(&root).expect("nothing to remove");
        });
        on_small_stack.expect("a thread").join().expect("no panic");
    }

    #[test]
    fn every_entry_of_a_reopened_directory_is_visited_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let wide = dir.path().join("d/".repeat(MAX_OPEN_LEVELS + 5));
        for number in 0..200 {
            fs::create_dir_all(wide.join(format!("{number}/inner"))).expect("created");
        }
        assert_eq!(count(dir.path()), 1 + MAX_OPEN_LEVELS + 5 + 400);
        remove_contents(dir.path()).expect("emptied");
        assert_eq!(count(dir.path()), 1);
    }

    #[test]
    fn moving_a_directory_upwards_does_not_lead_out_of_the_tree() {
        let dir = tempfile::tempdir().expect("a directory");
        let depth = MAX_OPEN_LEVELS + 5;
        nest(dir.path(), depth, b"");
        let mut walk = DirWalker::new(dir.path());
        assert!(walk.nth(depth + 1).is_some());
        fs::rename(dir.path().join("d/".repeat(depth)), dir.path().join("moved")).expect("moved");
        assert!(matches!(walk.next(), Some(Err(DirWalkError::Obstructed))));
        assert!(walk.next().is_none());
    }

    #[test]
    #[ignore = "needs root"]
    fn links_pipes_and_mounts_are_not_entered() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path().join("root");
        let data = dir.path().join("data");
        let mount_point = root.join("a/mounted");
        for path in [&mount_point, &data] {
            fs::create_dir_all(path).expect("created");
        }
        fs::write(data.join("precious"), "").expect("written");
        symlink(&data, root.join("link")).expect("a link");
        nix::unistd::mkfifo(&root.join("pipe"), nix::sys::stat::Mode::S_IRWXU).expect("a pipe");
        mount(Some(&data), &mount_point, None::<&str>, MsFlags::MS_BIND, None::<&str>).expect("mounted");
        let counts = [count(&root), count(&root.join("link")), count(&mount_point)];
        let removals = [remove(&root), remove(&mount_point)].map(|result| result.map_err(|error| error.kind()));
        umount2(&mount_point, MntFlags::MNT_DETACH).expect("unmounted");
        assert_eq!(counts, [4, 1, 2]);
        assert_eq!(removals, [Err(io::ErrorKind::ResourceBusy); 2]);
        remove(&root).expect("removed");
        assert!(data.join("precious").exists());
    }
}
