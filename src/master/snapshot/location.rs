//! The location of one snapshot: a file, or an object in a bucket (`s3://bucket/folder/name`).
//!
//! **Invariant:** reading writes nothing to this machine's disks, and holds only a small part of the file in memory.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::task;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use object_store::ObjectStoreExt;
use object_store::aws::AmazonS3;

use super::s3;
use super::target::SnapshotDestination;
use crate::Error;

const FILE_BUFFER_BYTES: usize = 256 << 10;

/// The place from which a snapshot is read.
#[derive(Clone)]
pub enum SnapshotLocation {
    /// A file on this machine.
    File(PathBuf),
    /// An object in an S3-compatible bucket.
    Object {
        /// The client for the bucket.
        store: Arc<AmazonS3>,
        /// The key of the object.
        path: object_store::path::Path,
        /// The `s3://` URL, for messages.
        url: String,
    },
}

impl std::fmt::Display for SnapshotLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Object { url, .. } => f.write_str(url),
        }
    }
}

impl SnapshotLocation {
    /// Parses a path or an `s3://` URL, like [`SnapshotDestination::from_argument`]. Blocks briefly.
    ///
    /// # Errors
    /// Fails if the text names a folder or is another URL, or if the AWS settings are invalid.
    pub fn parse(text: &str, data_dir: &Path) -> Result<Self, Error> {
        match SnapshotDestination::from_argument(text, data_dir)? {
            SnapshotDestination::Directory(path) if !path.is_dir() => Ok(Self::File(path)),
            SnapshotDestination::ObjectStore { store, folder, url, .. }
                if !folder.as_ref().is_empty() && !url.ends_with('/') =>
            {
                Ok(Self::Object { store, path: folder, url })
            }
            _ => Err(Error::Invalid(format!(
                "{text} is a directory: name one snapshot in it, from `hactl cluster snapshot list {text}`"
            ))),
        }
    }

    /// Returns the path of the file, or the key of the object.
    pub fn path(&self) -> &Path {
        match self {
            Self::File(path) => path,
            Self::Object { path, .. } => Path::new::<str>(path.as_ref()),
        }
    }

    /// Passes the snapshot's bytes to `consume`, which may block, and need not read all of them.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be opened or downloaded, and otherwise as `consume` does.
    pub async fn read<T: Send + 'static>(
        &self,
        consume: impl FnOnce(&mut dyn Read) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        match self {
            Self::File(path) => {
                let path = path.clone();
                task::blocking(move || {
                    let file = File::open(path).map_err(|error| Error::Invalid(format!("cannot read it: {error}")))?;
                    consume(&mut BufReader::with_capacity(FILE_BUFFER_BYTES, file))
                })
                .await
            }
            Self::Object { store, path, .. } => {
                let mut download = Download::start(store, path).await?;
                task::blocking(move || {
                    let result = consume(&mut download);
                    // `consume` would blame the snapshot for a failure of the network.
                    download.failure.map_or(result, Err)
                })
                .await
            }
        }
    }
}

/// The bytes of an object, for a thread that may block. object_store resumes an interrupted response a few times.
struct Download {
    runtime: tokio::runtime::Handle,
    chunks: BoxStream<'static, object_store::Result<Bytes>>,
    /// The unread rest of the last chunk.
    chunk: Bytes,
    received_bytes: u64,
    total_bytes: u64,
    failure: Option<Error>,
}

impl Download {
    fn start<'a>(store: &'a AmazonS3, path: &'a object_store::path::Path) -> BoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let response = store.get(path).await.map_err(s3::request_error)?;
            Ok(Self {
                runtime: tokio::runtime::Handle::current(),
                total_bytes: response.meta.size,
                chunks: response.into_stream().fuse().boxed(),
                chunk: Bytes::new(),
                received_bytes: 0,
                failure: None,
            })
        })
    }
}

impl Read for Download {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            match self.runtime.block_on(self.chunks.next()) {
                None => return Ok(0),
                Some(Ok(chunk)) => {
                    self.received_bytes += chunk.len() as u64;
                    self.chunk = chunk;
                }
                Some(Err(error)) => {
                    let cause = s3::request_error(error);
                    let message = format!(
                        "the download failed after {} of {} bytes: {cause}; try again",
                        self.received_bytes, self.total_bytes
                    );
                    self.failure = Some(Error::Rejected(message.clone()));
                    return Err(io::Error::other(message));
                }
            }
        }
        let taken = self.chunk.split_to(out.len().min(self.chunk.len()));
        out[..taken.len()].copy_from_slice(&taken);
        Ok(taken.len())
    }
}
