//! Destinations for automatic snapshots: a directory, or S3-compatible storage (`s3://bucket/folder`).
//!
//! **Invariant:** a snapshot appears under its final name only when it is complete, and no other file is touched.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, BufWriter, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::task;
use futures::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::{ObjectStore, ObjectStoreExt, WriteMultipart};

use super::content;
use super::location::SnapshotLocation;
use super::s3;
use super::source::SnapshotFileInputs;
use crate::Error;
use crate::settings::paths::Reserved;
use crate::settings::secrets::Values;

const S3: &str = "s3://";
/// The end of the name of every file that is listed.
const SUFFIX: &str = ".snapshot";
/// Maximum number of pages of one listing, each of up to 1,000 objects.
const MAX_LIST_PAGES: usize = 1000;
/// Size of one part of a multipart S3 upload, in bytes.
const PART_BYTES: usize = 8 << 20;
const MAX_CONCURRENT_PARTS: usize = 2;
/// A snapshot leaves an eighth of its file system free, up to this many bytes. That is more than the free space at
/// which a node on the same disk evicts pods by default.
const MAX_HEADROOM_BYTES: u64 = 6 << 30;

/// The schedule, retention and destination of automatic snapshots.
#[derive(Clone, Debug)]
pub struct AutoSnapshotConfig {
    /// Interval between automatic snapshots.
    pub interval: Duration,
    /// Number of automatic snapshots to keep; older ones are deleted.
    pub keep: usize,
    /// The directory or S3 bucket to which automatic snapshots are saved.
    pub target: SnapshotDestination,
    /// Whether every master saves snapshots, because `target` is lost with its machine. Otherwise only the leader does.
    pub on_every_master: bool,
}

/// The location to which automatic snapshots are saved.
#[derive(Clone, Debug)]
pub enum SnapshotDestination {
    /// A directory on the master's file system.
    Directory(PathBuf),
    /// A prefix in an S3-compatible bucket.
    ObjectStore {
        /// The client for the bucket.
        store: Arc<AmazonS3>,
        /// The prefix of the snapshot files in the bucket.
        folder: object_store::path::Path,
        /// The `s3://` URL as it was configured, for messages.
        url: String,
        /// The URL of the bucket's server. Empty for Amazon S3.
        endpoint: String,
    },
}

impl std::fmt::Display for SnapshotDestination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Directory(dir) => dir.display().fmt(f),
            Self::ObjectStore { url, .. } => f.write_str(url),
        }
    }
}

/// The snapshot files directly in a folder, and its subfolders.
#[derive(Debug, Default)]
pub struct Listing {
    /// The size in bytes of each file whose name ends in `.snapshot`, by name.
    pub files: BTreeMap<String, u64>,
    /// The names of the subfolders.
    pub folders: BTreeSet<String>,
}

fn storage_error(error: impl std::fmt::Display) -> Error {
    Error::Rejected(error.to_string())
}

impl SnapshotDestination {
    /// Parses an absolute path or an `s3://bucket/folder` URL, whose `AWS_…` variables are in `secret` or else in the
    /// environment. Blocks briefly.
    ///
    /// # Errors
    /// Fails if the text is neither, or the AWS settings are invalid.
    pub fn parse(text: &str, secret: Option<&Values>) -> Result<Self, Error> {
        if let Some(rest) = text.strip_prefix(S3) {
            let (bucket, folder) = rest.split_once('/').unwrap_or((rest, ""));
            if bucket.is_empty() {
                return Err(Error::Invalid(format!("{text} names no bucket; write s3://bucket/folder")));
            }
            // The text is not repeated, because it may contain credentials.
            let has_credentials = bucket.contains(':') && folder.contains('@');
            if has_credentials || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte)) {
                return Err(Error::Invalid("the bucket's name is invalid; write s3://bucket/folder".into()));
            }
            let folder = object_store::path::Path::parse(folder.trim_end_matches('/'))
                .map_err(|error| Error::Invalid(error.to_string()))?;
            let s3::Bucket { store, endpoint } = s3::bucket(bucket, secret)?;
            return Ok(Self::ObjectStore { store: Arc::new(store), folder, url: text.to_owned(), endpoint });
        }
        let dir = PathBuf::from(text);
        if !dir.is_absolute() || text.contains("://") {
            return Err(Error::Invalid(format!("{text} is neither an absolute path nor s3://bucket/folder")));
        }
        Ok(Self::Directory(dir))
    }

    /// Like [`Self::parse`], for the argument of a command, which may be a relative path. A master in `data_dir` has
    /// the login for its own bucket.
    ///
    /// # Errors
    /// The same.
    pub fn from_argument(text: &str, data_dir: &Path) -> Result<Self, Error> {
        if text.starts_with(S3) {
            return Self::parse(text, super::login::find(data_dir, text).as_ref());
        }
        // The text is not repeated, because a signed URL is a secret.
        if text.contains("://") {
            return Err(Error::Invalid(
                "the URL is not supported; write s3://bucket/folder, and name the server in AWS_ENDPOINT_URL".into(),
            ));
        }
        Ok(Self::Directory(text.into()))
    }

    /// Returns the URL of a bucket's server, without credentials. It is empty for Amazon S3 and for a directory.
    pub fn endpoint(&self) -> &str {
        match self {
            Self::Directory(_) => "",
            Self::ObjectStore { endpoint, .. } => endpoint,
        }
    }

    /// Checks, without writing, that the directory exists, is writable and is not `reserved`, or that the bucket can be
    /// listed. A missing directory may be a missing mount, so it is created only with `may_create`.
    pub(crate) async fn probe(&self, reserved: Reserved, may_create: bool) -> Result<(), Error> {
        match self {
            Self::Directory(dir) => {
                let dir = dir.clone();
                task::blocking(move || probe_directory(&reserved.check(&dir)?, may_create)).await.map_err(storage_error)
            }
            Self::ObjectStore { store, folder, .. } => {
                store.list(Some(folder)).try_next().await.map(drop).map_err(s3::request_error)
            }
        }
    }

    /// Lists the destination. A directory that does not exist is empty.
    ///
    /// # Errors
    /// Fails if the destination cannot be read.
    pub async fn list(&self) -> Result<Listing, Error> {
        match self {
            Self::Directory(dir) => {
                let dir = dir.clone();
                task::blocking(move || list_directory(&dir)).await.map_err(storage_error)
            }
            Self::ObjectStore { store, folder, .. } => list_bucket(store, folder).await,
        }
    }

    /// Returns the location of a file that [`Self::list`] has named.
    ///
    /// # Errors
    /// Fails if no object can have that name.
    pub fn location(&self, name: &str) -> Result<SnapshotLocation, Error> {
        match self {
            Self::Directory(dir) => Ok(SnapshotLocation::File(dir.join(name))),
            Self::ObjectStore { store, folder, url, .. } => Ok(SnapshotLocation::Object {
                store: store.clone(),
                // `join` would escape characters of the name.
                path: object_store::path::Path::parse(format!("{folder}/{name}")).map_err(storage_error)?,
                url: format!("{}/{name}", url.trim_end_matches('/')),
            }),
        }
    }

    /// Deletes a file from the destination.
    ///
    /// # Errors
    /// Fails if the file cannot be deleted.
    pub async fn remove(&self, name: &str) -> Result<(), Error> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(name);
                task::blocking(move || std::fs::remove_file(path)).await.map_err(storage_error)
            }
            Self::ObjectStore { store, folder, .. } => {
                store.delete(&folder.clone().join(name)).await.map_err(s3::request_error)
            }
        }
    }

    /// Checks that a snapshot of `bytes` leaves enough space in a directory for pods, and for a master whose
    /// `disk-reserve` is `reserve_bytes`.
    ///
    /// # Errors
    /// Fails if it does not.
    pub async fn check_free_space(&self, bytes: u64, reserve_bytes: u64) -> Result<(), Error> {
        let Self::Directory(dir) = self else { return Ok(()) };
        let dir = dir.clone();
        // The directory may not exist yet. If it cannot be used, writing reports why.
        let measure = move || dir.ancestors().find_map(|path| nix::sys::statvfs::statvfs(path).ok());
        let measured = task::catch_panic("snapshot", "free space", task::blocking(measure)).await;
        let Some(stat) = measured.map_err(storage_error)? else { return Ok(()) };
        let capacity = stat.blocks() * stat.fragment_size();
        let free = stat.blocks_available() * stat.fragment_size();
        let headroom = (capacity / 8).min(MAX_HEADROOM_BYTES).max(reserve_bytes.saturating_mul(2));
        let needed = headroom.saturating_add(bytes);
        // Some network file systems report no size.
        if free >= needed || capacity == 0 {
            return Ok(());
        }
        Err(Error::Rejected(format!(
            "{} MiB are free, and {} MiB are needed so that the disk does not fill up; free some space, or change \
             snapshot-dir",
            free >> 20,
            needed >> 20
        )))
    }

    /// Writes a snapshot under a name that does not exist yet.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be written completely; nothing of it is left behind.
    pub async fn put(&self, name: &str, source: SnapshotFileInputs) -> Result<(), Error> {
        match self {
            Self::Directory(dir) => {
                let dir = dir.clone();
                let name = name.to_owned();
                let written = task::blocking(move || write_to_directory(&dir, &name, source));
                task::catch_panic("snapshot", "write", written).await.map_err(storage_error)?
            }
            Self::ObjectStore { store, folder, .. } => upload(store.as_ref(), &folder.clone().join(name), source).await,
        }
    }
}

fn probe_directory(dir: &Path, may_create: bool) -> io::Result<()> {
    if may_create {
        base::fs::create_dirs(dir, 0o700)?;
    }
    std::fs::read_dir(dir)?;
    Ok(nix::unistd::access(dir, nix::unistd::AccessFlags::W_OK)?)
}

fn list_directory(dir: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(listing),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The file may have been deleted meanwhile, or be a dangling link.
        let Ok(metadata) = std::fs::metadata(entry.path()) else { continue };
        if metadata.is_dir() {
            listing.folders.insert(name);
        } else if metadata.is_file() && name.ends_with(SUFFIX) {
            listing.files.insert(name, metadata.len());
        }
    }
    Ok(listing)
}

async fn list_bucket(store: &AmazonS3, folder: &object_store::path::Path) -> Result<Listing, Error> {
    let prefix = if folder.as_ref().is_empty() { None } else { Some(format!("{folder}/")) };
    let name_of = |path: &object_store::path::Path| {
        let name = path.as_ref().strip_prefix(prefix.as_deref().unwrap_or_default())?;
        if name.contains('/') { None } else { Some(name.to_owned()) }
    };

    let mut listing = Listing::default();
    let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
    for _ in 0..MAX_LIST_PAGES {
        let page = store.list_paginated(prefix.as_deref(), options.clone()).await.map_err(s3::request_error)?;
        listing.folders.extend(page.result.common_prefixes.iter().filter_map(name_of));
        for object in page.result.objects {
            if let Some(name) = name_of(&object.location)
                && name.ends_with(SUFFIX)
            {
                listing.files.insert(name, object.size);
            }
        }
        if page.page_token.as_deref().is_none_or(str::is_empty) {
            return Ok(listing);
        }
        options.page_token = page.page_token;
    }
    Err(Error::Rejected(format!(
        "the listing has more than {MAX_LIST_PAGES} pages; give the snapshots their own folder"
    )))
}

fn write_to_directory(dir: &Path, name: &str, material: SnapshotFileInputs) -> Result<(), Error> {
    let file_error = |source| Error::File { path: dir.join(name), source };
    base::fs::create_dirs(dir, 0o700).map_err(file_error)?;
    let replacement = base::fs::Replacement::create(&dir.join(name), 0o600).map_err(file_error)?;

    let out = material.write(BufWriter::with_capacity(1 << 20, replacement.file())).map_err(file_error)?;
    let mut file = out.into_inner().map_err(|error| file_error(error.into_error()))?;

    file.rewind().map_err(file_error)?;
    content::check(&mut BufReader::with_capacity(1 << 20, file))?;
    replacement.commit().map_err(file_error)
}

/// Uploads a snapshot in parts. The object appears only when the upload is complete.
async fn upload(
    store: &dyn ObjectStore,
    path: &object_store::path::Path,
    source: SnapshotFileInputs,
) -> Result<(), Error> {
    let mut upload =
        WriteMultipart::new_with_chunk_size(store.put_multipart(path).await.map_err(s3::request_error)?, PART_BYTES);
    let mut parts = source.stream();
    while let Some(part) = parts.next().await {
        let taken = match part {
            Ok(part) => upload.wait_for_capacity(MAX_CONCURRENT_PARTS).await.map(|()| part).map_err(s3::request_error),
            Err(status) => Err(storage_error(status.message())),
        };
        match taken {
            Ok(part) => upload.put(part.data),
            Err(error) => {
                // If the abort fails too, the bucket's lifecycle rules must remove the parts.
                let _ = upload.abort().await;
                return Err(error);
            }
        }
    }
    upload.finish().await.map(drop).map_err(s3::request_error)
}

#[cfg(test)]
mod tests;
