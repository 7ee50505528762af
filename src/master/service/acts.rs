//! What is done to the cluster itself, in the audit log beside what is done to its objects: who made a token that admits masters,
//! took a snapshot, or took a member out.
//!
//! **Invariant:** a method of the service leaves a line unless it is named here as one that only looks.

use std::sync::Arc;

use apiserver::Audit;
use apiserver::audit::{Arrived, Notes, Pending, Who, event};
use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{self, Next};
use bytes::Bytes;
use control::authz::User;
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use http_body_util::BodyExt;
use rpc::Identity;
use tonic::{Code, Status};

use crate::ports;

const SERVICE: &str = "/hactl.v1.Cluster/";
/// Asked again and again, by whoever shows how the cluster is.
const LOOKS: &[&str] = &["Issuers", "Status", "CheckPeerPort"];
/// The annotation for what the path does not say.
const ABOUT: &str = "hactl.io/about";
const ABOUT_BYTES_MAX: usize = 256;

/// Notes what a call is about: never a secret.
pub fn about<T>(request: &tonic::Request<T>, mut what: String) {
    if let Some(notes) = request.extensions().get::<Notes>() {
        what.truncate(what.floor_char_boundary(ABOUT_BYTES_MAX));
        notes.add([(ABOUT, what)]);
    }
}

/// Has calls of the service written down.
pub fn audited(
    router: axum::Router,
    audit: Arc<dyn Audit>,
    now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
) -> axum::Router {
    router.layer(middleware::from_fn(move |mut request: Request, next: Next| {
        let (audit, now) = (audit.clone(), now.clone());
        async move {
            if request.uri().path().strip_prefix(SERVICE).is_none_or(|method| LOOKS.contains(&method)) {
                return next.run(request).await;
            }
            let arrived = Arrived::new(&request, uuid::Uuid::new_v4().to_string(), now());
            let user = request.extensions().get::<Identity>().map_or_else(User::anonymous, ports::user);
            let who = Who { user, ..Who::default() };
            request.extensions_mut().insert(who.notes.clone());
            let response = next.run(request).await;
            let event = event(&arrived, "post", &who, code(response.headers()).unwrap_or(StatusCode::OK));
            let mut pending = Pending { audit, now, event };
            // What takes long says only at its end how it went.
            let noted = move |frame: Frame<Bytes>| {
                if let Some(code) = frame.trailers_ref().and_then(code) {
                    pending.event["responseStatus"]["code"] = code.as_u16().into();
                }
                frame
            };
            response.map(|body| Body::new(body.map_frame(noted)))
        }
    }))
}

/// The code that an answer over HTTP would have, where these headers or trailers say how the call ended.
fn code(headers: &HeaderMap) -> Option<StatusCode> {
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
