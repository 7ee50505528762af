//! Removes credentials from the text of a support bundle.
//!
//! This is the second defense. The first is that no source that holds secrets is read at all.

use regex::{Captures, Regex};
use serde_json::Value;

use crate::error::{ErrorContextExt, Result};

const MASK: &str = "[REDACTED]";
/// The end of a private key in PEM is searched for within this many bytes.
const MAX_PEM_BYTES: usize = 16 << 10;
/// A shorter value of an environment variable is more likely a switch than a secret.
const MIN_VALUE_BYTES: usize = 8;

/// The patterns of secrets. The first group of each is kept.
const PATTERNS: [&str; 5] = [
    // Join tokens, JSON web tokens, recovery keys, AWS key IDs and Google access tokens.
    concat!(
        r"()(?:hactl-[0-9a-f]{8}\.[0-9a-f]{8}[0-9a-f.]*|eyJ[0-9A-Za-z_-]{8,}\.[0-9A-Za-z_.-]+",
        r"|AGE-SECRET-KEY-1[0-9A-Z]+|A[KS]IA[0-9A-Z]{16}|ya29\.[0-9A-Za-z_.-]+)"
    ),
    // The user and the password in a URL.
    r#"(://)[^/\s"]+@"#,
    r"(?i)(bearer +)[0-9a-z_.~+/=-]{8,}",
    // The value of a variable, a header, a field or a query parameter whose name says that it is secret.
    concat!(
        r"(?i)((?:password|passwd|passphrase|secret|token|credentials?|authorization|signature|[?&]sig|key-data",
        r#"|"auth|(?:api|access|account|private|secret|recovery)[_-]?key)(?:\\?")?[ \t]*[=:][ \t]*)"#,
        r#"(?:\\?"[^"\n]*"|'[^'\n]*'|(?:(?:basic|bearer) +)?[^\s:"'&,][^\s"&]*)"#
    ),
    r"(--(?:token|password) +)[^\s`]+",
];
/// A line of a key whose header is missing, or any other long value in Base64.
const BASE64: &str = "[0-9A-Za-z+/]{60,}={0,2}";

/// A filter that replaces credentials in text.
#[derive(Debug)]
pub struct SecretRedactor {
    patterns: Vec<Regex>,
    base64: Regex,
    values: Vec<String>,
}

impl SecretRedactor {
    /// Creates a redactor that also knows the credentials in the environments of this process and of the systemd unit.
    /// Blocks.
    ///
    /// # Errors
    /// Fails only if a built-in pattern is invalid.
    pub fn for_this_machine() -> Result<Self> {
        // The file is missing without a unit, and only root can read it.
        let file = std::fs::read_to_string(crate::systemd::environment::FILE).unwrap_or_default();
        let own = std::env::vars_os().map(|(name, value)| format!("{}={}\n", name.display(), value.display()));
        Self::new(&format!("{file}\n{}", String::from_iter(own)))
    }

    /// Creates a redactor for an environment with one `NAME=value` per line.
    fn new(environment: &str) -> Result<Self> {
        let is_secret = |name: &str| ["SECRET", "TOKEN", "PASSWORD", "_KEY"].iter().any(|part| name.contains(part));
        let secret = |line: &str| {
            let (name, value) = line.split_once('=')?;
            let value = value.trim_matches(['"', '\'']);
            if name.to_ascii_uppercase().ends_with("_PROXY") {
                // The password may hold any character, and the scheme may be missing.
                let address = value.split_once("://").map_or(value, |(_, address)| address);
                return Some(address.rsplit_once('@')?.0.split_once(':')?.1.to_owned());
            }
            (is_secret(name) && !name.ends_with("_FILE")).then(|| value.to_owned())
        };
        let values = environment.lines().filter_map(secret).filter(|value| value.len() >= MIN_VALUE_BYTES);
        let compile = |pattern: &str| Regex::new(pattern).context("invalid pattern for secrets");
        let patterns = PATTERNS.into_iter().map(compile).collect::<Result<_>>()?;
        Ok(Self { patterns, base64: compile(BASE64)?, values: values.collect() })
    }

    /// Returns the text with each credential replaced by `[REDACTED]`.
    pub fn text(&self, text: &str) -> String {
        let mut text = without_private_keys(text);
        for value in &self.values {
            text = text.replace(value, MASK);
        }
        let keep_context = |found: &Captures<'_>| {
            let end = if &found[1] == "://" { "@" } else { "" };
            format!("{}{MASK}{end}", &found[1])
        };
        for pattern in &self.patterns {
            text = pattern.replace_all(&text, &keep_context).into_owned();
        }
        // Checksums and the IDs of containers have no capital letters.
        let is_random = |word: &str| {
            word.contains(char::is_uppercase) && word.contains(char::is_lowercase) && word.contains(char::is_numeric)
        };
        let mask_random = |found: &Captures<'_>| if is_random(&found[0]) { MASK } else { &found[0] }.to_owned();
        self.base64.replace_all(&text, mask_random).into_owned()
    }

    /// Redacts every string of a JSON value, which stays valid JSON.
    pub fn json(&self, value: &mut Value) {
        match value {
            Value::String(text) => *text = self.text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.json(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.json(field)),
            _ => {}
        }
    }
}

/// Replaces each private key in PEM, whatever its line breaks look like. One without an end is cut to its line's end.
fn without_private_keys(mut text: &str) -> String {
    const MARKER: &str = "PRIVATE KEY-----";
    let mut kept = String::with_capacity(text.len());
    while let Some((before, after)) = text.split_once(MARKER) {
        kept.extend([before, MARKER, MASK]);
        let window = &after[..after.floor_char_boundary(MAX_PEM_BYTES)];
        let is_start = before.rsplit("-----").next().is_some_and(|label| label.starts_with("BEGIN"));
        let end = window.find(MARKER).filter(|_| is_start).map(|position| position + MARKER.len());
        text = &after[end.or_else(|| after.find('\n')).unwrap_or(after.len())..];
    }
    kept + text
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY_LINE: &str = "MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgPLANTED0123456789";

    #[test]
    fn credentials_are_removed_and_their_context_stays() {
        let environment = "AZURE_CLIENT_SECRET=\"plain-value\"\nHOME=/home/someone\nhttps_proxy=me:pass/word@proxy";
        let redactor = SecretRedactor::new(environment).expect("valid");
        let token = rpc::token::JoinToken::generate(&"0".repeat(64)).expect("a token");
        for (text, expected) in [
            (format!("join with {token} now"), "join with [REDACTED] now"),
            ("sent eyJhbGciOiJFUzI1NiJ9.eyJzdWIiOiJ4In0.c2ln twice".into(), "sent [REDACTED] twice"),
            ("key AGE-SECRET-KEY-1QQPQ9X.".into(), "key [REDACTED]."),
            ("id AKIAIOSFODNN7EXAMPLE, ya29.a0Af-x".into(), "id [REDACTED], [REDACTED]"),
            ("via http://me:p@ss@proxy:3128/x".into(), "via http://[REDACTED]@proxy:3128/x"),
            ("via me:pass/word@proxy".into(), "via me:[REDACTED]@proxy"),
            ("got Bearer abcdefgh123".into(), "got Bearer [REDACTED]"),
            ("Authorization: Basic bWU6cHc= next".into(), "Authorization: [REDACTED] next"),
            ("AWS_SECRET_ACCESS_KEY=wJalr/K7+x next".into(), "AWS_SECRET_ACCESS_KEY=[REDACTED] next"),
            (r#"{"password": "a b", "n": 1}"#.into(), r#"{"password": [REDACTED], "n": 1}"#),
            (r#"{\"auth\":\"bWU6cHc=\"}"#.into(), r#"{\"auth\":[REDACTED]}"#),
            ("/b?X-Amz-Signature=abc&sig=d&x=1".into(), "/b?X-Amz-Signature=[REDACTED]&sig=[REDACTED]&x=1"),
            ("ran --password hunter2 x".into(), "ran --password [REDACTED] x"),
            ("rejected plain-value in /home/someone".into(), "rejected [REDACTED] in /home/someone"),
            (
                format!("a -----BEGIN EC PRIVATE KEY-----\n{KEY_LINE}\nshort\n-----END EC PRIVATE KEY----- b"),
                "a -----BEGIN EC PRIVATE KEY-----[REDACTED] b",
            ),
            (
                format!("-----BEGIN PRIVATE KEY-----\\nshort\n{KEY_LINE}\nb"),
                "-----BEGIN PRIVATE KEY-----[REDACTED]\n[REDACTED]\nb",
            ),
        ] {
            assert_eq!(redactor.text(&text), expected);
        }
        let digest = format!("pulled https://registry.example/app@sha256:{}", "0a".repeat(32));
        for harmless in [&digest, "master::token::sign: secret \"db\" not found", "requests{resource=\"secrets\"} 3"] {
            assert_eq!(redactor.text(harmless), harmless);
        }
    }
}
