//! The paths below `/hactl/v1/`, which describe the cluster itself: its status, its recent history, a summary of its
//! nodes, its failing applications, and the effects of a failure. See `docs/reference/cluster-api.md`.
//!
//! This module routes and authorizes the requests and ends their streams. The [`backend`] makes the documents.
//!
//! **Invariant:** nothing here needs a leader, because these paths matter most when there is none.

mod applications;
pub(crate) mod backend;
mod why;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use control::auth::authorizer::{AuthorizationAttributes, UNAUTHENTICATED_GROUP, UserIdentity};
use control::what_if::FailureTarget;
use futures::{StreamExt, stream};
use http::{Method, header};
use state::Resource;
use state::resource::{CLAIMS, NODES, PODS, SERVICES};

use self::backend::{ClusterDocumentStream, WhatIfError};
use crate::context::ApiServer;
use crate::request::query::QueryParams;
use crate::request::route::CLUSTER_API_PREFIX;
use crate::response::status::{Result, StatusError};
use crate::workers::WorkerHandle;

/// The path that needs no permission of its own, because its content is authorized for each namespace.
pub(crate) const APPLICATIONS_PATH: &str = "/hactl/v1/applications";

/// A stream ends after this time.
const MAX_STREAM_DURATION: Duration = Duration::from_secs(5 * 60);

/// Serves a path that starts with [`CLUSTER_API_PREFIX`], for a user who may `get` that path.
///
/// # Errors
/// 401 for an anonymous user, 403 if the user may not list the objects that the document reveals, 404 for an unknown
/// path or target, and 400 for wrong parameters.
pub(crate) async fn serve(
    server: &Arc<ApiServer>,
    method: &Method,
    path: &str,
    query: &QueryParams,
    user: &UserIdentity,
    work: &WorkerHandle,
) -> Result<Response> {
    // As for resources, anonymous access is rejected even if RBAC allows it.
    if user.is_in_group(UNAUTHENTICATED_GROUP) {
        return Err(StatusError::unauthorized());
    }
    let backend = server.config.cluster_api.as_ref().ok_or_else(StatusError::no_such_path)?;
    let name = path.strip_prefix(CLUSTER_API_PREFIX).unwrap_or_default();
    let permissions = list_permissions(path)?;
    if method != Method::GET {
        return Err(StatusError::method_not_allowed());
    }
    for permission in &permissions {
        server.check_permission(user, permission)?;
    }
    let filter = || applications::subject_filter(server.clone(), user.clone());
    let body = match (name, query.flag("watch")) {
        ("status", false) => backend.status(filter()).await.into(),
        ("status", true) => stream_body(server, backend.watch_status(filter())).await?,
        ("nodes", false) => first_document(&mut backend.watch_nodes()).await?.into(),
        ("nodes", true) => stream_body(server, backend.watch_nodes()).await?,
        (_, true) => return Err(StatusError::bad_request(format!("watch: not supported for {path}"))),
        ("applications", false) => {
            let (entries, age) = backend.diagnosis().await;
            let select = async { serde_json::to_vec(&applications::document(server, user, query, &entries, age)) };
            work.run_on_pool(select).await.map_err(StatusError::internal)?.into()
        }
        ("history", false) => backend.history().into(),
        (_, false) => {
            let mut report = backend.what_if(failure_target(query)?).await.map_err(status_error)?;
            if server.check_permission(user, &list_permission(CLAIMS)).is_err() {
                report.redact_claims();
            }
            applications::redact_sites(server, user, &mut report);
            let document = serde_json::to_string(&report).map_err(StatusError::internal)?;
            format!("{document}\n").into()
        }
    };
    Ok(([(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")], body).into_response())
}

/// Returns the permissions to list the objects that the document at `path` reveals.
///
/// # Errors
/// 404 for an unknown path.
pub(crate) fn list_permissions(path: &str) -> Result<Vec<AuthorizationAttributes>> {
    let revealed: &[Resource<'_>] = match path.strip_prefix(CLUSTER_API_PREFIX) {
        Some("status" | "history" | "applications") => &[],
        Some("nodes") => &[NODES, PODS],
        Some("what-if") => &[NODES, PODS, SERVICES],
        _ => return Err(StatusError::no_such_path()),
    };
    Ok(revealed.iter().copied().map(list_permission).collect())
}

fn list_permission(resource: Resource<'_>) -> AuthorizationAttributes {
    AuthorizationAttributes {
        verb: "list".into(),
        group: resource.group.into(),
        resource: resource.name.into(),
        ..Default::default()
    }
}

fn failure_target(query: &QueryParams) -> Result<FailureTarget> {
    let nodes = Vec::from_iter(query.all("node"));
    let zones = Vec::from_iter(query.all("zone"));
    match (nodes.as_slice(), zones.as_slice()) {
        ([node], []) if !node.is_empty() => Ok(FailureTarget::Node((*node).to_owned())),
        ([], [zone]) if !zone.is_empty() => Ok(FailureTarget::Zone((*zone).to_owned())),
        _ => Err(StatusError::bad_request("exactly one of the parameters node and zone must be given, with a name")),
    }
}

fn status_error(error: WhatIfError) -> StatusError {
    match error {
        WhatIfError::UnknownTarget(message) => {
            let mut not_found = StatusError::no_such_path();
            not_found.message = message;
            not_found
        }
        WhatIfError::Busy => StatusError::too_many_requests(error.to_string()),
        WhatIfError::Internal(_) => StatusError::internal(error),
    }
}

async fn first_document(documents: &mut ClusterDocumentStream) -> Result<Bytes> {
    documents.next().await.ok_or_else(|| StatusError::unavailable("this master is shutting down"))
}

/// Returns a body that ends at shutdown or after [`MAX_STREAM_DURATION`]. It always has the first
/// document, so that a quarantined master, which ends all watches, still reports its status.
async fn stream_body(server: &ApiServer, mut documents: ClusterDocumentStream) -> Result<Body> {
    let ended = tokio::time::timeout(MAX_STREAM_DURATION, server.config.shutdown.clone().cancelled_owned());
    let first = first_document(&mut documents).await?;
    Ok(Body::from_stream(stream::iter([first]).chain(documents.take_until(ended)).map(Ok::<_, Infallible>)))
}
