//! Replaces files so that a power cut leaves either the old or the new contents.
//!
//! The steps are always the same: write under another name, sync, rename, and sync the directory. All functions block;
//! call them through [`crate::task::blocking`]. Like those of `std::fs`, their errors do not name the path.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use tempfile::NamedTempFile;

/// The start of the name of every temporary file. Code that lists a directory must ignore such files.
pub const TEMPORARY_PREFIX: &str = ".hactl-partial-";

/// Creates or replaces the file `path`. It gets exactly the permissions `mode`, whatever the umask.
///
/// # Errors
/// Fails if the directory is missing or the file cannot be written. `path` never has partial contents.
pub fn replace(path: &Path, contents: impl AsRef<[u8]>, mode: u32) -> io::Result<()> {
    let mut file = Replacement::create(path, mode)?;
    file.write_all(contents.as_ref())?;
    file.commit()
}

/// Like [`replace`] with mode 0600, and creates missing directories with mode 0700.
///
/// # Errors
/// Fails if a directory or the file cannot be written.
pub fn replace_private(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    create_dirs(parent(path), 0o700)?;
    replace(path, contents, 0o600)
}

/// The new contents of a file, written as a stream. Dropping it before [`Self::commit`] leaves the file unchanged.
#[derive(Debug)]
pub struct Replacement {
    temporary: NamedTempFile,
    path: Box<Path>,
    mode: u32,
}

impl Replacement {
    /// Creates a temporary file beside `path`, and removes those that a crash left there.
    ///
    /// # Errors
    /// Fails if the directory is missing or not writable.
    pub fn create(path: &Path, mode: u32) -> io::Result<Self> {
        let dir = parent(path);
        // Not `tempfile_in`, which would add the random name to the error.
        let temporary = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).make_in(dir, create_private)?;

        // The lock marks the file as in use. Without locks, abandoned files stay.
        if temporary.as_file().try_lock().is_ok()
            && let Err(error) = remove_abandoned(dir)
        {
            tracing::debug!(dir = %dir.display(), %error, "failed to remove abandoned temporary files");
        }
        Ok(Self { temporary, path: path.into(), mode })
    }

    /// Returns the temporary file, which is open for reading and writing.
    pub fn file(&self) -> &File {
        self.temporary.as_file()
    }

    /// Makes the contents durable under the final name.
    ///
    /// # Errors
    /// Fails if a sync or the rename fails. The file then has either the old or the new contents.
    pub fn commit(self) -> io::Result<()> {
        self.file().set_permissions(Permissions::from_mode(self.mode))?;
        self.file().sync_all()?;
        self.temporary.persist(&self.path)?;
        sync(parent(&self.path))
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file().flush()
    }
}

fn create_private(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
}

fn remove_abandoned(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(TEMPORARY_PREFIX.as_bytes()) {
            continue;
        }

        // A writer locks its file before the first write, so an empty file may be about to be locked.
        let metadata = entry.metadata()?;
        if metadata.is_file() && metadata.len() > 0 && File::open(entry.path())?.try_lock().is_ok() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Durably renames a link, or a file or directory whose contents are already durable.
///
/// # Errors
/// Fails if the rename or the sync of either directory fails.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync(parent(to))?;
    if parent(from) != parent(to) {
        sync(parent(from))?;
    }
    Ok(())
}

/// Syncs everything in the directory `staged`, and then renames it to `path`. Does not follow symbolic links.
///
/// # Errors
/// Fails if a sync fails, or if `path` exists and is not an empty directory.
pub fn commit_tree(staged: &Path, path: &Path) -> io::Result<()> {
    // One call for the whole file system, because a tree can have a million files and each sync flushes the disk.
    nix::unistd::syncfs(File::open(staged)?)?;
    rename(staged, path)
}

/// Durably creates `dir` and its missing parents, with `mode` less the umask. Existing directories keep their mode.
///
/// # Errors
/// Fails if a directory cannot be created or synced.
pub fn create_dirs(dir: &Path, mode: u32) -> io::Result<()> {
    let missing: Vec<&Path> = dir.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    DirBuilder::new().recursive(true).mode(mode).create(dir)?;
    missing.into_iter().try_for_each(|created| sync(parent(created)))
}

/// Makes the contents of a file or the entries of a directory durable.
///
/// # Errors
/// Fails if `path` cannot be opened or the disk reports an error.
pub fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Drops a file's pages from the page cache, so that the next read comes from the disk. Unwritten pages stay.
///
/// # Errors
/// Fails if `file` is not a regular file or a directory.
pub fn evict(file: &File) -> io::Result<()> {
    Ok(nix::fcntl::posix_fadvise(file, 0, 0, nix::fcntl::PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

/// Writes to a file of `/proc` or `/sys`, which cannot be replaced and is not on a disk.
///
/// # Errors
/// Fails if the file is missing or the kernel rejects the value.
pub fn write_kernel(path: impl AsRef<Path>, value: impl AsRef<[u8]>) -> io::Result<()> {
    fs::write(path, value)
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn contents_and_mode_change_only_on_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/file");
        replace_private(&path, "old").unwrap();
        assert_eq!(mode(parent(&path)), 0o700);

        Replacement::create(&path, 0o666).unwrap().write_all(b"dropped").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(mode(&path), 0o600);
        assert_eq!(fs::read_dir(parent(&path)).unwrap().count(), 1);

        replace(&path, "new", 0o666).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(mode(&path), 0o666);
    }

    #[test]
    fn a_temporary_file_is_removed_only_if_it_is_abandoned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut slow = Replacement::create(&path, 0o600).unwrap();
        slow.write_all(b"slow").unwrap();
        let abandoned = dir.path().join(format!("{TEMPORARY_PREFIX}crash"));
        fs::write(&abandoned, "secret").unwrap();

        replace(&path, "quick", 0o600).unwrap();
        assert!(!abandoned.exists());

        slow.commit().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"slow");
    }

    #[test]
    fn a_tree_is_committed_without_following_links() {
        let dir = tempfile::tempdir().unwrap();
        let staged = dir.path().join("staged");
        replace_private(&staged.join("a/file"), "contents").unwrap();
        std::os::unix::fs::symlink("/missing", staged.join("dangling")).unwrap();
        std::os::unix::fs::symlink(".", staged.join("loop")).unwrap();

        commit_tree(&staged, &dir.path().join("tree")).unwrap();
        assert_eq!(fs::read(dir.path().join("tree/a/file")).unwrap(), b"contents");
    }
}
