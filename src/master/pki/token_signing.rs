//! The keys that sign ServiceAccount tokens. They are stored in the replicated state, so that every master, snapshot
//! and restored cluster has them. The private keys are encrypted at rest like Secrets.
//!
//! ```text
//! leader: no key exists ─▶ create one                              rotate ─▶ a new key signs
//!         an old key's last token expired ─▶ delete the key        finish ─▶ delete all old keys now
//! ```
//! The newest key signs. Each key records an upper bound on the expiry of its tokens. The bound is raised before a
//! longer-lived token is signed, by an extra day, so that this costs one write per day.
//!
//! `control::auth::tokens` defines the claims and the resulting user, and `rpc::pki::jws` the signature.
//!
//! **Invariant:** unless an administrator deletes it, a key exists for as long as any token that it signed is valid.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::clock_step::Detector;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use control::context::{EncryptionError, SecretEncryptor};
use jiff::Timestamp;
use replica::Replica;
use rpc::clock;
use rpc::pki::PkiError;
use rpc::pki::jws::{self, TokenSigningKey, TokenVerificationKey};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use state::{Command, CommandRejection, Key, Precondition, Record, Resource, State, StoreTransactionOp};
use tokio::time::Instant;
use tonic::Status;

use crate::clock::Clocks;
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::rotation_state::ProgressReporter;
use crate::pki::signature_cache::VerifiedSignatureCache;
use crate::storage::records::{self, GROUP};

/// The records of the token signing keys.
pub const RESOURCE: Resource<'static> = Resource::new(GROUP, "tokenkeys");
/// Margin by which a signing key's recorded token expiry is extended beyond the requested one, in seconds.
const EXPIRY_MARGIN_SECONDS: i64 = 24 * 3600;
/// Time for which an old signing key is kept after its last token has expired, in seconds. It allows for clock skew
/// between masters.
const CLOCK_SKEW_SECONDS: i64 = 300;
/// Maximum number of attempts to update a signing key when writes conflict.
const MAX_ATTEMPTS: usize = 8;
/// Interval at which the leader checks for expired signing keys.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which the leader's clock must not have jumped before it deletes a key, so that a wrong clock can be
/// corrected first.
const STEADY_CLOCK_TIME: Duration = Duration::from_secs(3600);
/// Delay before a failed reconcile of the signing keys is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The reason why a token signing key cannot be stored or used.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("the leader has not created a token signing key yet")]
    NotCreated,
    #[error("the token signing keys keep changing")]
    Conflict,
    #[error("{0} is damaged")]
    Damaged(Key),
    #[error(transparent)]
    InvalidKey(#[from] PkiError),
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
}

impl From<KeyError> for Status {
    fn from(error: KeyError) -> Self {
        Status::internal(error.to_string())
    }
}

/// A ServiceAccount token signing key as stored in the state. Keys are numbered, and the highest one signs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct KeyRecord {
    /// The public key: the elliptic curve point in Base64.
    public: String,
    /// The private key in Base64, encrypted unless the cluster has no encryption key.
    private: String,
    /// ID of the encryption key that protects the private key; empty if it is not encrypted.
    sealed_with: String,
    /// Upper bound on the expiry of the tokens that this key has signed, in Unix seconds.
    until: i64,
}

/// A token signing key together with its storage key and revision.
struct StoredKey {
    key: Key,
    revision: u64,
    stored: KeyRecord,
}

impl StoredKey {
    fn from_record(key: &Key, record: &Record) -> Option<Self> {
        Some(Self { key: key.clone(), revision: record.revision, stored: records::spec(record)? })
    }

    fn number(&self) -> u64 {
        self.key.name.parse().unwrap_or(0)
    }

    /// Returns a command that replaces this key's record, provided that its revision is unchanged.
    fn update_command(&self, stored: &KeyRecord, now: Timestamp) -> Command {
        let put = records::put(self.key.clone(), stored, false, now);
        records::command(vec![Precondition::revision(self.key.clone(), self.revision)], put, now)
    }
}

impl KeyRecord {
    /// Encrypts a private key. The ciphertext is bound to its storage key and cannot be decrypted under another one.
    fn encrypt(pkcs8: &[u8], storage_key: &Key, until: i64, encryptor: &dyn SecretEncryptor) -> Result<Self, KeyError> {
        let public = TokenSigningKey::parse(pkcs8)?.public().clone();
        let (sealed_with, private) =
            encryptor.encrypt(&storage_key.to_string(), pkcs8)?.unwrap_or_else(|| (String::new(), pkcs8.to_vec()));
        Ok(Self { public: BASE64.encode(public.point()), private: BASE64.encode(private), sealed_with, until })
    }

    fn decrypt(&self, storage_key: &Key, encryptor: &dyn SecretEncryptor) -> Result<Vec<u8>, KeyError> {
        let private = BASE64.decode(&self.private).map_err(|_| KeyError::Damaged(storage_key.clone()))?;
        if self.sealed_with.is_empty() {
            Ok(private)
        } else {
            Ok(encryptor.decrypt(&self.sealed_with, &storage_key.to_string(), &private)?)
        }
    }

    fn public(&self) -> Option<TokenVerificationKey> {
        TokenVerificationKey::parse(&BASE64.decode(&self.public).ok()?).ok()
    }
}

fn key(number: u64) -> Key {
    // Zero-padded, so that keys sort by number.
    RESOURCE.key("", format!("{number:020}"))
}

/// Returns all token signing keys, oldest first. The last one signs.
fn list_signing_keys(state: &State) -> Vec<StoredKey> {
    state.list(RESOURCE, None).filter_map(|(key, record)| StoredKey::from_record(key, record)).collect()
}

fn public_keys(state: &State) -> Vec<TokenVerificationKey> {
    list_signing_keys(state).iter().filter_map(|entry| entry.stored.public()).collect()
}

/// Returns the ID of the key that signs tokens, or `None` before the leader has created one.
pub fn signing_key_id(state: &State) -> Option<String> {
    let newest = list_signing_keys(state).pop()?;
    Some(newest.stored.public()?.id().to_owned())
}

/// Returns whether any token signing key is not encrypted with the encryption key `active`.
pub fn uses_old_encryption_key(state: &State, active: &str) -> bool {
    list_signing_keys(state).iter().any(|entry| entry.stored.sealed_with != active)
}

/// Signs and verifies ServiceAccount tokens for this master's API server.
pub struct ServiceAccountSigner {
    /// The replicated state, which stores the signing keys.
    pub replica: Replica,
    /// The encryption keys that decrypt the private signing keys.
    pub keys: Arc<EncryptionKeyring>,
    /// The time, and whether this master may sign.
    pub clocks: Clocks,
    /// The tokens whose signatures have been verified.
    pub verified: VerifiedSignatureCache,
}

#[async_trait::async_trait]
impl apiserver::TokenSigner for ServiceAccountSigner {
    async fn sign(&self, claims: &[u8], until: i64) -> Result<String, Box<dyn std::error::Error + Send + Sync>> {
        self.clocks.check_signing()?;

        let mut state = self.replica.local_state();
        for _ in 0..MAX_ATTEMPTS {
            let entry = list_signing_keys(&state).pop().ok_or(KeyError::NotCreated)?;
            if until <= entry.stored.until {
                let key = TokenSigningKey::parse(&entry.stored.decrypt(&entry.key, &*self.keys)?);
                return Ok(key?.sign(claims)?);
            }
            let later = KeyRecord { until: until.saturating_add(EXPIRY_MARGIN_SECONDS), ..entry.stored.clone() };
            self.replica.propose(entry.update_command(&later, self.clocks.now())).await?;
            state = self.replica.read().await?;
        }
        Err(KeyError::Conflict.into())
    }

    fn verify(&self, token: &str, state: &State) -> Option<Vec<u8>> {
        // The hash changes with every write of a key, so the tokens of a deleted key are rejected at once.
        let keys_hash = state.resource_hash(RESOURCE).to_le_bytes();
        let verify = || jws::verify(token, &public_keys(state)).is_some();
        let is_valid = self.verified.is_valid(&[keys_hash.as_slice(), token.as_bytes()], &verify);
        if is_valid { jws::unverified_payload(token) } else { None }
    }

    fn public_keys(&self, state: &State) -> (Value, &'static str) {
        (json!({"keys": public_keys(state).iter().map(TokenVerificationKey::jwk).collect::<Vec<_>>()}), jws::ALGORITHM)
    }
}

/// Creates, rotates and deletes the token signing keys.
#[derive(Clone)]
pub struct SigningKeys {
    pub replica: Replica,
    pub keys: Arc<EncryptionKeyring>,
}

impl SigningKeys {
    /// Creates the first token signing key and deletes old keys whose last token has expired. A leader task.
    pub async fn run(self) {
        let mut steps = Detector::new(clock::now_ms());
        let mut steady_since = Instant::now();
        loop {
            let now_ms = clock::now_ms();
            if !steps.is_steady(now_ms) {
                steps = Detector::new(now_ms);
                steady_since = Instant::now();
            }
            let pause = match self.reconcile(now_ms, steady_since).await {
                Ok(()) => CHECK_INTERVAL,
                Err(status) => {
                    tracing::debug!(message = status.message(), "failed to reconcile token signing keys; will retry");
                    RETRY_DELAY
                }
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Creates a new signing key, unless another one has been added after the key numbered `last`.
    async fn create_key(&self, last: u64) -> Result<(), Status> {
        let pkcs8 = TokenSigningKey::generate().map_err(|error| Status::internal(error.to_string()))?;
        let key = key(last + 1);
        let now = Timestamp::now();
        let stored = KeyRecord::encrypt(&pkcs8, &key, now.as_second() + EXPIRY_MARGIN_SECONDS, &*self.keys)?;
        let put = records::put(key.clone(), &stored, false, now);
        match records::propose(&self.replica, records::command(vec![Precondition::absent(key)], put, now))
            .await?
            .rejection
        {
            None | Some(CommandRejection::AlreadyExists(_) | CommandRejection::Conflict(_)) => Ok(()),
            Some(refusal) => Err(Status::internal(format!("{refusal:?}"))),
        }
    }

    /// Deletes the old signing keys for which `is_expired` returns true, and returns their number.
    async fn delete_old_keys(&self, state: &State, is_expired: impl Fn(&KeyRecord) -> bool) -> Result<usize, Status> {
        let mut old_keys = list_signing_keys(state);
        old_keys.pop();
        old_keys.retain(|entry| is_expired(&entry.stored));
        if old_keys.is_empty() {
            return Ok(0);
        }
        // The preconditions keep a key that has meanwhile signed a longer-lived token.
        let command = Command {
            preconditions: old_keys
                .iter()
                .map(|entry| Precondition::revision(entry.key.clone(), entry.revision))
                .collect(),
            ops: old_keys.iter().map(|entry| StoreTransactionOp::delete(entry.key.clone())).collect(),
            time_ms: Timestamp::now().as_millisecond(),
            system: true,
            ..Command::default()
        };
        match records::propose(&self.replica, command).await?.rejection {
            None => Ok(old_keys.len()),
            Some(refusal) => Err(Status::aborted(format!("conflict with a concurrent change: {refusal:?}"))),
        }
    }

    /// Creates a new token signing key, which signs from now on. Runs on the leader.
    ///
    /// # Errors
    /// Fails if the key cannot be stored, for example because there is no leader.
    pub async fn rotate(&self, progress: &ProgressReporter) -> Result<(), Status> {
        let last = list_signing_keys(&self.replica.local_state()).last().map_or(0, StoredKey::number);
        self.create_key(last).await?;
        progress
            .report(
                "a new key signs tokens from now on; existing tokens stay valid until their key is deleted".to_owned(),
            )
            .await;
        Ok(())
    }

    /// Deletes all signing keys except the newest, which invalidates every token that they signed. Returns their
    /// number.
    ///
    /// # Errors
    /// Fails if the deletion cannot be committed.
    pub async fn delete_previous_keys(&self) -> Result<usize, Status> {
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        self.delete_old_keys(&state, |_| true).await
    }

    /// Completes a rotation with [`Self::delete_previous_keys`].
    ///
    /// # Errors
    /// Fails if there is no old key, or the deletion cannot be committed.
    pub async fn finish(&self, progress: &ProgressReporter) -> Result<(), Status> {
        match self.delete_previous_keys().await? {
            0 => Err(Status::failed_precondition(
                "there is only one token signing key: start with `hactl cluster secrets rotate-token-key`",
            )),
            _ => {
                progress.report("deleted the old keys: tokens signed with them are no longer valid".to_owned()).await;
                Ok(())
            }
        }
    }

    /// Re-encrypts the signing keys that are not encrypted with the active encryption key, and returns their number.
    ///
    /// # Errors
    /// Fails if the leader cannot be reached.
    pub async fn reencrypt(&self, active: &str) -> Result<usize, Status> {
        let newest = list_signing_keys(&self.replica.local_state()).pop();
        if let Some(plain) = newest.filter(|entry| entry.stored.sealed_with.is_empty()) {
            // Replace a key that the log and snapshots hold in plain text.
            self.create_key(plain.number()).await?;
        }
        let mut count = 0;
        let mut damaged = BTreeSet::new();
        loop {
            let mut remaining = list_signing_keys(&self.replica.local_state()).into_iter();
            let remaining = remaining.find(|entry| entry.stored.sealed_with != active && !damaged.contains(&entry.key));
            let Some(entry) = remaining else { return Ok(count) };
            let StoredKey { key, stored, .. } = &entry;
            let pkcs8 = match stored.decrypt(key, &*self.keys) {
                Ok(pkcs8) => pkcs8,
                Err(reason) => {
                    tracing::warn!(%key, %reason, "failed to decrypt a token signing key; it cannot sign");
                    damaged.insert(key.clone());
                    continue;
                }
            };
            let fresh = KeyRecord::encrypt(&pkcs8, key, stored.until, &*self.keys)?;
            if fresh.sealed_with != active {
                return Ok(count);
            }
            // A rejection means a concurrent write; the next pass checks the key again.
            if records::propose(&self.replica, entry.update_command(&fresh, Timestamp::now()))
                .await?
                .rejection
                .is_none()
            {
                count += 1;
            }
        }
    }

    /// `now_ms` is a reading of the wall clock, which has not stepped between `steady_since` and that reading.
    async fn reconcile(&self, now_ms: i64, steady_since: Instant) -> Result<(), Status> {
        let state = self.replica.read().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let newest = list_signing_keys(&state).pop();
        if newest.as_ref().is_none_or(|entry| entry.stored.decrypt(&entry.key, &*self.keys).is_err()) {
            self.create_key(newest.as_ref().map_or(0, StoredKey::number)).await?;
            tracing::info!("created a ServiceAccount token signing key");
        }
        if steady_since.elapsed() < STEADY_CLOCK_TIME {
            return Ok(());
        }

        let now = now_ms / 1000;
        let count = self.delete_old_keys(&state, |stored| stored.until + CLOCK_SKEW_SECONDS < now).await?;
        if count > 0 {
            tracing::info!(count, "deleted old token signing keys whose tokens have all expired");
        }
        Ok(())
    }
}
