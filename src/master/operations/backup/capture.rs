//! Captures everything that a snapshot file holds from a running master.

use std::sync::Arc;
use std::time::Duration;

use replica::Replica;
use rpc::pki::unix_now;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::config::Config;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::token_signing;
use crate::pki::trust::CertificateManager;
use crate::snapshot::source::SnapshotFileInputs;
use crate::snapshot::{SnapshotManifest, content};
use crate::storage::records;

/// Maximum wait for the snapshot that is being saved.
const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Collects the contents of snapshot files.
#[derive(Clone)]
pub struct Capturer {
    pub config: Arc<Config>,
    pub replica: Replica,
    pub trust: Arc<CertificateManager>,
    pub keys: Arc<EncryptionKeyring>,
}

impl Capturer {
    /// Captures the state with a linearizable read, together with the CAs and encryption keys.
    ///
    /// # Errors
    /// Fails without a leader or a recovery key, and if another snapshot keeps `slot` busy.
    pub async fn capture(&self, slot: &'static Semaphore) -> Result<SnapshotFileInputs, Status> {
        let busy = || Status::unavailable("this master is saving a snapshot already; try again when it is done");
        let permit = tokio::time::timeout(BUSY_TIMEOUT, slot.acquire()).await;
        let permit = permit.ok().and_then(Result::ok).ok_or_else(busy)?;
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let keys = records::snapshot_keys(&state).ok_or_else(|| {
            Status::failed_precondition(
                "this cluster has no recovery key to encrypt a snapshot to; make one with `hactl cluster recovery-key \
                 rotate`",
            )
        })?;
        let config = &self.config;
        let header = content::header(&state, &config.cluster_id, config.epoch, unix_now(), &keys.recipient);
        let data_keys = self.keys.to_json().map_err(|error| Status::internal(error.to_string()))?;
        let manifest = SnapshotManifest {
            settings: config.cluster_settings.current().for_nodes(),
            ..content::manifest(&header, &keys.authentication_key, &self.trust.signing_cas(), data_keys)
        };
        Ok(SnapshotFileInputs { header, state, manifest, _permit: permit })
    }

    /// Returns a text that changes with any key that a snapshot holds or is encrypted to.
    pub fn key_fingerprint(&self) -> String {
        let state = self.replica.local_state();
        let recipient = records::snapshot_keys(&state).map(|keys| keys.recipient);
        let signing_keys = Vec::from_iter(state.list(token_signing::RESOURCE, None).map(|(key, _)| &key.name));
        let all = (recipient, records::active_cas(&state), records::active_key(&state), signing_keys);
        rpc::pki::fingerprint(format!("{all:?}").as_bytes())
    }
}
