//! Keeps a client with one pod through a cookie. The cookie names the pod, so no node needs to remember a session.

use std::sync::Arc;

use http::HeaderMap;
use http::header::COOKIE;
use routing::SessionCookie;

use crate::table::{Endpoint, Endpoints, Rule};
use crate::visit::Visit;

/// Maximum number of cookies with the session's name that are tried. A browser sends one for each matching path.
const MAX_COOKIES: usize = 8;

/// Returns the endpoint that the request's cookie names, if it still exists.
pub fn endpoint<'a>(
    cookie: &SessionCookie,
    headers: &HeaderMap,
    endpoints: &'a Endpoints,
) -> Option<&'a Arc<Endpoint>> {
    let pairs = headers.get(COOKIE)?.as_bytes().split(|byte| *byte == b';');
    let values = pairs.filter_map(|pair| pair.trim_ascii().strip_prefix(cookie.name.as_bytes())?.strip_prefix(b"="));
    values.take(MAX_COOKIES).find_map(|value| endpoints.all().iter().find(|one| one.session().as_bytes() == value))
}

/// Returns the value of the `Set-Cookie` header that leads to `endpoint`.
pub fn set_cookie(cookie: &SessionCookie, rule: &Rule, visit: &Visit, endpoint: &Endpoint) -> String {
    let path = cookie.path.as_deref().unwrap_or(if rule.directory.is_empty() { "/" } else { &rule.directory });
    let mut parts = vec![format!("{}={}; Path={path}; HttpOnly", cookie.name, endpoint.session())];
    parts.extend(cookie.attributes.iter().cloned());
    if visit.client.is_tls && !cookie.attributes.iter().any(|attribute| attribute == "Secure") {
        parts.push("Secure".into());
    }
    parts.join("; ")
}
