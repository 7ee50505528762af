//! The ServiceAccount token that a projected volume requests.

use k8s_openapi::api::core::v1 as core;

/// Token lifetime in seconds if the volume specifies none.
pub const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;

/// The audience and lifetime of a ServiceAccount token that a projected volume requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProjectedTokenSpec {
    /// Intended audience of the token. Empty means the API server.
    pub audience: String,
    /// Requested lifetime of the token, in seconds.
    pub expiration_seconds: i64,
}

impl ProjectedTokenSpec {
    /// Reads the audience and lifetime from a volume's `serviceAccountToken` source.
    pub fn from_projection(source: &core::ServiceAccountTokenProjection) -> Self {
        Self {
            audience: source.audience.clone().unwrap_or_default(),
            expiration_seconds: source.expiration_seconds.unwrap_or(DEFAULT_EXPIRATION_SECONDS),
        }
    }

    /// Returns the key under which the token is stored in the pod's checkpoint.
    pub fn key(&self) -> String {
        format!("{} {}", self.expiration_seconds, self.audience)
    }
}
