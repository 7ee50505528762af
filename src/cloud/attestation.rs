//! The interface through which a provider creates and verifies the proofs of [`crate::identity`], whose invariant it
//! must keep.

use control::cloud_resources::model::CloudError;

use crate::Result;
use crate::metadata::CloudMetadataClient;

/// Number of seconds for which an expired identity proof is still accepted, to tolerate clock skew.
pub(crate) const MAX_CLOCK_SKEW_SECONDS: i64 = 120;

/// An instance that has proven its identity, exists now, is not stopping and carries the cluster's id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedCloudInstance {
    /// The provider's id that no other instance ever has, even if it gets the same name.
    pub unique_id: String,
    /// Name of the instance's Node or master.
    pub name: String,
    /// Name of the instance's pool; empty for a master.
    pub pool: String,
}

/// The reason why an instance identity proof was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum VerifyIdentityError {
    /// The proof is wrong. The text is safe to show to the caller.
    #[error("{0}")]
    Rejected(&'static str),
    /// The request to the cloud failed. The error may name the account, so it belongs in the log only.
    #[error(transparent)]
    Provider(#[from] CloudError),
}

pub(crate) const MALFORMED: VerifyIdentityError = VerifyIdentityError::Rejected("the proof is malformed");
pub(crate) const BAD_SIGNATURE: VerifyIdentityError =
    VerifyIdentityError::Rejected("the proof is not signed by the provider");
pub(crate) const OTHER_CHALLENGE: VerifyIdentityError =
    VerifyIdentityError::Rejected("the proof was made for another join");
pub(crate) const EXPIRED: VerifyIdentityError = VerifyIdentityError::Rejected("the proof has expired");
pub(crate) const NOT_A_MEMBER: VerifyIdentityError =
    VerifyIdentityError::Rejected("the instance is not a running machine of this cluster");

/// A cloud provider's scheme for creating and verifying instance identity proofs.
#[async_trait::async_trait]
pub trait InstanceAttestationScheme: Send + Sync {
    /// Runs on the new machine and returns a proof that is valid for `challenge` only. It needs no credentials.
    async fn prove(&self, metadata: &CloudMetadataClient, challenge: &str) -> Result<String>;
    /// Runs on a master and returns the instance that created `proof`, which is untrusted input of at most
    /// `MAX_PROOF_BYTES`.
    async fn verify(
        &self,
        proof: &str,
        challenge: &str,
    ) -> std::result::Result<VerifiedCloudInstance, VerifyIdentityError>;
}

/// Tells whether `text` can be one segment of a URL's path without changing the rest of the URL.
pub(crate) fn is_path_segment(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
