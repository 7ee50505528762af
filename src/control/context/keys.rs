//! The interfaces to a master's keys. The caller implements them, because this crate uses no randomness.

use std::error::Error;
use std::time::Duration;

use jiff::Timestamp;
use objects::quarantine::Quarantined;

/// Encrypts and decrypts Secrets with the cluster's data keys.
pub trait SecretEncryptor: std::fmt::Debug + Send + Sync {
    /// Encrypts with the current key, and returns the key ID and the ciphertext, or `None` while the cluster has no
    /// key. Decryption succeeds only with the same `associated_data`.
    ///
    /// # Errors
    /// Fails if this master does not have the current key.
    fn encrypt(&self, associated_data: &str, plaintext: &[u8]) -> Result<Option<(String, Vec<u8>)>, EncryptionError>;

    /// Decrypts ciphertext with the key that has the ID `key`.
    ///
    /// # Errors
    /// Fails if this master does not have the key, or if the ciphertext is corrupt or has different associated data.
    fn decrypt(&self, key: &str, associated_data: &str, ciphertext: &[u8]) -> Result<Vec<u8>, EncryptionError>;
}

/// The reason why a Secret cannot be encrypted or decrypted. The message never contains the Secret's data.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// The record is encrypted, but the caller has no [`SecretEncryptor`].
    #[error("this master has no encryption keys for Secrets")]
    NoKeys,
    /// The [`SecretEncryptor`] lacks the key or rejects the ciphertext. Another master may succeed.
    #[error("{0}")]
    Cipher(Box<dyn Error + Send + Sync>),
    /// The stored ciphertext is not base64, or the plaintext is not a JSON object.
    #[error("the Secret {name} is damaged")]
    Damaged {
        /// The name of the Secret.
        name: String,
    },
    /// The Secret must not be parsed.
    #[error("the Secret {0}")]
    Quarantined(Quarantined),
    /// The Secret's record cannot be parsed.
    #[error("the Secret {0}")]
    Unreadable(#[from] objects::typed::DecodeError),
    /// The Secret is not a JSON object.
    #[error("not an object")]
    NotAnObject,
    /// The Secret cannot be stored as a record.
    #[error("{0}")]
    Invalid(#[from] objects::FieldError),
    /// The plaintext cannot be serialized.
    #[error("{0}")]
    Serialize(#[from] serde_json::Error),
}

/// Signs client certificates with the cluster's certificate authority for users.
pub trait ClientCertificateSigner: std::fmt::Debug + Send + Sync {
    /// Returns the subject of a PEM certificate signing request.
    ///
    /// # Errors
    /// Fails if the request is malformed or not signed by its own key.
    fn subject(&self, request: &str) -> Result<CsrSubject, SignerError>;

    /// Issues a PEM certificate that is valid from `now`.
    ///
    /// # Errors
    /// Fails if the request is malformed or not signed by its own key.
    fn issue(&self, params: &ClientCertificateParams<'_>, now: Timestamp) -> Result<String, SignerError>;
}

/// The user and groups that a certificate signing request asks to authenticate as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CsrSubject {
    /// The user name, from the subject's common name (CN).
    pub user: String,
    /// The groups, from the subject's organizations (O).
    pub groups: Vec<String>,
}

/// The parameters for signing a client certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientCertificateParams<'a> {
    /// The PKCS #10 certificate signing request, in PEM format.
    pub request: &'a str,
    /// Whether the certificate gets the key usage `digital signature`.
    pub digital_signature: bool,
    /// Whether the certificate gets the key usage `key encipherment`.
    pub key_encipherment: bool,
    /// The requested lifetime of the certificate. `None` means the signer's maximum.
    pub lifetime: Option<Duration>,
}

/// The error of a [`ClientCertificateSigner`], whose type depends on the implementation.
pub type SignerError = Box<dyn Error + Send + Sync>;
