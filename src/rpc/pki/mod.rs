//! The cluster's public key infrastructure: its three certificate authorities (CAs), the certificates that they sign,
//! and the keys on disk.
//!
//! - `authority` creates the CAs and signs certificates. The signer chooses names and usages; a request only supplies
//!   the key.
//! - `files` defines the layout of `<data-dir>/pki`. All files have mode 0600, and `encryption` encrypts the CA keys.
//! - `data_keys` holds the keys that encrypt Secrets at rest.
//! - `jws` holds the keys that sign ServiceAccount tokens.
//! - `grace` decides whether an expired node certificate can still be renewed.
//! - `inspect` reads names, expiry and issuer from certificates.
//! - `request` signs external requests that name their own subject.
//!
//! TLS configuration is in [`crate::tls`]. Only [`unix_now`] reads the wall clock.
//!
//! **Invariant:** a certificate of one CA never grants the role of another CA.

pub mod authority;
pub mod data_keys;
pub mod encryption;
pub mod files;
pub mod grace;
pub mod inspect;
pub mod jws;
pub mod kubeconfig;
pub mod request;

pub use authority::{
    ApiServerSubject, CertificateAuthorities, CertificateLifetimes, NodeSubject, PeerSubject, signing_request,
};
pub use data_keys::DataEncryptionKeys;
pub use files::{CertifiedKeyPem, PkiDir};
pub use inspect::{CertificateSummary, CertificateValidity, expiry, summarize};

use ring::digest;

/// The kind of identity that a certificate authority signs certificates for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CaPurpose {
    /// Raft members, which authenticate each other on the peer port.
    Peer,
    /// Kubelets, which authenticate to the masters on the API port, and to pods on their own port.
    Node,
    /// Users, and the API servers they talk to.
    Client,
}

impl CaPurpose {
    /// All CA roles, in the order in which their bundles and keys are stored.
    pub const ALL: [CaPurpose; 3] = [CaPurpose::Peer, CaPurpose::Node, CaPurpose::Client];

    /// Returns the role's lower-case name, as used in file names and messages.
    pub fn name(self) -> &'static str {
        match self {
            CaPurpose::Peer => "peer",
            CaPurpose::Node => "node",
            CaPurpose::Client => "client",
        }
    }
}

/// An error in reading, writing, decrypting or issuing certificates and keys.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file of the PKI directory cannot be read or written.
    #[error("{path}: {source}")]
    File {
        /// The path of the file.
        path: std::path::PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A certificate, key or signing request cannot be parsed.
    #[error("{what} is not a valid certificate, key or request: {cause}")]
    Malformed {
        /// A description of the input.
        what: String,
        /// The parser's error message.
        cause: String,
    },
    /// Encrypted data is corrupt, or was encrypted with another key.
    #[error("failed to decrypt {what} with {key}: it was encrypted with another key or is damaged")]
    Decryption {
        /// A description of the encrypted data.
        what: String,
        /// A description of the key that was tried.
        key: String,
    },
    /// Creating a key, certificate, signature or ciphertext failed.
    #[error("cannot create a certificate: {0}")]
    Issue(String),
}

impl PkiError {
    pub(crate) fn malformed(what: impl Into<String>, cause: impl std::fmt::Display) -> Self {
        PkiError::Malformed { what: what.into(), cause: cause.to_string() }
    }
}

/// The trusted CA certificates for all three roles, as PEM bundles. A join token pins their hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaBundles {
    /// The CA certificates that sign Raft members' certificates, in PEM.
    pub peer: String,
    /// The CA certificates that sign kubelets' certificates, in PEM.
    pub node: String,
    /// The CA certificates that sign users' and API servers' certificates, in PEM.
    pub client: String,
}

impl CaBundles {
    /// Returns the PEM bundle of one role.
    pub fn for_role(&self, role: CaPurpose) -> &str {
        match role {
            CaPurpose::Peer => &self.peer,
            CaPurpose::Node => &self.node,
            CaPurpose::Client => &self.client,
        }
    }

    /// Returns the pin for a join token: a SHA-256 hash over the certificates of all three bundles, independent of
    /// their order.
    ///
    /// # Errors
    /// When a bundle holds no certificate.
    pub fn pin(&self) -> Result<String, PkiError> {
        let mut context = digest::Context::new(&digest::SHA256);
        for role in CaPurpose::ALL {
            let certificates = inspect::certificates(self.for_role(role), role.name())?;
            context.update(role.name().as_bytes());
            context.update(&(certificates.len() as u64).to_be_bytes());
            let mut digests: Vec<_> =
                certificates.iter().map(|certificate| digest::digest(&digest::SHA256, certificate)).collect();
            digests.sort_by(|a, b| a.as_ref().cmp(b.as_ref()));
            for digest in digests {
                context.update(digest.as_ref());
            }
        }
        Ok(hex::encode(context.finish()))
    }

    /// Returns these CA certificates, followed by those of `others` that are not among them.
    ///
    /// # Errors
    /// When a bundle holds no certificate.
    pub fn union(&self, others: &Self) -> Result<Self, PkiError> {
        let both = |role: CaPurpose| -> Result<String, PkiError> {
            let mut all = inspect::certificates(self.for_role(role), role.name())?;
            for other in inspect::certificates(others.for_role(role), role.name())? {
                if !all.contains(&other) {
                    all.push(other);
                }
            }
            Ok(all.iter().map(|certificate| certificate_to_pem(certificate)).collect())
        };
        Ok(Self { peer: both(CaPurpose::Peer)?, node: both(CaPurpose::Node)?, client: both(CaPurpose::Client)? })
    }
}

/// A node's report about its own certificate, stored as JSON in an annotation of its Node object.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeCertificateReport {
    /// Start of the certificate's validity, in seconds since the Unix epoch.
    pub not_before: i64,
    /// End of the certificate's validity, in seconds since the Unix epoch.
    pub not_after: i64,
    /// The certificate's serial number, in hex.
    pub serial: String,
    /// Fingerprint of the CA that signed the certificate.
    pub issuer: String,
    /// The [`CaBundles::pin`] of the CA certificates that the node trusts.
    pub trust: String,
    /// Path of the certificate file on the node.
    pub file: String,
}

/// Encodes a DER certificate as PEM.
pub fn certificate_to_pem(certificate: &[u8]) -> String {
    use base64::Engine;
    let text = base64::engine::general_purpose::STANDARD.encode(certificate);
    let mut pem = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in text.as_bytes().chunks(64) {
        // Base64 is ASCII.
        pem.push_str(&String::from_utf8_lossy(line));
        pem.push('\n');
    }
    pem.push_str("-----END CERTIFICATE-----\n");
    pem
}

/// Returns the wall clock time, in seconds since the Unix epoch.
pub fn unix_now() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX))
}

/// Returns the SHA-256 hash of `bytes` in lower-case hex, which identifies certificates, keys and token secrets.
pub fn fingerprint(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}
