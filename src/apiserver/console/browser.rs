//! Protects the API and the console's origin from web pages. Kubernetes has no counterpart.
//!
//! A browser presents an installed client certificate on behalf of any site, and the `proxy` subresource and aggregated
//! API servers return tenants' HTML from the console's origin.
//!
//! **Invariant:** a request that is not from a browser, or that a proxy such as `kubectl proxy` forwards, is treated as
//! in Kubernetes.

use control::auth::authorizer::UserIdentity;
use http::{HeaderMap, HeaderValue, Request, Uri, header};

use super::session::ConsoleCredentials;
use crate::filters::authn;
use crate::request::route::RequestInfo;
use crate::response::status::{Result, StatusError};

const FETCH_SITE_HEADER: &str = "sec-fetch-site";

/// Returns whether a request comes from the console, or from a browser that connects to this server itself.
pub fn is_from_browser<B>(request: &Request<B>) -> bool {
    request.extensions().get::<ConsoleCredentials>().is_some() || is_direct_from_browser(request.headers())
}

/// A page of another origin can neither remove nor add these headers, because this server allows no CORS preflight.
fn is_direct_from_browser(headers: &HeaderMap) -> bool {
    // Chromium sends no `Sec-Fetch-Site` with a WebSocket. `Origin` proves nothing: WebSocket libraries invent one.
    let is_browser = headers.contains_key(FETCH_SITE_HEADER)
        || headers.get(header::USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    is_browser && !headers.contains_key("x-forwarded-for")
}

/// Returns the origin by which the client reached this server, such as `https://example.com:6443`, or `None` if the
/// request names no valid host.
pub fn own_origin(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    let host = match uri.authority() {
        Some(authority) => authority.as_str(),
        None => headers.get(header::HOST)?.to_str().ok()?,
    };
    // The longest DNS name, a colon and a port.
    let has_valid_length = (1..=259).contains(&host.len());
    let is_valid =
        has_valid_length && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
    is_valid.then(|| format!("https://{host}"))
}

/// Checks that a request was not caused by a page of another origin, which includes another port of the same host.
///
/// # Errors
/// 403 if it was.
pub fn check_same_origin(uri: &Uri, headers: &HeaderMap) -> Result<()> {
    if !is_direct_from_browser(headers) {
        return Ok(());
    }
    let is_same_origin = match (headers.get(FETCH_SITE_HEADER), headers.get(header::ORIGIN)) {
        // `none` means that the user entered the URL.
        (Some(site), _) => site == "same-origin" || site == "none",
        (None, Some(origin)) => own_origin(uri, headers).is_some_and(|own| origin == own.as_str()),
        (None, None) => true,
    };
    if is_same_origin {
        return Ok(());
    }
    Err(StatusError::denied("a page of another origin may not use the browser's client certificate or console session"))
}

/// Checks an authenticated request against the limits of the credentials that browsers send on their own.
///
/// # Errors
/// 403 if another origin uses a client certificate or a session, or if a session opens a connection into a pod or node.
pub fn check_browser_request<B>(request: &Request<B>, route: &RequestInfo) -> Result<()> {
    let has_session = request.extensions().get::<ConsoleCredentials>().is_some();
    if has_session
        && let RequestInfo::Resource(resource) = route
        && (resource.subresource == "proxy" || resource.opens_stream())
    {
        return Err(StatusError::denied(format!("a console session may not use {}", resource.path())));
    }
    if has_session || authn::certificate_user(request.extensions().get::<UserIdentity>()).is_some() {
        check_same_origin(request.uri(), request.headers())?;
    }
    Ok(())
}

/// Sets the headers of an API response for a browser, so that it is not cached, runs no script in the console's origin
/// and changes nothing that the browser stores for that origin.
pub fn restrict_api_response(headers: &mut HeaderMap) {
    // These replace whatever a pod or an aggregated API server has sent.
    for (name, value) in [
        ("cache-control", "no-store"),
        ("content-security-policy", "sandbox; frame-ancestors 'none'"),
        ("cross-origin-resource-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    for name in ["alt-svc", "clear-site-data", "service-worker-allowed", "set-cookie"] {
        headers.remove(name);
    }
}
