//! Writes, checks and repairs the directory that holds an image's files for `image` volumes. All functions block.
//!
//! ```text
//! <data-dir>/kubelet/images/<id>/            the files
//!                           <id>.complete    the marker: their number and total size
//! ```
//! **Invariants:** the marker is written only after the files are synced. A directory without a valid marker may be
//! damaged, or intact and in use. A repair therefore removes nothing and keeps every inode.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

use crate::util::tree::{self, DirWalker};

/// Number of bytes of a file that are compared at a time.
const CHUNK_BYTES: u64 = 256 << 10;

/// Returns the path of the marker of `dir`.
pub fn marker(dir: &Path) -> PathBuf {
    dir.with_extension("complete")
}

/// Returns whether `dir` was synced, and still has as many files and bytes as it had then. Reads no contents.
///
/// # Errors
/// Fails if the marker or a directory exists but cannot be read.
pub fn is_complete(dir: &Path) -> io::Result<bool> {
    match fs::read(marker(dir)) {
        Ok(recorded) => Ok(recorded == summarize(dir)?.as_bytes()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Durably unpacks an archive as the new directory `dir`, without the `added_paths` that are empty.
///
/// # Errors
/// Fails if the archive is invalid or a file cannot be written.
pub fn install(tar: impl Read, dir: &Path, added_paths: &[&str]) -> io::Result<()> {
    let staged = dir.with_extension("new");
    // Remove any leftovers of a crash.
    tree::remove(&staged)?;
    fs::create_dir_all(&staged)?;

    // The tar crate rejects paths and links that lead outside the directory.
    for_each_entry(tar, added_paths, |_, entry| entry.unpack_in(&staged).map(drop))?;
    commit(&staged, dir)
}

/// Durably restores the files of `dir` that are missing or differ from the archive that it was unpacked from.
///
/// # Errors
/// Fails if the archive is invalid or a file cannot be written.
pub fn repair(tar: impl Read, dir: &Path, added_paths: &[&str]) -> io::Result<()> {
    tree::remove(&marker(dir))?;
    fs::create_dir_all(dir)?;
    let root = dir.canonicalize()?;

    let mut repaired = 0_u64;
    for_each_entry(tar, added_paths, |name, entry| {
        let path = root.join(name.trim_prefix("/"));
        let was_damaged = match fs::symlink_metadata(&path) {
            Ok(_) if entry.header().entry_type().is_file() => restore_contents(&path, entry)?,
            Ok(_) => false,
            Err(error) if error.kind() == io::ErrorKind::NotFound => entry.unpack_in(&root)?,
            Err(error) => return Err(error),
        };
        repaired += u64::from(was_damaged);
        Ok(())
    })?;

    if repaired > 0 {
        tracing::warn!(?dir, files = repaired, "repaired damaged files of an image volume");
    }
    commit(dir, dir)
}

/// Syncs `staged`, gives it the name `dir`, which it may already have, and writes the marker.
fn commit(staged: &Path, dir: &Path) -> io::Result<()> {
    base::fs::commit_tree(staged, dir)?;
    base::fs::replace(&marker(dir), summarize(dir)?, 0o644)
}

/// Returns the contents of the marker.
fn summarize(dir: &Path) -> io::Result<String> {
    let mut entries = 0_u64;
    let mut bytes = 0_u64;
    for entry in DirWalker::new(dir) {
        let metadata = entry.map_err(io::Error::other)?.metadata;
        entries += 1;
        if metadata.is_file() {
            bytes = bytes.saturating_add(metadata.len());
        }
    }
    Ok(format!("{entries} entries, {bytes} bytes\n"))
}

/// Visits the entries of an archive with their paths, except its root and the `added_paths` that are empty.
fn for_each_entry<R: Read>(
    tar: R,
    added_paths: &[&str],
    mut visit: impl FnMut(&Path, &mut tar::Entry<'_, R>) -> io::Result<()>,
) -> io::Result<()> {
    let mut archive = tar::Archive::new(tar);
    archive.set_preserve_permissions(true);
    archive.set_preserve_ownerships(true);

    for entry in archive.entries()? {
        let mut entry = entry?;
        let path: PathBuf = entry.path()?.components().filter(|part| *part != Component::CurDir).collect();
        let is_added = added_paths.iter().any(|added| path == Path::new(added)) && entry.size() == 0;
        if !is_added && !path.as_os_str().is_empty() {
            visit(&path, &mut entry)?;
        }
    }
    Ok(())
}

/// Overwrites the parts of the file `path` that differ from `original`. Returns whether there were any.
fn restore_contents(path: &Path, mut original: impl Read) -> io::Result<bool> {
    // The image chooses its links, and they may lead anywhere on the node. Pods cannot change them.
    if path.canonicalize()? != path {
        return Err(io::Error::other(format!("{path:?} leads through a symbolic link")));
    }

    // A running program cannot be opened for writing, and a blocking open would wait for a container's lease.
    let open = |writes| File::options().read(true).write(writes).custom_flags(libc::O_NONBLOCK).open(path);
    let file = open(false)?;
    let mut was_damaged = false;
    let mut offset = 0;
    let mut expected = Vec::new();

    while original.by_ref().take(CHUNK_BYTES).read_to_end(&mut expected)? > 0 {
        let mut actual = vec![0; expected.len()];
        if file.read_exact_at(&mut actual, offset).is_err() || actual != expected {
            open(true)?.write_all_at(&expected, offset)?;
            was_damaged = true;
        }
        offset += expected.len() as u64;
        expected.clear();
    }

    if file.metadata()?.len() != offset {
        open(true)?.set_len(offset)?;
        was_damaged = true;
    }
    Ok(was_damaged)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn files_added_by_the_runtime_are_not_unpacked() {
        let mut tar = tar::Builder::new(Vec::new());
        let mut add = |name: &str, kind: tar::EntryType, bytes: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(bytes.len() as u64);
            header.set_mode(0o750);
            header.set_uid(5);
            header.set_gid(6);
            tar.append_data(&mut header, name, bytes).expect("added");
        };
        let file = tar::EntryType::Regular;
        let dir = tar::EntryType::Directory;
        for name in ["./", "./dev/", "./dev/pts/", "./proc/", "./etc/", "./models/"] {
            add(name, dir, b"");
        }
        add("./.dockerenv", file, b"");
        add("./dev/console", file, b"");
        add("./etc/hosts", file, b"own");
        add("./etc/hostname", file, b"");
        add("./models/small", file, b"model");
        let dir = tempfile::tempdir().expect("a directory");
        let to = dir.path().join("image");
        install(tar.into_inner().expect("a tar").as_slice(), &to, crate::runtime::docker::PROFILE.added_paths)
            .expect("unpacked");
        let names = |at: &Path| -> Vec<String> {
            let mut names: Vec<_> = fs::read_dir(at)
                .expect("there")
                .flatten()
                .map(|e| e.file_name().to_string_lossy().into_owned())
                .collect();
            names.sort();
            names
        };
        assert_eq!(names(&to), ["etc", "models"]);
        assert_eq!(names(&to.join("etc")), ["hosts"]);
        let meta = fs::metadata(to.join("models/small")).expect("there");
        assert_eq!((meta.mode() & 0o7777, meta.uid(), meta.gid(), meta.len()), (0o750, 5, 6, 5));
    }

    fn archive(names: &[&str], contents: &[u8]) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for name in names {
            let mut header = tar::Header::new_gnu();
            header.set_size(contents.len() as u64);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(1000);
            tar.append_data(&mut header, name, contents).expect("added");
        }
        tar.into_inner().expect("an archive")
    }

    #[test]
    #[ignore = "needs root"]
    fn a_repair_restores_damaged_files_in_place_and_leaves_the_others() {
        let names = ["truncated", "zeroed", "sub/lost", "intact"];
        let contents = b"abc".repeat(200_000);
        let tar = archive(&names, &contents);
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("image");
        install(tar.as_slice(), &dir, &[]).expect("installed");
        assert!(is_complete(&dir).expect("checked"));

        let in_use = File::options().write(true).open(dir.join("truncated")).expect("opened");
        in_use.set_len(CHUNK_BYTES + 1).expect("truncated");
        assert!(!is_complete(&dir).expect("checked"));
        fs::write(dir.join("zeroed"), vec![0; contents.len()]).expect("zeroed");
        fs::remove_dir_all(dir.join("sub")).expect("removed");
        repair(tar.as_slice(), &dir, &[]).expect("repaired");

        for name in names {
            assert!(fs::read(dir.join(name)).expect(name) == contents, "{name}");
        }
        assert_eq!(in_use.metadata().expect("there").len(), contents.len() as u64);
        assert_eq!(fs::metadata(dir.join("intact")).expect("there").mtime(), 1000);
        assert!(is_complete(&dir).expect("checked"));
    }

    #[test]
    fn a_repair_writes_nothing_through_a_link() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("image");
        fs::create_dir(&dir).expect("created");
        fs::write(parent.path().join("outside"), "kept").expect("written");
        symlink("..", dir.join("up")).expect("linked");
        symlink("../outside", dir.join("link")).expect("linked");

        for name in ["up/outside", "link", "up/new"] {
            assert!(repair(archive(&[name], b"changed").as_slice(), &dir, &[]).is_err(), "{name}");
        }
        assert_eq!(fs::read_to_string(parent.path().join("outside")).expect("read"), "kept");
    }
}
