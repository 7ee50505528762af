//! Cross-origin resource sharing, as the Fetch standard defines it.

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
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

/// Like [`apply`], with the rules of Gateway API's `HTTPCORSFilter`. Returns the response to a preflight request.
pub fn apply_gateway(cors: &Cors, head: &Parts, response: &mut ResponseHeaders) -> Option<LocalReply> {
    let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
    response.append(VARY, "Origin");
    let origin = header(ORIGIN)?;
    let is_preflight = head.method == Method::OPTIONS && header(ACCESS_CONTROL_REQUEST_METHOD).is_some();
    let is_allowed = cors.origins.iter().any(|allowed| allowed == "*" || covers(allowed, origin));

    response.replace(ACCESS_CONTROL_ALLOW_ORIGIN, if is_allowed { origin } else { "" });
    response.replace(ACCESS_CONTROL_ALLOW_CREDENTIALS, if is_allowed && cors.credentials { "true" } else { "" });
    if is_allowed {
        response.append(ACCESS_CONTROL_EXPOSE_HEADERS, &cors.exposed_headers);
    }
    if is_allowed && is_preflight {
        for (name, list, requested) in [
            (ACCESS_CONTROL_ALLOW_METHODS, &cors.methods, ACCESS_CONTROL_REQUEST_METHOD),
            (ACCESS_CONTROL_ALLOW_HEADERS, &cors.headers, ACCESS_CONTROL_REQUEST_HEADERS),
        ] {
            // For a request with credentials, a browser takes `*` literally.
            let allows_all = list.split(',').any(|item| item.trim() == "*");
            response.replace(name, if allows_all { header(requested).unwrap_or_default() } else { list.as_str() });
        }
        response.replace(ACCESS_CONTROL_MAX_AGE, cors.max_age_s);
    }
    is_preflight.then(|| LocalReply::new(StatusCode::NO_CONTENT, ""))
}

/// An origin, in which a missing port is that of the scheme.
struct Origin<'a> {
    scheme: &'a str,
    host: String,
    port: &'a str,
}

impl<'a> Origin<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let (scheme, authority) = text.split_once("://")?;
        let default_port = if scheme == "https" { "443" } else { "80" };
        let (host, port) = authority.rsplit_once(':').unwrap_or((authority, default_port));
        let is_host =
            !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.*".contains(&byte));
        is_host.then(|| Self { scheme, host: host.to_ascii_lowercase(), port })
    }
}

/// A `*` in `allowed` stands for any number of labels.
fn covers(allowed: &str, origin: &str) -> bool {
    Origin::parse(allowed).zip(Origin::parse(origin)).is_some_and(|(allowed, origin)| {
        allowed.scheme == origin.scheme
            && allowed.port == origin.port
            && routing::host::covers(&allowed.host, &origin.host)
    })
}
