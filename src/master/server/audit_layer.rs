//! Writes calls of the `Cluster` and `ClusterUpgrade` gRPC services to the audit log, such as creating a join token,
//! saving a snapshot or starting an upgrade.
//!
//! **Invariant:** every method of these services is audited unless it is listed here as read-only.

use std::sync::Arc;

use apiserver::filters::audit::{AuditAnnotations, AuditContext, AuditRequestInfo, PendingAuditEvent, build_event};
use apiserver::{AuditBackend, Current};
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt;
use rpc::AuthenticatedCertIdentity;
use tonic::{Code, Status};

use crate::server::listeners;

const SERVICES: &[&str] = &["/hactl.v1.Cluster/", "/hactl.v1.ClusterUpgrade/"];
/// The read-only methods, which are not audited because status displays poll them.
const READ_ONLY_METHODS: &[&str] = &["Issuers", "Status", "Settings", "CheckPeerPort", "Plan"];
/// The audit annotation for details that the request path does not contain.
const DETAILS_ANNOTATION: &str = "hactl.io/about";
const MAX_DETAILS_BYTES: usize = 256;

/// Adds a description of the call's subject to its audit event. The description must not contain secrets.
pub fn add_audit_details<T>(request: &tonic::Request<T>, details: String) {
    if let Some(notes) = request.extensions().get::<AuditAnnotations>() {
        let details = problem::truncate(details, MAX_DETAILS_BYTES);
        notes.add([(DETAILS_ANNOTATION.to_owned(), details)]);
    }
}

/// Wraps a router so that calls of the administrative services are written to the audit log.
pub fn with_audit_log(
    router: axum::Router,
    audit: Current<Option<Arc<dyn AuditBackend>>>,
    now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
) -> axum::Router {
    router.layer(middleware::from_fn(move |mut request: Request, next: Next| {
        let audit = audit();
        let now = now.clone();
        async move {
            let Some(audit) = audit else { return next.run(request).await };
            let method = SERVICES.iter().find_map(|service| request.uri().path().strip_prefix(service));
            if method.is_none_or(|method| READ_ONLY_METHODS.contains(&method)) {
                return next.run(request).await;
            }
            let arrived = AuditRequestInfo::new(&request, uuid::Uuid::new_v4().to_string(), now());
            let user = request
                .extensions()
                .get::<AuthenticatedCertIdentity>()
                .map_or_else(UserIdentity::anonymous, listeners::api_user);
            let user = listeners::with_credential_id(user, request.extensions());
            let who = AuditContext { user, ..AuditContext::default() };
            request.extensions_mut().insert(who.annotations.clone());
            let response = next.run(request).await;
            let event = build_event(&arrived, "post", &who, http_status(response.headers()).unwrap_or(StatusCode::OK));
            let mut pending = PendingAuditEvent { audit, now, event };
            // A streaming call reports its status only in the trailers.
            let record_status = move |frame: Frame<Bytes>| {
                if let Some(code) = frame.trailers_ref().and_then(http_status) {
                    pending.event["responseStatus"]["code"] = code.as_u16().into();
                }
                frame
            };
            response.map(|body| Body::new(body.map_frame(record_status)))
        }
    }))
}

/// Returns the HTTP equivalent of the gRPC status in these headers or trailers, if they contain one.
fn http_status(headers: &HeaderMap) -> Option<StatusCode> {
    Some(match Status::from_header_map(headers)?.code() {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    })
}
