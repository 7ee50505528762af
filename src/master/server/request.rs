//! Identifies the caller of a gRPC request, and rejects requests that are forbidden or invalid.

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

/// Returns the name and UID of the calling node.
///
/// # Errors
/// `PERMISSION_DENIED` unless the caller has a valid node certificate of this cluster.
pub fn require_node<T>(request: &Request<T>, own_cluster: &str) -> Result<(String, String), Status> {
    match caller(request) {
        AuthenticatedCertIdentity::Node { cluster_id, name, uid } if cluster_id == own_cluster => Ok((name, uid)),
        AuthenticatedCertIdentity::Node { cluster_id, .. } => {
            Err(Status::permission_denied(format!("you are a node of cluster {cluster_id}, this is {own_cluster}")))
        }
        late @ AuthenticatedCertIdentity::ExpiredNode { .. } => {
            Err(Status::permission_denied(format!("{late} must renew it first")))
        }
        other => Err(Status::permission_denied(format!("{other} is not a node"))),
    }
}

/// Returns the name and UID of the calling node, accepting a recently expired certificate. The listener has checked
/// that its Node exists.
pub fn require_node_allow_expired<T>(request: &Request<T>, own_cluster: &str) -> Result<(String, String), Status> {
    match caller(request) {
        AuthenticatedCertIdentity::ExpiredNode { cluster_id, name, uid } if cluster_id == own_cluster => {
            Ok((name, uid))
        }
        _ => require_node(request, own_cluster),
    }
}

/// Converts an error into `INVALID_ARGUMENT`.
pub fn invalid_argument(error: impl std::fmt::Display) -> Status {
    Status::invalid_argument(error.to_string())
}
