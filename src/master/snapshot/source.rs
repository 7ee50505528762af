//! The content of one snapshot file before it is written, and its conversion to bytes or gRPC messages.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use base::task;
use rpc::pb;
use state::State;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{SnapshotFileHeader, SnapshotManifest, content};

/// Size of one gRPC message of a snapshot download, in bytes.
const PART_BYTES: usize = 256 << 10;
const MAX_BUFFERED_PARTS: usize = 4;

/// Allows one download at a time per process, because writing one occupies a CPU core and pins a version of the state.
pub(crate) static DOWNLOAD_SLOT: Semaphore = Semaphore::const_new(1);
/// The same for automatic snapshots. It is separate, so that a destination that hangs does not prevent a download.
pub static AUTOMATIC_SLOT: Semaphore = Semaphore::const_new(1);

/// A snapshot file as a stream of gRPC messages.
pub type SnapshotPartStream = ReceiverStream<Result<pb::SnapshotPart, Status>>;

/// The state, header and keys from which one snapshot file is written.
pub struct SnapshotFileInputs {
    /// The unencrypted header of the snapshot file.
    pub header: SnapshotFileHeader,
    pub state: Arc<State>,
    pub manifest: SnapshotManifest,
    pub _permit: SemaphorePermit<'static>,
}

impl SnapshotFileInputs {
    /// Creates a snapshot source from a given state, with a manifest that only authenticates it.
    #[cfg(test)]
    pub fn from_state(state: State, header: SnapshotFileHeader, key: &super::SnapshotRecoveryKey) -> Self {
        static TEST_SLOTS: Semaphore = Semaphore::const_new(Semaphore::MAX_PERMITS);
        let permit = TEST_SLOTS.try_acquire().expect("a free slot");
        let header_hmac = key.authentication_key().sign(&header.digest());
        let manifest = SnapshotManifest { header_hmac, ..SnapshotManifest::default() };
        Self { header, state: Arc::new(state), manifest, _permit: permit }
    }

    /// Writes the snapshot file to `out`. Blocks.
    ///
    /// # Errors
    /// Returns the I/O errors of `out`.
    pub fn write<W: Write>(self, out: W) -> io::Result<W> {
        content::write(&self.state, &self.header, self.manifest, out)
    }

    /// Streams the snapshot file in parts, which are produced on demand. Dropping the receiver stops the work.
    pub fn stream(self) -> SnapshotPartStream {
        let (parts, stream) = mpsc::channel(MAX_BUFFERED_PARTS);
        let write = task::blocking(move || {
            let writer = SnapshotDownloadWriter { parts: parts.clone() };
            let out = BufWriter::with_capacity(PART_BYTES, writer);
            let written = self.write(out).and_then(|out| out.into_inner().map_err(io::IntoInnerError::into_error));
            if let Err(error) = written {
                // The error may be that the receiver was dropped.
                let _ = parts.blocking_send(Err(Status::aborted(error.to_string())));
            }
        });
        task::spawn("snapshot-download", write);
        ReceiverStream::new(stream)
    }
}

/// A writer that sends its bytes as the messages of a snapshot download.
struct SnapshotDownloadWriter {
    parts: mpsc::Sender<Result<pb::SnapshotPart, Status>>,
}

impl Write for SnapshotDownloadWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES);
        let data = bytes::Bytes::copy_from_slice(&bytes[..taken]);
        let part = pb::SnapshotPart { data };
        let gone = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the receiver disconnected");
        self.parts.blocking_send(Ok(part)).map_err(gone)?;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
