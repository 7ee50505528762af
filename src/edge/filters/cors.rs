//! Cross-origin resource sharing, as the Fetch standard defines it.

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ORIGIN, VARY,
};
use http::request::Parts;
use http::{Method, StatusCode};
use routing::Cors;

use super::ResponseHeaders;
use crate::reply::LocalReply;

/// Adds the headers for an allowed origin, and responds to a preflight request.
pub fn apply(cors: &Cors, head: &Parts, response: &mut ResponseHeaders) -> Result<(), LocalReply> {
    let origin = head.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    // `*` is not replaced with the origin, which would let every site read responses with the user's cookies.
    let allowed = if cors.origins.iter().any(|allowed| allowed == "*") {
        Some("*")
    } else {
        response.append(VARY, "Origin");
        origin.filter(|origin| cors.origins.iter().any(|allowed| matches(allowed, origin)))
    };

    response.replace(ACCESS_CONTROL_ALLOW_ORIGIN, allowed.unwrap_or_default());
    if allowed.is_some() {
        response.replace(ACCESS_CONTROL_ALLOW_CREDENTIALS, if cors.credentials { "true" } else { "" });
        response.replace(ACCESS_CONTROL_ALLOW_METHODS, &cors.methods);
        response.replace(ACCESS_CONTROL_ALLOW_HEADERS, &cors.headers);
        response.append(ACCESS_CONTROL_EXPOSE_HEADERS, &cors.exposed_headers);
        response.replace(ACCESS_CONTROL_MAX_AGE, cors.max_age_s);
    }

    if head.method == Method::OPTIONS && origin.is_some() {
        return Err(LocalReply::new(StatusCode::NO_CONTENT, ""));
    }
    Ok(())
}

/// A `*` in `allowed` stands for one label.
fn matches(allowed: &str, origin: &str) -> bool {
    let Some((scheme, domain)) = allowed.split_once("*.") else { return allowed.eq_ignore_ascii_case(origin) };
    origin.strip_prefix(scheme).and_then(|host| host.split_once('.')).is_some_and(|(label, rest)| {
        rest == domain && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    })
}
