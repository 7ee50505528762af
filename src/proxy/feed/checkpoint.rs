//! Saves the network state on disk, so that the proxy can start without masters.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base::error::BoxError;
use base::task::blocking;
use prost::Message as _;
use rpc::pb;
use rpc::pki::encryption::FileEncryptionKey;
use tokio::sync::watch;

use super::network_state::NetworkState;
use crate::Error;

const FILE: &str = "proxy/feed";
const MIN_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Average write rate of feed checkpoints, in bytes per second. A large feed is therefore saved less often.
const CHECKPOINT_BYTES_PER_SECOND: u64 = 500_000;

/// The on-disk checkpoint of the network feed. It is encrypted, because it contains the TLS keys of Ingresses.
#[derive(Clone)]
pub struct FeedCheckpoint {
    file: PathBuf,
    key: FileEncryptionKey,
}

impl FeedCheckpoint {
    /// Loads or creates the checkpoint's encryption key in `data_dir`.
    pub fn open(data_dir: &Path) -> Result<Self, Error> {
        let key = FileEncryptionKey::load_or_create(&data_dir.join("proxy/key"))
            .map_err(Error::context("failed to load the proxy's checkpoint key"))?;
        Ok(Self { file: data_dir.join(FILE), key })
    }

    /// Reads the network state in `data_dir` without creating a key for a node that has no checkpoint. Blocks.
    pub fn read(data_dir: &Path) -> Result<NetworkState, Error> {
        if !data_dir.join(FILE).exists() {
            return Ok(NetworkState::default());
        }
        Ok(Self::open(data_dir)?.load())
    }

    /// Reads the checkpointed network state. Returns an empty state if the file is missing or corrupt. Blocks.
    pub fn load(&self) -> NetworkState {
        let Ok(encrypted) = std::fs::read(&self.file) else { return NetworkState::default() };
        let update = self.key.decrypt(&encrypted, "").ok().and_then(|plain| pb::FeedUpdate::decode(&*plain).ok());
        update.and_then(|update| NetworkState::default().updated(update).ok()).unwrap_or_else(|| {
            tracing::error!(file = %self.file.display(), "the saved network feed is damaged; waiting for the masters");
            NetworkState::default()
        })
    }

    /// Writes `view` to the checkpoint file and returns its size in bytes. Logs a failure and returns `None`.
    pub async fn save(self, view: NetworkState) -> Option<u64> {
        let saved = blocking(move || -> Result<u64, BoxError> {
            let encrypted = self.key.encrypt(&view.to_update().encode_to_vec())?;
            base::fs::replace_private(&self.file, &encrypted).map_err(Error::context(self.file.display()))?;
            Ok(encrypted.len() as u64)
        });
        saved.await.inspect_err(|error| tracing::error!(%error, "failed to write network feed checkpoint")).ok()
    }

    /// Checkpoints the network state whenever it changes, at a limited rate.
    pub async fn run(self, mut views: watch::Receiver<NetworkState>) {
        let mut saved = 0;
        while let Ok(view) = views.wait_for(|view| view.position.digest != saved).await.map(|view| view.clone()) {
            let Some(bytes) = self.clone().save(view.clone()).await else {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            };
            saved = view.position.digest;
            let pause = MIN_CHECKPOINT_INTERVAL.max(Duration::from_secs(bytes / CHECKPOINT_BYTES_PER_SECOND));
            let mut seen = view;
            // A NetworkPolicy change is saved at once, because a start from the old checkpoint would undo it.
            let urgent =
                views.wait_for(|new| new.changes_since(&std::mem::replace(&mut seen, new.clone())).any("policy/"));
            let _ = tokio::time::timeout(pause, urgent).await;
        }
    }
}
