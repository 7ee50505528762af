//! The front-proxy certificates, by which aggregated API servers recognize a master and trust the user that it names.
//!
//! The leader creates a CA and one client certificate, and discards the CA's key. Both certificates are stored in the
//! replicated state with the client's key, which is encrypted like a Secret, so an upgraded or restored cluster needs
//! no file. They are replaced before they expire, and whenever the cluster's CAs are rotated.
//!
//! **Invariant:** the front-proxy CA signs nothing else, and no port of a master trusts it.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use control::aggregation::{FRONT_PROXY_CLIENT_NAME, front_proxy_key};
use control::context::{EncryptionError, SecretEncryptor};
use jiff::Timestamp;
use replica::Replica;
use rpc::pki::{CertificateLifetimes, CertifiedKeyPem, PkiError, authority, inspect};
use serde::{Deserialize, Serialize};
use state::{Command, Precondition, State};

use crate::pki::keyring::EncryptionKeyring;
use crate::pki::trust::CertificateManager;
use crate::storage::records;

/// Interval at which the leader checks whether the certificates must be replaced or re-encrypted.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why the front-proxy certificates cannot be stored or used.
#[derive(Debug, thiserror::Error)]
pub(super) enum FrontProxyError {
    #[error("the leader has not created the front-proxy certificate yet")]
    NotCreated,
    #[error("the front-proxy key is damaged")]
    Damaged,
    #[error(transparent)]
    Certificate(#[from] PkiError),
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
}

/// The front-proxy certificates as stored in the state.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct FrontProxyRecord {
    /// The certificate of the front-proxy CA in PEM. `control::aggregation` reads this field too.
    ca_certificate: String,
    /// The client certificate in PEM.
    client_certificate: String,
    /// The client's PEM key in Base64, encrypted unless the cluster has no encryption key.
    client_key: String,
    /// ID of the encryption key that protects the client's key; empty if it is not encrypted.
    encryption_key: String,
    /// Fingerprint of the cluster's client CA at the time of creation.
    cluster_ca: String,
}

impl FrontProxyRecord {
    fn find(state: &State) -> Option<Self> {
        records::spec(state.get(&front_proxy_key())?)
    }

    fn decrypt_key(&self, encryptor: &dyn SecretEncryptor) -> Result<String, FrontProxyError> {
        let mut key = BASE64.decode(&self.client_key).map_err(|_| FrontProxyError::Damaged)?;
        if !self.encryption_key.is_empty() {
            key = encryptor.decrypt(&self.encryption_key, &front_proxy_key().to_string(), &key)?;
        }
        String::from_utf8(key).map_err(|_| FrontProxyError::Damaged)
    }

    fn with_key(self, key_pem: &str, encryptor: &dyn SecretEncryptor) -> Result<Self, FrontProxyError> {
        let encrypted = encryptor.encrypt(&front_proxy_key().to_string(), key_pem.as_bytes())?;
        let (encryption_key, key) = encrypted.unwrap_or_else(|| (String::new(), key_pem.as_bytes().to_vec()));
        Ok(Self { client_key: BASE64.encode(key), encryption_key, ..self })
    }
}

/// Returns the client certificate and key that a master presents to aggregated API servers.
pub(super) fn credential(state: &State, encryptor: &dyn SecretEncryptor) -> Result<CertifiedKeyPem, FrontProxyError> {
    let stored = FrontProxyRecord::find(state).ok_or(FrontProxyError::NotCreated)?;
    Ok(CertifiedKeyPem { key_pem: stored.decrypt_key(encryptor)?, certificate_pem: stored.client_certificate })
}

/// Returns whether the front-proxy key is not encrypted with the encryption key `active`.
pub fn uses_old_encryption_key(state: &State, active: &str) -> bool {
    FrontProxyRecord::find(state).is_some_and(|stored| stored.encryption_key != active)
}

/// Returns the command that creates, replaces or re-encrypts the certificates, or `None` if they are up to date.
/// `cluster_ca` identifies the cluster's client CA, and `active_key` is the ID of the active encryption key.
pub(super) fn plan(
    state: &State,
    encryptor: &dyn SecretEncryptor,
    active_key: &str,
    cluster_ca: &str,
    now: Timestamp,
) -> Result<Option<Command>, FrontProxyError> {
    // A key that the log holds in plain text, or that cannot be decrypted, is replaced and not re-encrypted.
    let usable = FrontProxyRecord::find(state).filter(|stored| {
        let validity = inspect::expiry(&stored.client_certificate, FRONT_PROXY_CLIENT_NAME);
        validity.is_ok_and(|validity| !validity.needs_renewal(now.as_second()))
            && stored.cluster_ca == cluster_ca
            && (active_key.is_empty() || !stored.encryption_key.is_empty())
    });
    let record = match usable.and_then(|stored| Some((stored.decrypt_key(encryptor).ok()?, stored))) {
        Some((_, stored)) if stored.encryption_key == active_key => return Ok(None),
        Some((key_pem, stored)) => stored.with_key(&key_pem, encryptor)?,
        None => {
            let life = CertificateLifetimes::default().issuer;
            let (ca_certificate, client) = authority::front_proxy(FRONT_PROXY_CLIENT_NAME, life, now.as_second())?;
            let record = FrontProxyRecord {
                ca_certificate,
                client_certificate: client.certificate_pem,
                client_key: String::new(),
                encryption_key: String::new(),
                cluster_ca: cluster_ca.to_owned(),
            };
            record.with_key(&client.key_pem, encryptor)?
        }
    };
    let key = front_proxy_key();
    let unchanged = match state.get(&key) {
        Some(current) => Precondition::revision(key.clone(), current.revision),
        None => Precondition::absent(key.clone()),
    };
    Ok(Some(records::command(vec![unchanged], records::put(key, &record, false, now), now)))
}

/// Creates, replaces and re-encrypts the front-proxy certificates.
#[derive(Clone)]
pub struct Renewer {
    pub replica: Replica,
    pub trust: Arc<CertificateManager>,
    pub keys: Arc<EncryptionKeyring>,
}

impl Renewer {
    /// Keeps the front-proxy certificates up to date. A leader task.
    pub async fn run(self) {
        loop {
            let cluster_ca =
                inspect::short_fingerprint(self.trust.signing_cas().signing_certificates().client.as_bytes());
            let active_key = self.keys.active().unwrap_or_default();
            let planned = plan(&self.replica.local_state(), &*self.keys, &active_key, &cluster_ca, Timestamp::now());
            match planned {
                Ok(None) => {}
                Ok(Some(command)) => match records::propose(&self.replica, command).await {
                    Ok(outcome) if outcome.rejection.is_none() => tracing::info!("stored the front-proxy certificates"),
                    failure => tracing::debug!(?failure, "failed to store the front-proxy certificates; will retry"),
                },
                Err(error) => tracing::warn!(%error, "failed to create the front-proxy certificates; will retry"),
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
