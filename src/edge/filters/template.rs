//! Expands the templates of rewrites, redirects and headers.
//!
//! **Invariant:** decoded parts of the path are encoded again, so a client cannot add a query or a header.

use http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use routing::path::{self, Reading};
use routing::template::{Part, Template};

use crate::reply::LocalReply;
use crate::table::Rule;
use crate::visit::Visit;

/// The bytes that are encoded in the value of a query parameter.
const QUERY_VALUE: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// The bytes that are encoded in a path (RFC 3986, section 3.3).
#[rustfmt::skip]
const PATH: &AsciiSet = &QUERY_VALUE
    .remove(b'/').remove(b':').remove(b'@').remove(b'!').remove(b'$').remove(b'&').remove(b'\'')
    .remove(b'(').remove(b')').remove(b'*').remove(b'+').remove(b',').remove(b';').remove(b'=');

/// Expands `template` for a request that matches `rule`.
pub fn expand(Template(parts): &Template, visit: &Visit, rule: &Rule) -> String {
    let path = path::normalize(visit.target.path(), Reading::Normal);
    let mut groups = None;
    let mut text = String::new();
    for part in parts {
        let encoded = if text.contains('?') { QUERY_VALUE } else { PATH };
        match part {
            Part::Text(literal) => text += literal,
            Part::Scheme => text += visit.client.scheme(),
            Part::Host => text += &visit.host,
            Part::Authority => text += &String::from_utf8_lossy(visit.authority.as_bytes()),
            Part::Method => text += visit.method.as_str(),
            Part::Target => text += &visit.target.to_string(),
            Part::EscapedTarget => text.extend(percent_encode(visit.target.to_string().as_bytes(), QUERY_VALUE)),
            Part::Path => text.extend(percent_encode(&path, encoded)),
            Part::Group(index) => {
                let groups = groups.get_or_insert_with(|| rule.pattern.as_ref()?.captures(&path));
                let range = groups.as_ref().and_then(|groups| groups.get(*index).cloned());
                let group = &path[range.unwrap_or_default()];
                let ends_in_host =
                    text.split_once("://").is_some_and(|(_, rest)| !rest.is_empty() && !rest.contains(['/', '?']));
                if ends_in_host && !group.starts_with(b"/") {
                    text.push('/');
                }
                text.extend(percent_encode(group, encoded));
            }
        }
    }
    text
}

/// Returns the new path and query of a request. As in nginx, a final `?` drops the client's query.
pub fn rewrite(template: &Template, visit: &Visit, rule: &Rule) -> Result<PathAndQuery, LocalReply> {
    let mut target = expand(template, visit, rule);
    if !target.starts_with('/') {
        target.insert(0, '/');
    }
    if target.ends_with('?') {
        target.pop();
    } else if let Some(query) = visit.target.query() {
        target.push(if target.contains('?') { '&' } else { '?' });
        target += query;
    }
    parse_target(target)
}

/// Parses an expanded path and query. With `/files(.*)` and `/public/$1`, `/files../key` would leave `/public`.
pub fn parse_target(target: String) -> Result<PathAndQuery, LocalReply> {
    let target = PathAndQuery::try_from(target).ok().filter(|target| path::is_valid(target.path()));
    target.ok_or_else(|| LocalReply::bad_request("the rewritten path is malformed or has a .. segment"))
}
