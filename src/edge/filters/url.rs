//! Gateway API's redirects and rewrites, which replace parts of the client's URL.
//!
//! **Invariant:** the rest of the path and the query keep the client's spelling, so nothing is decoded twice.

use http::StatusCode;
use http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use routing::path::{Reading, normalize};
use routing::{PathEdit, UrlRedirect};

use super::template::parse_target;
use crate::reply::LocalReply;
use crate::table::Rule;
use crate::visit::Visit;

/// The bytes that are encoded in a replacement, because a path cannot have them.
const NOT_IN_PATH: &AsciiSet = &CONTROLS.add(b' ').add(b'?').add(b'#').add(b'<').add(b'>').add(b'`');

/// Returns the response that redirects a request.
pub fn redirect(to: &UrlRedirect, visit: &Visit, rule: &Rule) -> Result<LocalReply, LocalReply> {
    let scheme = to.scheme.as_deref().unwrap_or(visit.client.scheme());
    let host = to.host.as_ref().unwrap_or(&visit.host);
    let port = match (scheme, to.port.or(visit.listener_port.filter(|_| to.scheme.is_none()))) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };
    let target = match &to.path {
        Some(edit) => rewrite(edit, visit, rule)?,
        None => visit.target.clone(),
    };
    let status = StatusCode::from_u16(to.status).unwrap_or(StatusCode::FOUND);
    Ok(LocalReply::redirect(status, format!("{scheme}://{host}{port}{target}")))
}

/// Returns the new path and query of a request that matches `rule`.
pub fn rewrite(edit: &PathEdit, visit: &Visit, rule: &Rule) -> Result<PathAndQuery, LocalReply> {
    let (start, rest) = match edit {
        PathEdit::Full(path) => (path.as_str(), ""),
        PathEdit::Prefix(prefix) => (prefix.trim_end_matches('/'), strip_prefix(visit.target.path(), &rule.directory)?),
    };
    let mut target = format!("{}{rest}", utf8_percent_encode(start, NOT_IN_PATH));
    if !target.starts_with('/') {
        target.insert(0, '/');
    }
    if let Some(query) = visit.target.query() {
        target.extend(["?", query]);
    }
    parse_target(target)
}

/// Removes the segments that have matched `prefix`, however the client has spelled them.
fn strip_prefix<'a>(mut path: &'a str, prefix: &str) -> Result<&'a str, LocalReply> {
    let length = |text: &str| {
        let normal = normalize(text, Reading::Normal);
        normal.len() - usize::from(normal.ends_with(b"/"))
    };
    let mut remaining = length(prefix);
    while remaining > 0
        && let Some(after_slash) = path.strip_prefix('/')
    {
        let (segment, rest) = path.split_at(after_slash.find('/').map_or(path.len(), |end| end + 1));
        let shorter = remaining.checked_sub(length(segment));
        remaining = shorter.ok_or_else(|| LocalReply::bad_request("the route's prefix ends at an encoded slash"))?;
        path = rest;
    }
    Ok(path)
}
