//! Lists and reads the files of the manifests folder, within limits. All functions block.
//!
//! **Invariant:** only regular files that no other user can change are read, because a manifest is applied with an
//! administrator's rights.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Metadata};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rpc::trusted_path;

use super::error::ManifestError;

const EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];
const MAX_FILE_BYTES: u64 = 8 << 20;
/// Maximum total size of the files, which are kept in memory.
const MAX_FOLDER_BYTES: u64 = 64 << 20;
/// Maximum number of entries in the folder and its subfolders together.
const MAX_ENTRIES: u64 = 1000;
const MAX_DEPTH: u64 = 8;

/// The attributes of a file that change whenever its contents may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileStamp {
    inode: u64,
    bytes: u64,
    /// The modification time, in Unix seconds and nanoseconds.
    modified: (i64, i64),
    /// The time of the inode's last change, which no program can set.
    changed: (i64, i64),
}

impl FileStamp {
    /// Returns the stamp of a file that may be applied.
    fn checked(metadata: &Metadata) -> Result<Self, ManifestError> {
        if !metadata.is_file() {
            return Err(trusted_path::Error::NotRegular.into());
        }
        if metadata.len() > MAX_FILE_BYTES {
            return Err(ManifestError::Limit(MAX_FILE_BYTES >> 20, "MiB for a file; split it"));
        }
        let modified = (metadata.mtime(), metadata.mtime_nsec());
        let changed = (metadata.ctime(), metadata.ctime_nsec());
        Ok(Self { inode: metadata.ino(), bytes: metadata.len(), modified, changed })
    }

    /// Returns the modification time in Unix milliseconds. A time in the future counts as the time when it was set.
    pub fn modified_ms(self) -> i64 {
        let (seconds, nanoseconds) = self.modified.min(self.changed);
        seconds.saturating_mul(1000).saturating_add(nanoseconds / 1_000_000)
    }
}

/// The contents of the folder, by paths relative to it.
#[derive(Debug, Default)]
pub(super) struct FolderListing {
    /// The manifests, and the files and folders that cannot be used.
    pub entries: BTreeMap<PathBuf, Result<FileStamp, ManifestError>>,
    /// The hidden entries and the files with other extensions, such as an editor's swap and backup files.
    pub ignored: BTreeSet<PathBuf>,
    entry_count: u64,
    total_bytes: u64,
}

/// Lists the folder and its subfolders. A folder that does not exist is empty.
pub(super) fn scan(root: &Path) -> FolderListing {
    let mut listing = FolderListing::default();
    listing.add_folder(root, Path::new(""), 0);
    listing
}

impl FolderListing {
    fn add_folder(&mut self, root: &Path, folder: &Path, depth: u64) {
        match self.try_add_folder(root, folder, depth) {
            Ok(()) => {}
            Err(ManifestError::Unreadable(error) | ManifestError::Path(trusted_path::Error::Io(error)))
                if error.kind() == ErrorKind::NotFound => {}
            Err(error) => drop(self.entries.insert(folder.to_owned(), Err(error))),
        }
    }

    fn try_add_folder(&mut self, root: &Path, folder: &Path, depth: u64) -> Result<(), ManifestError> {
        if depth > MAX_DEPTH {
            return Err(ManifestError::Limit(MAX_DEPTH, "levels of subfolders"));
        }
        let resolved = trusted_path::resolve(&root.join(folder))?;
        let mut children = Vec::new();
        for entry in fs::read_dir(resolved)? {
            if self.entry_count + children.len() as u64 >= MAX_ENTRIES {
                return Err(ManifestError::Limit(MAX_ENTRIES, "entries in the manifests folder"));
            }
            children.push(entry?.file_name());
        }
        self.entry_count += children.len() as u64;
        children.sort();
        for child in children {
            let name = folder.join(&child);
            let path = root.join(&name);
            let is_manifest = name.extension().is_some_and(|found| EXTENSIONS.iter().any(|known| found == *known));
            if child.as_encoded_bytes().starts_with(b".") || !(is_manifest || path.is_dir()) {
                self.ignored.insert(name);
            } else if !path.is_dir() {
                let stamp = self.stamp_within_total(&path);
                self.entries.insert(name, stamp);
            } else if path.is_symlink() {
                self.entries.insert(name, Err(ManifestError::LinkedFolder));
            } else {
                self.add_folder(root, &name, depth + 1);
            }
        }
        Ok(())
    }

    fn stamp_within_total(&mut self, path: &Path) -> Result<FileStamp, ManifestError> {
        let stamp = FileStamp::checked(&fs::metadata(trusted_path::resolve(path)?)?)?;
        if self.total_bytes + stamp.bytes > MAX_FOLDER_BYTES {
            return Err(ManifestError::Limit(MAX_FOLDER_BYTES >> 20, "MiB for all manifests together"));
        }
        self.total_bytes += stamp.bytes;
        Ok(stamp)
    }
}

/// Reads a file that a scan has found with `stamp`.
///
/// # Errors
/// Fails if the file cannot be read, or is no longer the one that was scanned.
pub(super) fn read(path: &Path, stamp: FileStamp) -> Result<Vec<u8>, ManifestError> {
    let file = trusted_path::open(path)?;
    let check_unchanged = || match FileStamp::checked(&file.metadata()?)? == stamp {
        true => Ok(()),
        false => Err(ManifestError::StillChanging),
    };
    check_unchanged()?;
    let mut bytes = Vec::new();
    (&file).take(stamp.bytes).read_to_end(&mut bytes)?;
    check_unchanged()?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn only_trusted_regular_files_are_read() {
        let dir = tempfile::tempdir().expect("dir");
        let at = |name: &str| dir.path().join(name);
        let chmod = |name: &str, mode| fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).expect("chmod");
        for (name, mode) in [("", 0o700), ("below", 0o755), ("open", 0o777), ("open/own", 0o755)] {
            fs::create_dir_all(at(name)).expect("dir");
            chmod(name, mode);
        }
        for name in ["a.yaml", "below/b.json", "open/c.yml", "shared.yaml", "large.yaml", ".a.yaml.swp", "a.yaml~"] {
            fs::write(at(name), "text").expect("write");
            chmod(name, if name == "shared.yaml" { 0o664 } else { 0o644 });
        }
        fs::File::create(at("large.yaml")).and_then(|file| file.set_len(MAX_FILE_BYTES + 1)).expect("grow");
        nix::unistd::mkfifo(&at("fifo.yaml"), nix::sys::stat::Mode::S_IRWXU).expect("fifo");
        for (target, link) in
            [("loop.yaml", "loop.yaml"), (".", "up"), ("a.yaml", "link.yaml"), ("open/c.yml", "through.yaml")]
        {
            symlink(target, at(link)).expect("link");
        }

        let listing = scan(dir.path());
        assert_eq!(listing.ignored, BTreeSet::from([".a.yaml.swp", "a.yaml~"].map(PathBuf::from)));
        let expected = [
            ("a.yaml", "4 bytes"),
            ("below/b.json", "4 bytes"),
            ("fifo.yaml", "not a regular file"),
            ("large.yaml", "limit of 8 MiB"),
            ("link.yaml", "4 bytes"),
            ("loop.yaml", "cannot read it"),
            ("open", "other than root"),
            ("shared.yaml", "other than root"),
            ("through.yaml", "other than root"),
            ("up", "symbolic link to a folder"),
        ];
        assert_eq!(listing.entries.len(), expected.len(), "{listing:?}");
        for (name, expected) in expected {
            let found = match &listing.entries[Path::new(name)] {
                Ok(stamp) => format!("{} bytes", read(&at(name), *stamp).expect(name).len()),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{name}: {found}");
        }

        let stamp = *listing.entries[Path::new("a.yaml")].as_ref().expect("a stamp");
        fs::write(at("a.yaml"), "longer text").expect("write");
        assert!(matches!(read(&at("a.yaml"), stamp), Err(ManifestError::StillChanging)));
        assert!(matches!(read(&at("fifo.yaml"), stamp), Err(ManifestError::Path(trusted_path::Error::NotRegular))));
        assert!(scan(&at("open/own")).entries[Path::new("")].is_err(), "the folders above count too");
        assert!(scan(&at("missing")).entries.is_empty());
    }
}
