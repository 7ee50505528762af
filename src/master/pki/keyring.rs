//! The keys that encrypt Secrets and token signing keys at rest. Every master stores them outside its databases, and
//! the replicated state names the active key. `encryption_keys` rotates them.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use base::task;
use control::context::{EncryptionError, SecretEncryptor};
use parking_lot::Mutex;
use replica::Replica;
use rpc::pki::{DataEncryptionKeys, PkiDir, PkiError};
use tonic::Status;

use crate::storage::records;

/// The keys with which this master encrypts and decrypts Secrets at rest.
#[derive(Debug)]
pub struct EncryptionKeyring {
    dir: PkiDir,
    keys: ArcSwap<DataEncryptionKeys>,
    store: OnceLock<KeyringStore>,
    writing: Mutex<()>,
}

struct KeyringStore(Replica);

impl std::fmt::Debug for KeyringStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyringStore")
    }
}

impl EncryptionKeyring {
    /// Loads the encryption keys from the PKI directory.
    ///
    /// # Errors
    /// Fails if the key file is corrupt.
    pub fn load(dir: PkiDir) -> Result<Arc<Self>, PkiError> {
        let keys = ArcSwap::from_pointee(dir.data_keys()?);
        Ok(Arc::new(Self { dir, keys, store: OnceLock::new(), writing: Mutex::default() }))
    }

    /// Attaches the replica whose state names the active encryption key from now on.
    pub fn attach_replica(&self, replica: Replica) {
        let _ = self.store.set(KeyringStore(replica));
    }

    /// Returns the IDs of all encryption keys that this master holds.
    pub fn ids(&self) -> Vec<String> {
        self.keys.load().ids().map(str::to_owned).collect()
    }

    /// Returns the ID of the active encryption key: the one that the state names, or else the cluster's first key.
    /// `None` if the cluster has no keys.
    pub fn active(&self) -> Option<String> {
        let named = self.store.get().and_then(|store| records::active_key(&store.0.local_state()));
        named.or_else(|| Some(self.keys.load().active().to_owned()).filter(|id| !id.is_empty()))
    }

    /// Serializes all encryption keys and the ID of the active one, for a joining master or a snapshot.
    ///
    /// # Errors
    /// Fails if serialization fails, which does not happen in practice.
    pub fn to_json(&self) -> Result<Vec<u8>, PkiError> {
        let mut keys = DataEncryptionKeys::clone(&self.keys.load());
        if let Some(active) = self.active() {
            keys.activate(&active);
        }
        keys.to_json()
    }

    /// Modifies the encryption keys, writing them to disk before they take effect. Blocks.
    fn update(&self, change: impl FnOnce(&mut DataEncryptionKeys) -> Result<(), PkiError>) -> Result<(), PkiError> {
        let _one_at_a_time = self.writing.lock();
        let before = self.keys.load_full();
        let mut keys = DataEncryptionKeys::clone(&before);
        change(&mut keys)?;
        if keys != *before {
            self.dir.write_data_keys(&keys)?;
            self.keys.store(Arc::new(keys));
        }
        Ok(())
    }

    /// Generates and stores a new encryption key without activating it, and returns its ID.
    pub async fn generate_key(self: &Arc<Self>) -> Result<String, Status> {
        let keys = self.clone();
        let added = task::blocking(move || {
            let mut fresh = String::new();
            keys.update(|keys| keys.add_random_key().map(|id| fresh = id)).map(|()| fresh)
        });
        flatten_task_result(task::catch_panic("keyring", "generate", added).await)
    }

    /// Adds the encryption keys sent by the leader. If `only` is not empty, deletes all keys except that one.
    ///
    /// # Errors
    /// Fails if the keys are invalid or cannot be written.
    pub async fn install(self: &Arc<Self>, json: bytes::Bytes, only: String) -> Result<(), Status> {
        let keys = self.clone();
        let installed = task::blocking(move || {
            let theirs = DataEncryptionKeys::from_json(&json)?;
            keys.update(|keys| {
                keys.merge(&theirs);
                if !only.is_empty() {
                    keys.keep_only(&only);
                }
                Ok(())
            })
        });
        flatten_task_result(task::catch_panic("keyring", "install", installed).await)
    }
}

fn flatten_task_result<T>(work: Result<Result<T, PkiError>, task::Panic>) -> Result<T, Status> {
    let internal = |error: String| Status::internal(error);
    work.map_err(|error| internal(error.to_string()))?.map_err(|error| internal(error.to_string()))
}

impl SecretEncryptor for EncryptionKeyring {
    fn encrypt(&self, associated_data: &str, plain: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError> {
        let Some(active) = self.active() else { return Ok(None) };
        let blob = self
            .keys
            .load()
            .encrypt(&active, associated_data, plain)
            .map_err(|error| EncryptionError::Cipher(error.into()))?;
        Ok(Some((active, blob)))
    }

    fn decrypt(&self, key: &str, associated_data: &str, blob: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        self.keys.load().decrypt(key, associated_data, blob).map_err(|error| EncryptionError::Cipher(error.into()))
    }
}
