//! Writes the files of ConfigMap, Secret, downward API and projected volumes, like Kubernetes' `AtomicWriter`.
//!
//! ```text
//! <volume>/<key> -> ..data/<key>
//!          ..data -> ..<digest of the files>
//! ```
//! Nothing is synced, because that would slow the start of every pod. A power cut can therefore leave the link with
//! empty files behind it. **Invariant:** the link's name is never trusted; the files are compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use crate::util::tree;
use crate::volumes::error::{VolumeError, io_context};
use crate::volumes::host_files::{names, set_ownership};
use crate::volumes::projected::{ProjectedFile, ProjectedFiles};
use crate::volumes::subpath;

const DATA_LINK: &str = "..data";
/// Permission bits that `fsGroup` adds to the files.
const READ_ONLY_MASK: u32 = 0o440;
/// A container may hold a lease on a file, for which a blocking open would wait.
const OPEN_FLAGS: i32 = libc::O_NONBLOCK | libc::O_NOFOLLOW;

/// Makes the volume in `dir` hold `files`, with `group` as the pod's `fsGroup`. Blocks.
///
/// During an update, readers see all of the old files or all of the new ones. Intact files are not written again.
///
/// # Errors
/// Fails if a file or link cannot be read or written.
pub fn write(dir: &Path, files: &ProjectedFiles, group: Option<u32>) -> Result<(), VolumeError> {
    let old = fs::read_link(dir.join(DATA_LINK)).ok();
    let version = PathBuf::from(format!("..{}", digest(files)));
    let target = dir.join(&version);
    if old.as_ref() == Some(&version) && target.is_dir() {
        repair(&target, files, group)?;
        return link_keys(dir, files);
    }

    // Remove any leftovers of a crash.
    tree::remove(&target).map_err(io_context("removing", &target))?;
    fs::create_dir(&target).map_err(io_context("creating", &target))?;
    for (name, file) in files {
        write_file(&target, &target.join(name), file, group)?;
    }
    set_ownership(&target, 0o755, READ_ONLY_MASK, group)?;
    set_ownership(dir, 0o755, READ_ONLY_MASK, group)?;

    swap_data_link(dir, &version)?;
    link_keys(dir, files)?;

    if let Some(old) = old
        && old != version
    {
        // Still open files keep their contents.
        tree::remove(&dir.join(old)).map_err(io_context("removing the old contents of", dir))?;
    }
    Ok(())
}

/// Rewrites the damaged files in place, so that a running container sees the repair even through a `subPath` mount.
fn repair(target: &Path, files: &ProjectedFiles, group: Option<u32>) -> Result<(), VolumeError> {
    // Of two spellings of one path, such as `./a` and `a`, the later one was written last.
    let mut by_path = BTreeMap::new();
    for (name, file) in files {
        by_path.insert(target.join(name), file);
    }

    for (path, file) in by_path {
        if !is_damaged(&path, &file.bytes).map_err(io_context("reading", &path))? {
            continue;
        }
        // With `Bidirectional` propagation, a container's mount of other data can cover the file.
        if subpath::mounts_below(target)?.iter().any(|(mount, _)| path.starts_with(mount)) {
            continue;
        }

        write_file(target, &path, file, group)?;
        tracing::warn!(?path, "repaired a damaged file of a pod's volume");
    }
    Ok(())
}

/// Returns whether the file is missing or has other contents.
pub(super) fn is_damaged(path: &Path, expected: &[u8]) -> io::Result<bool> {
    let file = match File::options().read(true).custom_flags(OPEN_FLAGS).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        opened => opened?,
    };

    let mut actual = Vec::with_capacity(expected.len());
    file.take(expected.len() as u64 + 1).read_to_end(&mut actual)?;
    Ok(actual != expected)
}

/// Writes the file `path`, and creates its parents below `target`.
fn write_file(target: &Path, path: &Path, file: &ProjectedFile, group: Option<u32>) -> Result<(), VolumeError> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(io_context("creating", parent))?;
    }
    let opened = File::options().write(true).create(true).truncate(true).custom_flags(OPEN_FLAGS).open(path);
    opened.and_then(|mut opened| opened.write_all(&file.bytes)).map_err(io_context("writing", path))?;

    lchown(path, file.owner, None).map_err(io_context("changing the owner of", path))?;
    set_ownership(path, file.mode, READ_ONLY_MASK, group)?;
    for parent in path.ancestors().skip(1).take_while(|parent| *parent != target) {
        set_ownership(parent, 0o755, READ_ONLY_MASK, group)?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "the files are compared after a boot instead of being synced")]
fn swap_data_link(dir: &Path, version: &Path) -> Result<(), VolumeError> {
    let staged = dir.join("..data_tmp");
    // Only a crash leaves this link. If it cannot be removed, the next step fails.
    let _ = fs::remove_file(&staged);
    symlink(version, &staged).map_err(io_context("linking", &staged))?;

    let link = dir.join(DATA_LINK);
    fs::rename(&staged, &link).map_err(io_context("swapping", &link))
}

/// Links the first component of each file's path through `..data`, and removes the links of former files.
fn link_keys(dir: &Path, files: &ProjectedFiles) -> Result<(), VolumeError> {
    let keys: BTreeSet<&str> =
        files.keys().filter_map(|name| name.split('/').find(|part| !part.is_empty() && *part != ".")).collect();
    for key in &keys {
        let link = dir.join(key);
        // The mount point of a nested mount may have this name. Replacing it would detach that mount.
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA_LINK).join(key), &link).map_err(io_context("linking", &link))?;
        }
    }

    for name in names(dir).map_err(io_context("reading", dir))? {
        let path = dir.join(&name);
        let name = name.to_string_lossy();
        if !name.starts_with("..") && !keys.contains(name.as_ref()) && path.is_symlink() {
            fs::remove_file(&path).map_err(io_context("removing", &path))?;
        }
    }
    Ok(())
}

fn digest(files: &ProjectedFiles) -> String {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for (name, file) in files {
        let owner = file.owner.unwrap_or(0).to_be_bytes();
        for part in [name.as_bytes(), &file.mode.to_be_bytes(), &owner, &file.bytes] {
            context.update(&(part.len() as u64).to_be_bytes());
            context.update(part);
        }
    }
    hex::encode(&context.finish().as_ref()[..12])
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    fn files(entries: &[(&str, &str)]) -> ProjectedFiles {
        entries
            .iter()
            .map(|(name, text)| ((*name).to_owned(), ProjectedFile::new(text.as_bytes().to_vec(), 0o644)))
            .collect()
    }

    #[test]
    fn contents_are_swapped_whole() {
        let dir = tempfile::tempdir().expect("a directory");
        let at = |name: &str| fs::read_to_string(dir.path().join(name)).ok();
        write(dir.path(), &files(&[("a", "1"), ("sub/b", "2")]), None).expect("first");
        assert_eq!((at("a"), at("sub/b")), (Some("1".to_owned()), Some("2".to_owned())));
        let before = fs::read_link(dir.path().join("..data")).expect("a link");
        write(dir.path(), &files(&[("a", "1"), ("sub/b", "2")]), None).expect("again");
        assert_eq!(fs::read_link(dir.path().join("..data")).expect("a link"), before);
        write(dir.path(), &files(&[("a", "3"), ("c", "4")]), None).expect("changed");
        assert_eq!((at("a"), at("sub/b"), at("c")), (Some("3".to_owned()), None, Some("4".to_owned())));
        assert!(!dir.path().join(before).exists());
    }

    #[test]
    fn only_damaged_files_and_links_are_written_again() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let names = ["emptied", "zeroed", "sub/lost", "unlinked", "intact"];
        let mut all = files(&names.map(|name| (name, "text")));
        all.extend(files(&[("./intact", "overwritten")]));
        write(dir.path(), &all, None).expect("written");

        fs::write(path("emptied"), "").expect("emptied");
        fs::write(path("zeroed"), [0; 4]).expect("zeroed");
        fs::remove_dir_all(path("..data/sub")).expect("removed");
        fs::remove_file(path("unlinked")).expect("removed");
        File::open(path("intact")).expect("opened").set_modified(SystemTime::UNIX_EPOCH).expect("set");
        write(dir.path(), &all, None).expect("repaired");

        for name in names {
            assert_eq!(fs::read_to_string(path(name)).expect(name), "text", "{name}");
        }
        assert_eq!(fs::metadata(path("intact")).expect("there").modified().expect("a time"), SystemTime::UNIX_EPOCH);

        fs::remove_dir_all(path(DATA_LINK).canonicalize().expect("there")).expect("removed");
        write(dir.path(), &all, None).expect("repaired");
        assert_eq!(fs::read_to_string(path("intact")).expect("there"), "text");
    }
}
