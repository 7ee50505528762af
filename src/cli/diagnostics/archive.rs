//! Writes the `.tar.gz` file of a support bundle.
//!
//! **Invariant:** the file appears under its name only when it is complete, and only its owner can read it.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

/// A support bundle that is being written. Dropping it removes the unfinished file. All methods block.
pub struct BundleArchive {
    builder: tar::Builder<GzEncoder<NamedTempFile>>,
    path: PathBuf,
    /// The directory in the archive that holds all files.
    root: String,
    may_overwrite: bool,
}

impl BundleArchive {
    /// Starts an archive that will be stored at `path`.
    ///
    /// # Errors
    /// Fails if the path is taken or its directory is not writable.
    pub fn create(path: &Path, root: &str, may_overwrite: bool) -> Result<Self> {
        if let Ok(existing) = path.symlink_metadata() {
            ensure!(existing.is_file(), "{} is not a regular file; give --output the name of a file", path.display());
            ensure!(may_overwrite, "{} exists already; choose another --output, or add --force", path.display());
        }
        let absolute = std::path::absolute(path).context("--output is not a valid path")?;
        let dir = absolute.parent().unwrap_or(&absolute);
        let file = tempfile::Builder::new().prefix(".hactl-support-").tempfile_in(dir);
        let file = file.with_context(|| format!("cannot write to {}; choose another --output", dir.display()))?;
        let builder = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        Ok(Self { builder, path: path.to_owned(), root: root.to_owned(), may_overwrite })
    }

    /// Adds a file whose path consists of `parts`. They may come from other machines, so they are made harmless.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub fn add(&mut self, parts: &[&str], content: &[u8]) -> Result<()> {
        let name = parts.iter().fold(self.root.clone(), |path, part| format!("{path}/{}", file_name(part)));
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(rpc::pki::unix_now().unsigned_abs());
        let added = self.builder.append_data(&mut header, name, content);
        added.with_context(|| format!("cannot write {}", self.path.display()))
    }

    /// Completes the archive and gives it its name.
    ///
    /// # Errors
    /// Fails if the disk is full, or the path has been taken since the archive was created.
    pub fn finish(self) -> Result<()> {
        let Self { builder, path, may_overwrite, .. } = self;
        let store = || -> std::io::Result<()> {
            let file = builder.into_inner()?.finish()?;
            file.as_file().sync_all()?;
            if may_overwrite { file.persist(&path) } else { file.persist_noclobber(&path) }?;
            Ok(())
        };
        store().with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Returns a name that cannot leave its directory or control a terminal.
fn file_name(name: &str) -> String {
    const MAX_CHARS: usize = 253;
    let letter = |(index, letter): (usize, char)| match letter {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '-' => letter,
        '.' if index > 0 => letter,
        _ => '_',
    };
    if name.is_empty() { "_".to_owned() } else { name.chars().take(MAX_CHARS).enumerate().map(letter).collect() }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_archive_is_private_and_complete_or_absent() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("bundle.tar.gz");
        drop(BundleArchive::create(&path, "root", false).expect("created"));
        assert_eq!(std::fs::read_dir(dir.path()).expect("listed").count(), 0);

        let [mut first, second] = [(); 2].map(|()| BundleArchive::create(&path, "root", false).expect("created"));
        first.add(&["..", "../../etc/passwd"], b"text").expect("added");
        first.finish().expect("finished");
        assert!(second.finish().is_err() && BundleArchive::create(&path, "root", false).is_err());
        assert_eq!(path.metadata().expect("stored").permissions().mode() & 0o777, 0o600);
        let mut stored = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(&path).expect("opened")));
        let entry = stored.entries().expect("an archive").next().expect("a file").expect("an entry");
        assert_eq!(&*entry.path_bytes(), b"root/_./_._.._etc_passwd");
        BundleArchive::create(&path, "root", true).expect("created").finish().expect("overwritten");
    }
}
