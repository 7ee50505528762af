//! The gRPC services of the API port and the peer port. Every method authorizes its caller first.

pub mod audit_layer;
pub mod authorization;
pub mod bench;
pub mod cluster;
pub mod join;
pub mod join_checks;
mod join_receipts;
pub mod node;
pub mod peer;
pub(crate) mod peer_transport;
pub mod snapshots;
pub(crate) mod stream_relay;
pub(crate) mod usage;

use rpc::AuthenticatedCertIdentity;
use tonic::{Request, Status};

/// Returns the caller's identity, as the listener established it from the TLS certificate.
pub fn caller<T>(request: &Request<T>) -> AuthenticatedCertIdentity {
    request.extensions().get::<AuthenticatedCertIdentity>().cloned().unwrap_or(AuthenticatedCertIdentity::Anonymous)
}

/// Checks that the caller is an administrator.
///
/// # Errors
/// `PERMISSION_DENIED` for anyone else.
pub fn require_admin<T>(request: &Request<T>) -> Result<(), Status> {
    let identity = caller(request);
    if identity.is_admin() {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "{identity} may not do this; use an administrator's kubeconfig (group system:masters)"
    )))
}

fn invalid_argument(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}
