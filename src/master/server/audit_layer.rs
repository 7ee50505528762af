//! Writes the gRPC calls of the API port to the audit log, such as creating a join token, saving a snapshot or a node's
//! session. `sessions::audit` adds the objects that a node reads and writes within its calls.
//!
//! **Invariant:** every method is audited unless it is listed here.

use std::sync::Arc;

use apiserver::filters::audit::{AuditContext, AuditRequestInfo, ISSUED_CREDENTIAL_ID, PendingAuditEvent};
use apiserver::{AuditBackend, Current};
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::Response;
use bytes::Bytes;
use control::auth::authorizer::UserIdentity;
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt;
use jiff::Timestamp;
use rpc::AuthenticatedCertIdentity;
use tonic::{Code, Status};

use crate::server::listeners::{self, ClientCertificateRejection, CredentialId};
use crate::sessions::CallAuditor;

/// The methods that are not audited. They change nothing, and status displays or nodes poll them. A node calls
/// `NodeSession/Stream` only when a master asks it to.
const UNAUDITED_METHODS: &[&str] = &[
    "Cluster/Issuers",
    "Cluster/Status",
    "Cluster/Settings",
    "Cluster/CheckPeerPort",
    "ClusterUpgrade/Status",
    "ClusterUpgrade/Plan",
    "Network/Check",
    "NodeSession/Stream",
];
/// The methods whose caller can keep the response open, and which are therefore also audited when it starts.
const LONG_RUNNING_METHODS: &[&str] =
    &["NodeSession/Session", "Network/Follow", "Cluster/SaveSnapshot", "Cluster/CollectDiagnostics", "Bench/Session"];
/// The audit annotation for details that the request path does not contain.
const DETAILS_ANNOTATION: &str = "hactl.io/about";
const MAX_DETAILS_BYTES: usize = 256;

/// Adds a description of the call's subject to its audit event. The description must not contain secrets.
pub fn add_audit_details<T>(request: &tonic::Request<T>, details: String) {
    if let Some(audit) = request.extensions().get::<AuditContext>() {
        audit.annotate(DETAILS_ANNOTATION, &problem::truncate(details, MAX_DETAILS_BYTES));
    }
}

/// Adds the ID of the certificate that a call has obtained to its audit event. `pem` is empty if there is none.
pub fn add_issued_certificate<T>(request: &tonic::Request<T>, pem: &str) {
    if let Some(audit) = request.extensions().get::<AuditContext>()
        && let Some(CredentialId(id)) = CredentialId::of_pem(pem)
    {
        audit.annotate(ISSUED_CREDENTIAL_ID, &id);
    }
}

/// Wraps a router so that its calls are written to the audit log.
pub fn with_audit_log(router: axum::Router, backends: Current<Option<Arc<dyn AuditBackend>>>) -> axum::Router {
    router.layer(middleware::from_fn(move |request: Request, next: Next| audit_call(backends.clone(), request, next)))
}

async fn audit_call(backends: Current<Option<Arc<dyn AuditBackend>>>, mut request: Request, next: Next) -> Response {
    let method = request.uri().path().strip_prefix("/hactl.v1.").unwrap_or_default();
    let is_long_running = LONG_RUNNING_METHODS.contains(&method);
    if UNAUDITED_METHODS.contains(&method) {
        return next.run(request).await;
    }

    // A session needs its auditor even without a log, which may be turned on later.
    let user = caller(request.extensions().get(), request.extensions());
    let auditor = CallAuditor::new(backends, AuditRequestInfo::new(&request), user);
    let event = auditor.begin();
    request.extensions_mut().insert(auditor);
    let Some(event) = event else { return next.run(request).await };
    request.extensions_mut().insert(event.context().clone());

    let response = next.run(request).await;
    let status = http_status(response.headers()).unwrap_or(StatusCode::OK);
    event.context().set_status(status.as_u16());
    event.context().set_decision(status != StatusCode::UNAUTHORIZED && status != StatusCode::FORBIDDEN, "");
    if is_long_running && status.is_success() {
        event.start_response();
    }

    // A streaming call reports its status only in the trailers.
    let record_status = move |frame: Frame<Bytes>| {
        if let Some(status) = frame.trailers_ref().and_then(http_status) {
            event.context().set_status(status.as_u16());
        }
        frame
    };
    response.map(|body| Body::new(body.map_frame(record_status)))
}

/// Records an HTTP request or a gRPC call whose certificate gives no access, such as that of a deleted Node.
pub fn record_rejected_certificate<B>(
    backends: &Current<Option<Arc<dyn AuditBackend>>>,
    request: &http::Request<B>,
    identity: &AuthenticatedCertIdentity,
    rejection: &ClientCertificateRejection,
) {
    let Some(backend) = backends() else { return };
    let backend = Arc::new(RateLimitedBackend(backend));
    let id = uuid::Uuid::new_v4().to_string();
    let verb = request.method().as_str().to_ascii_lowercase();
    let event = PendingAuditEvent::new(backend, Arc::new(Timestamp::now), id, &AuditRequestInfo::new(request), &verb);

    let (code, reason) = rejection.status();
    event.context().set_user(&caller(Some(identity), request.extensions()));
    event.context().set_failure(code.as_u16(), reason, "");
    event.context().annotate(DETAILS_ANNOTATION, &rejection.to_string());
}

/// Writes events at the rate of anonymous requests, so that a revoked certificate cannot rotate the log away.
struct RateLimitedBackend(Arc<dyn AuditBackend>);

impl AuditBackend for RateLimitedBackend {
    fn write_event(&self, line: String) {
        self.0.write_anonymous(line);
    }
}

/// Returns the user of a call. That includes a node which renews an expired certificate.
fn caller(identity: Option<&AuthenticatedCertIdentity>, extensions: &http::Extensions) -> UserIdentity {
    let user = match identity {
        Some(AuthenticatedCertIdentity::ExpiredNode { name, .. }) => UserIdentity::node(name),
        Some(identity) => listeners::api_user(identity),
        None => UserIdentity::anonymous(),
    };
    listeners::with_credential_id(user, extensions)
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
