//! Saves snapshot files, on request or automatically, and sets the recovery key to which they are encrypted.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;

use rpc::pb;
use state::State;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::MasterContext;
use crate::snapshot::{SnapshotFileHeader, SnapshotManifest, content, key};
use crate::storage::records;

/// Size of one gRPC message of a snapshot download, in bytes.
const PART_BYTES: usize = 256 << 10;
const MAX_BUFFERED_PARTS: usize = 4;

/// Allows one snapshot at a time per process, because writing one occupies a CPU core and pins a version of the state.
static SNAPSHOT_SEMAPHORE: Semaphore = Semaphore::const_new(1);

/// A snapshot file as a stream of gRPC messages.
pub type SnapshotPartStream = ReceiverStream<Result<pb::SnapshotPart, Status>>;

/// The state, header and keys from which one snapshot file is written.
pub struct SnapshotSource {
    /// The unencrypted header of the snapshot file.
    pub header: SnapshotFileHeader,
    state: Arc<State>,
    manifest: SnapshotManifest,
    _permit: SemaphorePermit<'static>,
}

impl SnapshotSource {
    /// Captures the state with a linearizable read, together with the CAs and encryption keys.
    ///
    /// # Errors
    /// Fails without a leader or a recovery key, and while this master is saving another snapshot.
    pub async fn capture(shared: &MasterContext) -> Result<Self, Status> {
        let busy = |_| Status::unavailable("this master is saving a snapshot already; try again when it is done");
        let permit = SNAPSHOT_SEMAPHORE.try_acquire().map_err(busy)?;
        let state = shared.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let recipient = records::recovery_recipient(&state).ok_or_else(|| {
            Status::failed_precondition(
                "this cluster has no recovery key to encrypt a snapshot to; make one with `hactl cluster recovery-key rotate`",
            )
        })?;
        let config = &shared.config;
        let header = content::header(&state, &config.cluster_id, config.epoch, shared.unix_now(), &recipient);
        let internal = |error: &dyn std::fmt::Display| Status::internal(error.to_string());
        let bundles = shared.trust.signing_cas().bundles();
        let manifest = SnapshotManifest {
            peer_issuer_pem: bundles.peer,
            node_issuer_pem: bundles.node,
            client_issuer_pem: bundles.client,
            master_secrets: serde_json::to_vec(&shared.trust.signing_cas().keys_pem())
                .map_err(|error| internal(&error))?,
            data_keys: shared.keys.to_json().map_err(|error| internal(&error))?,
            settings: crate::config::network_settings(&config.settings).collect(),
            ..SnapshotManifest::default()
        };
        Ok(Self { header, state, manifest, _permit: permit })
    }

    /// Creates a snapshot source from a given state, with an empty manifest.
    #[cfg(test)]
    pub fn from_state(state: State, header: SnapshotFileHeader) -> Self {
        let permit = SNAPSHOT_SEMAPHORE.try_acquire().expect("one at a time");
        Self { header, state: Arc::new(state), manifest: SnapshotManifest::default(), _permit: permit }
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
        tokio::task::spawn_blocking(move || {
            let out = BufWriter::with_capacity(PART_BYTES, SnapshotPartWriter(parts.clone()));
            let written = self.write(out).and_then(|out| out.into_inner().map_err(io::IntoInnerError::into_error));
            if let Err(error) = written {
                // The error may be that the receiver was dropped.
                let _ = parts.blocking_send(Err(Status::aborted(error.to_string())));
            }
        });
        ReceiverStream::new(stream)
    }
}

/// Streams a new snapshot file to an administrator.
///
/// # Errors
/// Fails without a leader or a recovery key, and while this master is saving another snapshot.
pub async fn save(shared: &MasterContext) -> Result<SnapshotPartStream, Status> {
    let source = SnapshotSource::capture(shared).await?;
    tracing::info!(revision = source.header.revision, "saving a snapshot");
    Ok(source.stream())
}

/// Sets the recovery key to which snapshot files are encrypted. With `only_first`, an existing key is kept.
///
/// # Errors
/// Fails if the public key is invalid or there is no leader.
pub async fn set_key(
    shared: &MasterContext,
    request: pb::SetRecoveryKeyRequest,
) -> Result<pb::SetRecoveryKeyResponse, Status> {
    key::recipient(&request.recipient).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let state = shared.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
    match records::recovery_recipient(&state) {
        Some(recipient) if request.only_first => Ok(pb::SetRecoveryKeyResponse { recipient, changed: false }),
        _ => {
            records::put_recovery_recipient(&shared.replica, &request.recipient, shared.now()).await?;
            Ok(pb::SetRecoveryKeyResponse { recipient: request.recipient, changed: true })
        }
    }
}

/// A writer that sends its bytes as the messages of a snapshot download.
struct SnapshotPartWriter(mpsc::Sender<Result<pb::SnapshotPart, Status>>);

impl Write for SnapshotPartWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(PART_BYTES);
        let part = pb::SnapshotPart { data: bytes::Bytes::copy_from_slice(&bytes[..taken]) };
        let gone = |_| io::Error::new(io::ErrorKind::BrokenPipe, "the receiver disconnected");
        self.0.blocking_send(Ok(part)).map_err(gone)?;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
