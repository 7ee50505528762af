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
mod image;
#[cfg(test)]
mod tests;

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

pub(super) use container::{ExecGates, kill_runc_init, watch_start};
pub(super) use image::ImageChecks;

const PATHS: [&str; 2] = ["/etc/passwd", "/etc/group"];
/// Maximum size of each file, in bytes. That is about 2,000 users. dockerd needs up to 100 times as much for each
/// start or exec, because it keeps a struct for every matching line.
const MAX_BYTES: u64 = 128 << 10;
/// Maximum number of path components that are resolved for one file, including those of symbolic links.
const MAX_COMPONENTS: usize = 256;
/// The device number of `/dev/null`.
const NULL_DEVICE: u64 = 0x103;

/// Why a file must not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Defect {
    #[error("is not a regular file")]
    Special,
    #[error("exceeds the limit of {} bytes", MAX_BYTES)]
    TooLarge,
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    Dockerd,
    /// It runs in the container's cgroup, so the container pays for a large file.
    RuncInit,
}

/// Checks both files below the directory `root`. It opens neither, but blocks.
fn check_root(root: &Path, reader: Reader) -> Result<(), UserFileError> {
    for path in PATHS {
        let error = |defect| UserFileError { path, defect };
        let resolved = resolve(root, path).map_err(error)?;
        // Both readers skip a file that they cannot open.
        if let Ok(metadata) = fs::symlink_metadata(root.join(resolved)) {
            check_file(&metadata, reader).map_err(error)?;
        }
    }
    Ok(())
}

fn check_file(metadata: &Metadata, reader: Reader) -> Result<(), Defect> {
    let is_null = metadata.file_type().is_char_device() && metadata.rdev() == NULL_DEVICE;
    if is_null || metadata.is_dir() {
        return Ok(());
    }
    if !metadata.is_file() {
        return Err(Defect::Special);
    }
    if reader == Reader::Dockerd && metadata.len() > MAX_BYTES {
        return Err(Defect::TooLarge);
    }
    Ok(())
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
