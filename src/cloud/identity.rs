//! Instance identity: how a new machine proves to a master which of the cloud's instances it is.
//!
//! ```text
//! machine: challenge ─▶ metadata server ─▶ proof
//! master:  check the proof's signature ─▶ read the instance from the cloud's API
//! ```
//!
//! The master decides whether a verified instance may join, and remembers that it has; neither happens here.
//!
//! **Invariant:** a proof never chooses a host that the master calls, and text from it enters a request to the cloud's
//! API only after the provider's signature has been verified.

use std::sync::Arc;
use std::time::Duration;

use control::cloud::Settings;
use control::cloud::model::{Cause, Problem};
use tokio::sync::Semaphore;

use crate::agent::Metadata;
use crate::{Calls, Result};

/// The size limit of a proof. Azure's is the largest: about 9 KiB with two intermediate certificates.
pub const PROOF_BYTES_MAX: usize = 16 * 1024;
/// The number of proofs that one master verifies at the same time. Further ones wait in order.
const CONCURRENT_VERIFICATIONS_MAX: usize = 8;
/// The time limit of one verification, including the wait for its turn. A join may take 15 s in all.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after its expiry a proof is still accepted, because clocks differ.
pub(crate) const CLOCK_SKEW_S: i64 = 120;

/// An instance that has proven its identity, exists now, is not stopping and carries the cluster's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedInstance {
    /// The provider's id that no other instance ever has, even if it gets the same name.
    pub unique_id: String,
    /// The name of its Node or master.
    pub name: String,
    /// The name of its pool; empty for a master.
    pub pool: String,
}

/// The reason why a proof was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum VerifyError {
    /// The proof is wrong. The text is safe to show to the caller.
    #[error("{0}")]
    Rejected(&'static str),
    /// The cloud could not be asked. The problem may name the account, so it belongs in the log only.
    #[error(transparent)]
    Provider(#[from] Problem),
}

pub(crate) const MALFORMED: VerifyError = VerifyError::Rejected("the proof is malformed");
pub(crate) const BAD_SIGNATURE: VerifyError = VerifyError::Rejected("the proof is not signed by the provider");
pub(crate) const OTHER_CHALLENGE: VerifyError = VerifyError::Rejected("the proof was made for another join");
pub(crate) const EXPIRED: VerifyError = VerifyError::Rejected("the proof has expired");
pub(crate) const NOT_A_MEMBER: VerifyError =
    VerifyError::Rejected("the instance is not a running machine of this cluster");

/// The two halves of one provider's scheme.
#[async_trait::async_trait]
pub trait InstanceIdentity: Send + Sync {
    /// Runs on the new machine and returns a proof that is valid for `challenge` only. It needs no credentials.
    async fn prove(&self, metadata: &Metadata, challenge: &str) -> Result<String>;
    /// Runs on a master. `proof` is untrusted input of at most [`PROOF_BYTES_MAX`].
    async fn verify(&self, proof: &str, challenge: &str) -> std::result::Result<VerifiedInstance, VerifyError>;
}

/// Returns the scheme of the configured provider, or `None` if it has none. Calls nobody yet.
pub(crate) fn of_provider(settings: &Settings) -> Option<Arc<dyn InstanceIdentity>> {
    crate::install_crypto_provider();
    // Verification only reads, so it does not need the leader's lease.
    let _calls = Calls::under(|| true);
    match settings.provider.as_str() {
        #[cfg(feature = "aws")]
        "aws" => Some(Arc::new(crate::aws::Aws::new(settings, _calls))),
        #[cfg(feature = "azure")]
        "azure" => Some(Arc::new(crate::azure::Azure::new(settings, _calls))),
        #[cfg(feature = "gcp")]
        "gcp" => Some(Arc::new(crate::gcp::Gcp::new(settings, _calls))),
        _ => None,
    }
}

/// Returns the 32 hex digits that a proof is bound to; Azure signs no more.
///
/// `pin` is the hash of the cluster's certificate authorities, and `nonce` the secret by which masters recognize a
/// repeated join. A proof is therefore useless in another cluster, and to anyone who lacks the nonce.
pub fn challenge(pin: &str, nonce: &str) -> String {
    let mut digits = rpc::pki::fingerprint(format!("hactl instance identity {pin} {nonce}").as_bytes());
    digits.truncate(32);
    digits
}

/// Gets a proof of this machine's identity from its metadata server.
///
/// # Errors
/// When the provider has no instance identity, or the metadata server does not answer.
pub async fn prove(settings: &Settings, challenge: &str) -> Result<String> {
    match of_provider(settings).zip(Metadata::of(&settings.provider).await?) {
        Some((identity, metadata)) => identity.prove(&metadata, challenge).await,
        None => Err(Cause::Invalid.because(format!("cloud provider {:?} has no instance identity", settings.provider))),
    }
}

/// Verifies proofs within limits of size, concurrency and time.
pub struct Verifier {
    identity: Arc<dyn InstanceIdentity>,
    permits: Semaphore,
}

impl Verifier {
    /// Wraps a provider's scheme.
    pub fn new(identity: Arc<dyn InstanceIdentity>) -> Self {
        Self { identity, permits: Semaphore::new(CONCURRENT_VERIFICATIONS_MAX) }
    }

    /// Returns the verifier of the configured provider, or `None` if that has no instance identity.
    pub fn for_provider(settings: &Settings) -> Option<Self> {
        of_provider(settings).map(Self::new)
    }

    /// Returns the instance that made `proof` for `challenge`.
    ///
    /// # Errors
    /// See [`VerifyError`].
    pub async fn verify(&self, proof: &str, challenge: &str) -> std::result::Result<VerifiedInstance, VerifyError> {
        if proof.len() > PROOF_BYTES_MAX {
            return Err(VerifyError::Rejected("the proof is too large"));
        }
        let verification = async {
            let _permit = self.permits.acquire().await.map_err(crate::calls::unavailable)?;
            self.identity.verify(proof, challenge).await
        };
        let timed_out = |_| Cause::Unavailable.because("the verification of an instance identity timed out");
        tokio::time::timeout(VERIFICATION_TIMEOUT, verification).await.map_err(timed_out)?
    }
}

/// Tells whether `text` can be one segment of a URL's path without changing the rest of the URL.
pub(crate) fn is_path_segment(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
