//! Tells from the error of a pull whether the registry has decided anything. Pure.
//!
//! A runtime reports only text. **Invariant:** an unknown error counts as a rejection, whatever the image's name.

use crate::runtime::Error;

/// The phrases of a status 429, in lower case. If the response has a body, the containerd image store reports only the
/// registry's own words, after `error from registry: `.
const RATE_LIMITED: &[&str] = &[
    "toomanyrequests: ",
    "too many requests",
    "http 429",
    "rate limit",
    "rate exceeded",
    "data limit exceeded",
    "registry: too many",
    "registry: retry-after",
    "registry: quota exceeded",
];
/// The phrases of a rejection, which take precedence over the others.
const REJECTED: &[&str] = &["unauthorized: ", "denied: ", "access denied", "manifest unknown"];
/// The phrases of Go's network errors, of server errors and of a download that has stopped.
const UNREACHABLE: &[&str] = &[
    "dial tcp",
    "read tcp",
    "write tcp",
    "proxyconnect tcp",
    "connection reset",
    "no such host",
    "net/http: ",
    "http2: ",
    "stream error",
    "tls: ",
    "x509: certificate",
    "deadline exceeded",
    "unexpected eof",
    "\": eof",
    "http 408",
    "request timeout",
    "http 5",
    "internal server error",
    "bad gateway",
    "service unavailable",
    "temporarily unavailable",
    "gateway time",
    "made no progress",
    "download stalled",
];

/// The kind of a failed pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PullFailure {
    /// The registry rejected the credentials or lacks the image, or the cause is on the node.
    Rejected,
    /// The registry cannot be reached, or has a server error.
    Unreachable,
    /// The registry responded with the status 429.
    RateLimited,
}

impl PullFailure {
    /// Classifies an error of `ImageService::pull_image`.
    pub fn of(error: &Error) -> Self {
        let (Error::Rejected(message) | Error::NotFound(message)) = error else { return Self::Rejected };
        let message = message.to_ascii_lowercase();
        let has = |phrases: &[&str]| phrases.iter().any(|phrase| has_phrase(&message, phrase));
        if has(REJECTED) {
            Self::Rejected
        } else if has(RATE_LIMITED) {
            Self::RateLimited
        } else if has(UNREACHABLE) || has_server_status(&message) {
            Self::Unreachable
        } else {
            Self::Rejected
        }
    }
}

/// Returns whether the message reports a status 5xx. Those of proxies, such as 521, have no standard text.
fn has_server_status(message: &str) -> bool {
    let Some((_, rest)) = message.split_once("unexpected ") else { return false };
    let mut words = rest.split(": ").skip(1).filter_map(|part| part.split(' ').next());
    words.any(|word| matches!(word.parse::<u16>(), Ok(500..=599)))
}

/// Returns whether `phrase` occurs other than at the end of an image's name, as `tls: ` does in `app:tls: not found`.
fn has_phrase(message: &str, phrase: &str) -> bool {
    let starts_word = |at: usize| at == 0 || phrase.starts_with('"') || message[..at].ends_with(' ');
    message.match_indices(phrase).any(|(at, _)| starts_word(at))
}

#[cfg(test)]
mod tests {
    use super::PullFailure::{RateLimited, Rejected, Unreachable};
    use super::*;

    #[test]
    fn errors_of_both_image_stores_are_classified() {
        for (message, expected) in [
            (r#"Get "https://r/v2/": dial tcp 10.0.0.1:443: connect: connection refused"#, Unreachable),
            (r#"Get "https://r/v2/": net/http: request canceled while waiting for connection"#, Unreachable),
            (r#"failed to do request: Head "https://r/v2/a/manifests/1": EOF"#, Unreachable),
            ("received unexpected HTTP status: 521 ", Unreachable),
            ("unexpected status from HEAD request to https://r/v2/a/manifests/1: 502 Bad Gateway", Unreachable),
            ("unknown: unexpected status from HEAD request to https://r/v2/a/manifests/1: 521 ", Unreachable),
            ("unexpected status from HEAD request to https://r:500/v2/a/manifests/503: 403 Forbidden", Rejected),
            ("error from registry: You have reached your unauthenticated pull rate limit.", RateLimited),
            ("error from registry: too many pulls", RateLimited),
            ("error from registry: requested access to the resource is denied", Rejected),
            ("error parsing HTTP 429 response body", RateLimited),
            ("toomanyrequests: too many pulls", RateLimited),
            ("unexpected status from HEAD request to https://r/v2/a/manifests/1: 429 Too Many Requests", RateLimited),
            ("unexpected status from HEAD request to https://r/v2/a/manifests/1: 403 Forbidden", Rejected),
            (r#"Head "https://r/v2/a/manifests/1": no basic auth credentials"#, Rejected),
            ("denied: service unavailable for this account", Rejected),
            ("r/a:tls: not found", Rejected),
            ("r/a:toomanyrequests: not found", Rejected),
        ] {
            assert_eq!(PullFailure::of(&Error::Rejected(message.to_owned())), expected, "{message}");
        }
        assert_eq!(PullFailure::of(&Error::Unavailable("connection reset".to_owned())), Rejected);
    }
}
