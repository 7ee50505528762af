//! Kubernetes' library for URLs, with the rules of Go's `net/url`.
//!
//! `kube-cel` follows the rules of browsers, which drop default ports, normalize paths and give every path a host.

use std::collections::BTreeMap;

use ::cel::objects::{Key, Opaque};
use ::cel::{ExecutionError, ResolveResult, Value};

use crate::cel::budget::{UNIT, charge, failure};
use crate::cel::value::{self, MapOrigin, opaque, operand};

pub(super) const URL: &str = "kubernetes.URL";

pub(super) const SIGNATURES: &[&str] = &[
    "url string -> url",
    "isURL string -> bool",
    ".getScheme|.getHost|.getHostname|.getPort|.getEscapedPath url -> string",
    ".getQuery url -> map:string:list:string",
];

/// The reason why a text is not a URL, in Go's words.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct UrlError(&'static str);

/// An absolute URL or an absolute path.
#[derive(Debug, Default, Eq)]
pub(super) struct UrlValue {
    text: String,
    scheme: String,
    /// The host name or address, with the port.
    host: String,
    path: String,
    query: String,
}

impl PartialEq for UrlValue {
    fn eq(&self, other: &Self) -> bool {
        charge(self.text.len() / value::BYTES_PER_TICK).is_ok() && self.text == other.text
    }
}

impl Opaque for UrlValue {
    fn runtime_type_name(&self) -> &str {
        URL
    }
}

impl UrlValue {
    /// Parses a URL. Upstream: `url.ParseRequestURI`.
    pub(super) fn parse(text: &str) -> Result<Self, UrlError> {
        if text.is_empty() {
            return Err(UrlError("empty url"));
        }
        if text.contains(|c: char| c.is_ascii_control()) {
            return Err(UrlError("net/url: invalid control character in URL"));
        }
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && scheme.bytes().all(|byte| is_plain(byte, "+-."))
        };
        let (scheme, rest) = text.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", text));
        let rest = rest.split('#').next().unwrap_or_default();
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = match rest.strip_prefix("//") {
            Some(rest) if !scheme.is_empty() => rest.split_at(rest.find('/').unwrap_or(rest.len())),
            _ if rest.starts_with('/') || text == "*" => ("", rest),
            _ if scheme.is_empty() => return Err(UrlError("invalid URI for request")),
            _ => ("", ""),
        };
        let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
        if !user.bytes().all(|byte| is_plain(byte, "-._:~!$&'()*+,;=%@")) {
            return Err(UrlError("net/url: invalid userinfo"));
        }
        if host.starts_with('[') && !host.contains(']') {
            return Err(UrlError("missing ']' in host"));
        }
        if !split_port(host).1.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(UrlError("invalid port after host"));
        }
        if !host.bytes().all(|byte| !byte.is_ascii() || is_plain(byte, "-._~!$&'()*+,;=:[]<>\"%")) {
            return Err(UrlError("invalid character in host name"));
        }
        if [user, host, path].into_iter().any(|part| unescape(part).is_none()) {
            return Err(UrlError("invalid URL escape"));
        }
        let text = text.to_owned();
        let host = host.to_owned();
        let path = path.to_owned();
        let query = query.to_owned();
        Ok(Self { text, scheme: scheme.to_ascii_lowercase(), host, path, query })
    }

    fn escaped_path(&self) -> String {
        let escape = |byte: u8| match is_plain(byte, "-._~!$&'()*+,;=:@[]%/") {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        self.path.bytes().map(escape).collect()
    }

    /// Returns the parameters of the query, without the malformed ones.
    fn query_parameters(&self) -> ResolveResult {
        let mut parameters = BTreeMap::<Key, Vec<Value>>::new();
        for pair in self.query.replace('+', " ").split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')) {
            charge(4 * UNIT)?;
            let (name, text) = pair.split_once('=').unwrap_or((pair, ""));
            if let Some((name, text)) = unescape(name).zip(unescape(text)) {
                parameters.entry(name.into()).or_default().push(text.into());
            }
        }
        Ok(value::map(parameters.into_iter().map(|(name, texts)| (name, value::list(texts))).collect(), MapOrigin::Map))
    }
}

/// Returns whether `byte` is an ASCII letter, a digit, or one of `others`.
fn is_plain(byte: u8, others: &str) -> bool {
    byte.is_ascii_alphanumeric() || others.as_bytes().contains(&byte)
}

fn split_port(host: &str) -> (&str, &str) {
    host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).unwrap_or((host, ""))
}

/// Decodes the `%xx` sequences of a text; `None` if one is malformed.
fn unescape(text: &str) -> Option<String> {
    let mut bytes = text.bytes();
    let mut decoded = Vec::new();
    while let Some(byte) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        decoded.push(if byte == b'%' { (digit()? * 16 + digit()?) as u8 } else { byte });
    }
    Some(String::from_utf8_lossy(&decoded).into_owned())
}

pub(super) fn call(name: &str, args: &[Value]) -> ResolveResult {
    let [given] = args else { return Err(ExecutionError::NoSuchOverload) };
    if let ("url" | "isURL", Value::String(text)) = (name, given) {
        charge(2 * text.len())?;
        return match UrlValue::parse(text) {
            parsed if name == "isURL" => Ok(parsed.is_ok().into()),
            Ok(url) => Ok(opaque(url)),
            Err(error) => {
                Err(failure(format!("URL parse error during conversion from string: parse {text:?}: {error}")))
            }
        };
    }
    let url = operand::<UrlValue>(given)?;
    charge(url.text.len())?;
    match name {
        "getScheme" => Ok(url.scheme.as_str().into()),
        "getHost" => Ok(url.host.as_str().into()),
        "getHostname" => Ok(split_port(&url.host).0.trim_start_matches('[').trim_end_matches(']').into()),
        "getPort" => Ok(split_port(&url.host).1.into()),
        "getEscapedPath" => Ok(url.escaped_path().into()),
        "getQuery" => url.query_parameters(),
        _ => Err(ExecutionError::NoSuchOverload),
    }
}
