//! Resolves paths that only root and the user that runs hactl can change, like sshd's `StrictModes`. Files whose
//! contents give control of a machine or the cluster are read through this module. All functions block.
//!
//! **Invariant:** a path is resolved from the root down, and each folder is checked before a name is looked up in it.
//! No other user can change what has been checked, so there is no race between the check and the use of the result.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// Maximum number of symbolic links in one path, as in Linux.
const MAX_LINKS: usize = 40;
/// The write permissions of the group and of others. An ACL that lets anyone write sets the first.
const SHARED_WRITE_BITS: u32 = 0o022;
const STICKY_BIT: u32 = 0o1000;

/// The reason why a path cannot be used. The message follows the path.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path does not exist or cannot be read.
    #[error("cannot read it: {0}")]
    Io(#[from] io::Error),
    /// Another user can change this file, or this folder on the way to it.
    #[error(
        "a user other than root can change {0:?}; use another location, or run `chown root` and `chmod go-w` on it"
    )]
    Untrusted(PathBuf),
    /// The path names a folder, a FIFO, a socket or a device.
    #[error("it is not a regular file")]
    NotRegular,
    /// The file is larger than this number of bytes.
    #[error("it exceeds the limit of {0} bytes")]
    TooLarge(u64),
}

/// Returns the absolute path, without symbolic links, of a file or folder that no other user can change or replace.
///
/// A sticky folder of root, such as `/tmp`, may be passed only into a subfolder. Another user could have moved or
/// hard-linked one of root's files or links there, but cannot do so with a folder.
///
/// # Errors
/// [`Error::Untrusted`] names the first file or folder that another user can change. [`Error::Io`] if the path does not
/// exist or has more than 40 links.
pub fn resolve(path: &Path) -> Result<PathBuf, Error> {
    let mut remaining = std::path::absolute(path)?;
    let mut resolved = PathBuf::new();
    let mut is_shared = false;
    let mut links = 0;

    loop {
        let mut components = remaining.components();
        let next = match components.next() {
            None if is_shared => return Err(Error::Untrusted(resolved)),
            None => return Ok(resolved),
            Some(Component::CurDir) => resolved.clone(),
            Some(Component::ParentDir) => resolved.parent().unwrap_or(&resolved).to_owned(),
            Some(component) => resolved.join(component),
        };
        remaining = components.as_path().to_owned();

        let metadata = fs::symlink_metadata(&next)?;
        if is_shared && !metadata.is_dir() {
            return Err(Error::Untrusted(resolved));
        }

        // The owner of a link does not matter: only those who can write to its folder can replace it.
        if metadata.is_symlink() {
            links += 1;
            if links > MAX_LINKS {
                return Err(Error::Io(nix::errno::Errno::ELOOP.into()));
            }
            remaining = fs::read_link(&next)?.join(remaining);
            continue;
        }

        is_shared = metadata.mode() & SHARED_WRITE_BITS != 0;
        let is_sticky = metadata.is_dir() && metadata.mode() & STICKY_BIT != 0;
        if !has_trusted_owner(&metadata) || (is_shared && !is_sticky) {
            return Err(Error::Untrusted(next));
        }
        resolved = next;
    }
}

fn has_trusted_owner(metadata: &Metadata) -> bool {
    metadata.uid() == 0 || metadata.uid() == nix::unistd::geteuid().as_raw()
}

/// Opens a regular file that no other user can change or replace, for reading.
///
/// # Errors
/// Those of [`resolve`], and [`Error::NotRegular`]. A FIFO is not opened, because that would wait for a writer.
pub fn open(path: &Path) -> Result<File, Error> {
    let resolved = resolve(path)?;
    if !fs::metadata(&resolved)?.is_file() {
        return Err(Error::NotRegular);
    }
    Ok(File::open(resolved)?)
}

/// Reads a text file of at most `max_bytes` that no other user can change or replace.
///
/// # Errors
/// Those of [`open`], [`Error::TooLarge`], and [`Error::Io`] if the text is not UTF-8.
pub fn read_to_string(path: &Path, max_bytes: u64) -> Result<String, Error> {
    let text = io::read_to_string(open(path)?.take(max_bytes.saturating_add(1)))?;
    if text.len() as u64 > max_bytes {
        return Err(Error::TooLarge(max_bytes));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn every_folder_and_link_on_the_way_counts() {
        let dir = tempfile::tempdir().expect("dir");
        let top = dir.path().canonicalize().expect("exists");
        let at = |name: &str| top.join(name);
        let chmod = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
        for (name, mode) in
            [("", 0o700), ("own", 0o755), ("open", 0o775), ("open/own", 0o755), ("tmp", 0o1777), ("tmp/own", 0o755)]
        {
            fs::create_dir_all(at(name)).expect("dir");
            chmod(&at(name), mode);
            fs::write(at(name).join("file"), "text").expect("write");
            chmod(&at(name).join("file"), 0o644);
        }
        chmod(&at("file"), 0o1666);
        symlink(at("own"), at("absolute")).expect("link");
        for (link, target) in [
            ("relative", "./absolute/../own/file"),
            ("deep", "tmp/own"),
            ("through", "open/link"),
            ("open/link", "../own/file"),
            ("tmp/link", "../own"),
            ("loop", "loop"),
        ] {
            symlink(target, at(link)).expect("link");
        }
        for link in ["hard", "tmp/hard"] {
            fs::hard_link(at("own/file"), at(link)).expect("link");
        }
        nix::unistd::mkfifo(&at("fifo"), nix::sys::stat::Mode::S_IRWXU).expect("fifo");

        for name in ["own/file", "absolute/file", "relative", "hard", "tmp/own/file", "deep/../../own/file"] {
            assert_eq!(read_to_string(&at(name), 4).expect(name), "text");
        }
        for (name, cause) in [
            ("file", "file"),
            ("open/own/file", "open"),
            ("open/own/../../own/file", "open"),
            ("through", "open"),
            ("tmp", "tmp"),
            ("tmp/file", "tmp"),
            ("tmp/hard", "tmp"),
            ("tmp/link/file", "tmp"),
            ("deep/../file", "tmp"),
        ] {
            let result = resolve(&at(name));
            assert!(matches!(&result, Err(Error::Untrusted(path)) if *path == at(cause)), "{name}: {result:?}");
        }
        assert!(matches!(open(&at("loop")), Err(Error::Io(_))));
        assert!(matches!(open(&at("fifo")), Err(Error::NotRegular)));
        assert!(matches!(read_to_string(&at("hard"), 3), Err(Error::TooLarge(3))));
    }
}
