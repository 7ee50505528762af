//! Checks host paths, lists directories and sets the ownership of files. All functions block.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1 as core;

use crate::volumes::error::{VolumeError, io_context};

/// Permission bits that `fsGroup` adds to the files of a writable volume.
pub const READ_WRITE_MASK: u32 = 0o660;

/// Sets a path's mode regardless of the umask. With an `fsGroup`, also sets the group, adds `at_least`, and sets the
/// setgid bit on directories so that new files inherit the group.
///
/// # Errors
/// Fails if the owner or mode cannot be changed.
pub fn set_ownership(path: &Path, mode: u32, at_least: u32, group: Option<u32>) -> Result<(), VolumeError> {
    let mut mode = mode;
    if let Some(group) = group {
        std::os::unix::fs::chown(path, None, Some(group)).map_err(io_context("applying the fsGroup to", path))?;
        mode |= at_least | if path.is_dir() { 0o2110 } else { 0 };
    }
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(io_context("setting the mode of", path))
}

/// Checks a `hostPath` against its `type`, and creates it if the type allows that.
///
/// # Errors
/// Fails if the path is invalid, has the wrong type or cannot be created.
#[expect(clippy::disallowed_methods, reason = "an empty file has no contents to lose")]
pub fn prepare_host_path(host: &core::HostPathVolumeSource) -> Result<(), VolumeError> {
    let path = Path::new(&host.path);
    if !path.is_absolute() || path.components().any(|part| part == std::path::Component::ParentDir) {
        return Err(VolumeError::InvalidHostPath(host.path.clone()));
    }
    let wrong = |expected| Err(VolumeError::HostPathType { path: host.path.clone(), expected });
    let kind = fs::metadata(path).map(|meta| meta.file_type()).ok();
    let is = |check: fn(&fs::FileType) -> bool| kind.as_ref().is_some_and(check);
    match (host.type_.as_deref().unwrap_or_default(), kind.is_some()) {
        // Without a type, a missing path is created as a directory, as on a Kubernetes node.
        ("" | "DirectoryOrCreate", false) => fs::create_dir_all(path).map_err(io_context("creating", path)),
        ("FileOrCreate", false) => fs::write(path, b"").map_err(io_context("creating", path)),
        ("Directory" | "DirectoryOrCreate", _) if !is(fs::FileType::is_dir) => wrong("a directory"),
        ("File" | "FileOrCreate", _) if !is(fs::FileType::is_file) => wrong("a file"),
        ("Socket", _) if !is(FileTypeExt::is_socket) => wrong("a socket file"),
        ("CharDevice", _) if !is(FileTypeExt::is_char_device) => wrong("a character device"),
        ("BlockDevice", _) if !is(FileTypeExt::is_block_device) => wrong("a block device"),
        _ => Ok(()),
    }
}

/// Returns the names of a directory's entries, sorted because the file system's order is arbitrary.
pub fn names(dir: &Path) -> io::Result<Vec<OsString>> {
    let mut names: Vec<OsString> = fs::read_dir(dir)?.flatten().map(|entry| entry.file_name()).collect();
    names.sort_unstable();
    Ok(names)
}

/// Returns the entries of a directory, which may be missing.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn children(directory: &Path) -> Result<Vec<PathBuf>, VolumeError> {
    match fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(io_context("reading", directory)),
    }
}
