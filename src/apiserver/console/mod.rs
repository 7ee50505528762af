//! The web console: its embedded files below `/ui/`, its sessions, and the rules for requests from browsers.
//!
//! ```text
//! /ui/FILE       ─▶ embedded   no authentication
//! /ui/auth/*     ─▶ sign_in    token or OpenID Connect ─▶ session cookie, encrypted under the page's session key
//! any other path ─▶ session    session key + cookie ─▶ bearer token ─▶ the API, as for any other client
//! ```
//!
//! **Invariant:** the console has no rights of its own, and a master keeps no state about a session. Nothing here needs
//! a leader.

mod browser;
mod cookies;
mod embedded;
pub(crate) mod limiter;
mod session;
mod sign_in;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
pub use browser::restrict_api_response;
pub(crate) use browser::{check_browser_request, is_from_browser};
pub use embedded::{content_type, security_headers, serve_asset};
use http::{HeaderValue, Method, Request, header};
pub(crate) use session::{ConsoleCredentials, authenticate};

use crate::connection::FiniteResponse;
use crate::context::ApiServer;
use crate::response::status::StatusError;

/// Returns whether a URL path belongs to the console instead of the API.
pub(crate) fn is_console_path(path: &str) -> bool {
    path == "/ui" || path.starts_with("/ui/")
}

/// Serves a request for a console path. The caller is not authenticated.
pub(crate) async fn serve(server: &ApiServer, request: Request<Body>) -> Response {
    let (parts, body) = request.into_parts();
    let result = if let Some(endpoint) = parts.uri.path().strip_prefix("/ui/auth/") {
        sign_in::serve(server, endpoint, &parts, body).await
    } else if matches!(parts.method, Method::GET | Method::HEAD) {
        let asset = serve_asset(parts.uri.path(), &parts.headers);
        asset.map(|response| response.map(Body::from)).ok_or_else(StatusError::no_such_path)
    } else {
        Err(StatusError::method_not_allowed())
    };
    let mut response = result.unwrap_or_else(IntoResponse::into_response);
    security_headers(response.headers_mut());
    response.headers_mut().entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    response.extensions_mut().insert(FiniteResponse);
    response
}
