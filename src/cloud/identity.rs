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

use control::CloudSettings;
use control::cloud_resources::model::CloudErrorKind;
use tokio::sync::Semaphore;

use crate::attestation::{InstanceAttestationScheme, VerifiedCloudInstance, VerifyIdentityError};
use crate::{CloudApiClient, Result, providers};

/// Maximum size of an instance identity proof, in bytes. Azure's is the largest: about 9 KiB with two intermediate
/// certificates.
pub const MAX_PROOF_BYTES: usize = 16 * 1024;
/// The number of proofs that one master verifies at the same time. Further ones wait in order.
const MAX_CONCURRENT_VERIFICATIONS: usize = 8;
/// Timeout for verifying one identity proof, including the wait for a permit. A whole join may take 15 s.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the instance identity scheme of the configured provider, or `None` if it has none. Makes no request.
pub(crate) fn scheme_for_provider(settings: &CloudSettings) -> Option<Arc<dyn InstanceAttestationScheme>> {
    crate::install_crypto_provider();
    // Verification only reads, so it does not need the leader's lease.
    let calls = CloudApiClient::with_lease(|| true);
    let provider = providers::ALL.iter().find(|provider| provider.name == settings.provider)?;
    provider.identity.map(|scheme| scheme(settings, calls))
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
/// Fails if the provider has no instance identity, or if the request to the metadata server fails.
pub async fn prove(settings: &CloudSettings, challenge: &str) -> Result<String> {
    match scheme_for_provider(settings).zip(providers::metadata_client(&settings.provider)) {
        Some((identity, metadata)) => identity.prove(&metadata, challenge).await,
        None => Err(CloudErrorKind::Invalid
            .with_message(format!("cloud provider {:?} has no instance identity", settings.provider))),
    }
}

/// Verifies instance identity proofs, with limits on size, concurrency and time.
pub struct InstanceIdentityVerifier {
    identity: Arc<dyn InstanceAttestationScheme>,
    permits: Semaphore,
}

impl InstanceIdentityVerifier {
    /// Wraps a provider's scheme.
    pub fn new(identity: Arc<dyn InstanceAttestationScheme>) -> Self {
        Self { identity, permits: Semaphore::new(MAX_CONCURRENT_VERIFICATIONS) }
    }

    /// Returns the verifier of the configured provider, or `None` if that has no instance identity.
    pub fn for_provider(settings: &CloudSettings) -> Option<Self> {
        scheme_for_provider(settings).map(Self::new)
    }

    /// Returns the instance that made `proof` for `challenge`.
    ///
    /// # Errors
    /// Fails if the proof is invalid, or if the request to the cloud fails or times out.
    pub async fn verify(
        &self,
        proof: &str,
        challenge: &str,
    ) -> std::result::Result<VerifiedCloudInstance, VerifyIdentityError> {
        if proof.len() > MAX_PROOF_BYTES {
            return Err(VerifyIdentityError::Rejected("the proof is too large"));
        }
        let verification = async {
            let _permit = self.permits.acquire().await.map_err(crate::api_client::unavailable)?;
            self.identity.verify(proof, challenge).await
        };
        let timed_out =
            |_| CloudErrorKind::Unavailable.with_message("the verification of an instance identity timed out");
        tokio::time::timeout(VERIFICATION_TIMEOUT, verification).await.map_err(timed_out)?
    }
}
