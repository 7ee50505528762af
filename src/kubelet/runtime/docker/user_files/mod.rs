//! Keeps a container's `/etc/passwd` and `/etc/group` from hanging or inflating Docker (moby/moby#38972).
//!
//! Both are read at every start and exec, even for a numeric user, and by two programs:
//!
//! - dockerd sees the root file system without mounts. It waits for a FIFO for ever, and parses a file in its own
//!   memory. So an image is checked before a container is created, and a container before each exec.
//! - `runc init` sees the mounts too, and waits for a FIFO while Docker holds the container's lock. So that view is
//!   also checked before an exec, and a `runc init` that hangs is killed.
//!
//! A container can still replace a file between the check and dockerd's read. **Invariant:** a container whose exec
//! hangs gets no further one, so it cannot use up dockerd's threads.

mod container;
mod content;
mod image;
#[cfg(test)]
mod tests;

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

pub(super) use container::{ExecGates, kill_runc_init, watch_start};
pub(super) use image::ImageChecks;

use content::{Descriptors, MAX_BYTES, MAX_FIELDS, MAX_LINES};

const PATHS: [&str; 2] = ["/etc/passwd", "/etc/group"];
/// Size in bytes up to which a file is not read, because no content makes it cost dockerd more than the limits allow.
const SMALL_BYTES: u64 = 64 << 10;
/// Maximum number of path components that are resolved for one file, including those of symbolic links.
const MAX_COMPONENTS: usize = 256;
/// The device number of `/dev/null`.
const NULL_DEVICE: u64 = 0x103;

/// Why a file must not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Defect {
    #[error("is not a regular file")]
    Special,
    #[error("has more than {} MiB, {} lines or {} fields and members", MAX_BYTES >> 20, MAX_LINES, MAX_FIELDS)]
    TooLarge,
    #[error("cannot be read")]
    Unreadable,
    #[error("is a symbolic link that cannot be followed")]
    Link,
}

/// A file that must not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{path} {defect}")]
struct UserFileError {
    path: &'static str,
    defect: Defect,
}

/// The program that reads the files.
#[derive(Clone, Copy)]
enum Reader<'a> {
    /// A file that is not small is read through these descriptors, to find what it costs.
    Dockerd(&'a Descriptors),
    /// It runs in the container's cgroup, so the container pays for a large file.
    RuncInit,
}

/// Checks both files below the directory `root`. Blocks.
fn check_root(root: &Path, reader: Reader<'_>) -> Result<(), UserFileError> {
    for path in PATHS {
        let error = |defect| UserFileError { path, defect };
        let resolved = root.join(resolve(root, path).map_err(error)?);
        // Both readers skip a file that they cannot open.
        let Ok(metadata) = fs::symlink_metadata(&resolved) else { continue };
        let bytes = file_size(&metadata).map_err(error)?;
        if let Reader::Dockerd(descriptors) = reader
            && bytes > SMALL_BYTES
        {
            descriptors.check(&resolved).map_err(error)?;
        }
    }
    Ok(())
}

/// Returns the number of bytes that reading a file yields, unless that may block or never end.
fn file_size(metadata: &Metadata) -> Result<u64, Defect> {
    let is_null = metadata.file_type().is_char_device() && metadata.rdev() == NULL_DEVICE;
    if is_null || metadata.is_dir() {
        return Ok(0);
    }
    if !metadata.is_file() {
        return Err(Defect::Special);
    }
    Ok(metadata.len())
}

/// Follows the symbolic links of `path` within `root`, and returns a relative path.
///
/// Like Docker's `FollowSymlinkInScope`, and unlike the kernel, it resolves `..` after a directory that does not exist.
fn resolve(root: &Path, path: &str) -> Result<PathBuf, Defect> {
    let mut resolved = PathBuf::new();
    let mut rest = PathBuf::from(path);
    for _ in 0..MAX_COMPONENTS {
        let mut components = rest.components();
        let Some(component) = components.next() else { return Ok(resolved) };
        let mut next = components.as_path().to_owned();
        match component {
            Component::RootDir => resolved.clear(),
            Component::ParentDir => {
                resolved.pop();
            }
            Component::Normal(name) => {
                resolved.push(name);
                // What a path there names depends on the process that opens it.
                if resolved == Path::new("proc") {
                    return Err(Defect::Special);
                }
                if let Ok(target) = fs::read_link(root.join(&resolved)) {
                    resolved.pop();
                    next = target.join(next);
                }
            }
            Component::CurDir | Component::Prefix(_) => {}
        }
        rest = next;
    }
    Err(Defect::Link)
}
