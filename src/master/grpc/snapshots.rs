//! Handles requests to download a snapshot file and to set the recovery key to which snapshots are encrypted.

use jiff::Timestamp;
use replica::Replica;
use rpc::pb;
use tonic::Status;

use crate::operations::backup::capture::Capturer;
use crate::snapshot::key::{self, AuthenticationKey};
use crate::snapshot::source::{DOWNLOAD_SLOT, SnapshotPartStream};
use crate::storage::records::{self, SnapshotKeys};

/// Streams a new snapshot file to an administrator.
///
/// # Errors
/// Fails without a leader or a recovery key, and while this master is sending another snapshot.
pub async fn save(capturer: &Capturer) -> Result<SnapshotPartStream, Status> {
    let source = capturer.capture(&DOWNLOAD_SLOT).await?;
    tracing::info!(revision = source.header.revision, "saving a snapshot");
    Ok(source.stream())
}

/// Sets the recovery key to which snapshot files are encrypted. With `only_first`, an existing key is kept.
///
/// # Errors
/// Fails if a key is invalid or there is no leader.
pub async fn set_key(
    replica: &Replica,
    request: pb::SetRecoveryKeyRequest,
) -> Result<pb::SetRecoveryKeyResponse, Status> {
    key::recipient(&request.recipient).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let authentication_key =
        AuthenticationKey::from_bytes(&request.authentication_key).map_err(crate::server::request::invalid_argument)?;

    let state = replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
    match records::snapshot_keys(&state) {
        Some(SnapshotKeys { recipient, .. }) if request.only_first => {
            Ok(pb::SetRecoveryKeyResponse { recipient, changed: false })
        }
        _ => {
            let keys = SnapshotKeys { recipient: request.recipient, authentication_key };
            records::put_snapshot_keys(replica, &keys, Timestamp::now()).await?;
            Ok(pb::SetRecoveryKeyResponse { recipient: keys.recipient, changed: true })
        }
    }
}
