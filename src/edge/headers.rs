//! Removes the headers that must not pass a proxy, and sets those with which the edge describes the client.
//!
//! **Invariant:** no header that applications accept only from their proxy passes, in any spelling. That also holds
//! behind a trusted load balancer, which forwards the headers that it does not know.

use http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::visit::{FORWARDED_FOR, FORWARDED_PROTO, Visit};

const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Returns whether a header concerns only one connection (RFC 9110, section 7.6.1).
fn is_hop_by_hop(name: &str) -> bool {
    matches!(name, "connection" | "keep-alive" | "te" | "transfer-encoding" | "upgrade" | "http2-settings")
        || matches!(name, "proxy-connection" | "proxy-authorization")
}

/// Returns whether applications take a header for their proxy's word.
fn is_reserved(name: &str) -> bool {
    ["x-forwarded", "x-auth-request-", "ssl-client-", "x-ssl-"].iter().any(|prefix| name.starts_with(prefix))
        || matches!(name, "forwarded" | "x-real-ip" | "x-client-ip" | "x-cluster-client-ip" | "true-client-ip")
        || matches!(name, "x-scheme" | "x-url-scheme" | "front-end-https" | "x-script-name" | "x-sent-from")
        || matches!(name, "x-original-url" | "x-original-uri" | "x-original-method" | "x-original-host")
        || matches!(name, "x-original-forwarded-for" | "x-original-forwarded-host" | "x-rewrite-url")
}

/// Returns the name that a CGI-style server, which maps all separators to `_`, confuses with `name`.
fn alias(name: &str) -> Option<String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    (!is_plain).then(|| name.replace(|character: char| !character.is_ascii_alphanumeric(), "-"))
}

fn remove_if(headers: &mut HeaderMap, is_unwanted: impl Fn(&str) -> bool) {
    for name in Vec::from_iter(headers.keys().filter(|name| is_unwanted(name.as_str())).cloned()) {
        headers.remove(name);
    }
}

/// Removes the header `name` in every spelling.
pub fn remove_spellings(headers: &mut HeaderMap, name: &str) {
    let canonical = alias(name).unwrap_or_else(|| name.to_owned());
    remove_if(headers, |other| alias(other).as_deref().unwrap_or(other) == canonical);
}

/// Removes `Connection` and the headers that it names.
fn remove_connection(headers: &mut HeaderMap) {
    let http::header::Entry::Occupied(entry) = headers.entry(CONNECTION) else { return };
    let lines = Vec::from_iter(entry.iter().filter(|line| *line != "keep-alive").cloned());
    entry.remove();
    for name in lines.iter().filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(',')) {
        headers.remove(name.trim());
    }
}

/// Prepares the headers of a request for the pod.
pub fn prepare_request(headers: &mut HeaderMap, visit: &Visit) {
    remove_connection(headers);
    remove_if(headers, |name| match alias(name) {
        Some(alias) => is_reserved(&alias) || is_hop_by_hop(&alias) || alias == "content-length",
        // CGI turns `Proxy` into the variable HTTP_PROXY (CVE-2016-5385). hyper has handled `Expect`.
        None => is_hop_by_hop(name) || matches!(name, "proxy" | "expect") || is_reserved(name),
    });

    // HTTP/2 sends cookies as separate headers, but HTTP/1.1 servers read only one.
    if headers.get_all(COOKIE).iter().nth(1).is_some() {
        let joined = Vec::from_iter(headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes)).join(&b"; "[..]);
        headers.insert(COOKIE, joined.try_into().expect("its parts are valid"));
    }

    let client = &visit.client;
    let default_port = HeaderValue::from_static(if client.is_tls { "443" } else { "80" });
    headers.insert(HOST, visit.authority.clone());
    headers.insert(FORWARDED_FOR, client.text.clone());
    headers.insert(REAL_IP, client.text.clone());
    headers.insert(FORWARDED_HOST, visit.authority.clone());
    headers.insert(FORWARDED_PROTO, HeaderValue::from_static(client.scheme()));
    headers.insert(FORWARDED_PORT, visit.port.or(visit.listener_port).map_or(default_port, HeaderValue::from));
}

/// Prepares the headers of a pod's response for the client.
pub fn prepare_response(headers: &mut HeaderMap) {
    if headers.contains_key(http::header::TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    remove_connection(headers);
    remove_if(headers, is_hop_by_hop);
}

/// Returns the protocol to which a message switches. Within another HTTP, a client could ask for unrouted paths.
pub fn upgrade(headers: &HeaderMap) -> Option<HeaderValue> {
    let value = headers.get(UPGRADE)?;
    let protocols = value.to_str().ok()?.to_ascii_lowercase();
    let is_http = |word: &str| matches!(word, "h2" | "h2c" | "http" | "tls");
    let mut words = protocols.split(|character: char| !character.is_ascii_alphanumeric());
    (!words.any(is_http)).then(|| value.clone())
}

/// Sets the headers that switch to `protocol`.
pub fn set_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Sets the headers of a gRPC response that ends the call with the equivalent of `status`.
pub fn set_grpc_error(headers: &mut HeaderMap, status: StatusCode, message: &'static str) {
    const DEADLINE_EXCEEDED: u16 = 4;
    const UNIMPLEMENTED: u16 = 12;
    const INTERNAL: u16 = 13;
    const UNAVAILABLE: u16 = 14;
    let code = match status.as_u16() {
        404 => UNIMPLEMENTED,
        408 | 504 => DEADLINE_EXCEEDED,
        421 | 500.. => UNAVAILABLE,
        _ => INTERNAL,
    };
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert("grpc-status", code.into());
    headers.insert("grpc-message", HeaderValue::from_static(message));
}

/// Returns whether a request is a gRPC call.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let rest = headers.get(CONTENT_TYPE).and_then(|kind| kind.as_bytes().strip_prefix(b"application/grpc"));
    rest.is_some_and(|rest| !rest.starts_with(b"-web"))
}
