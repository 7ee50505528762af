//! Matches the method, the headers and the query of a request.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::BTreeMap;

use http::HeaderValue;
use http::request::Parts;
use percent_encoding::percent_decode_str;
use routing::pattern::{self, Pattern};
use routing::{Condition, ValueMatch};

use crate::budget::Account;
use crate::reply::LocalReply;
use crate::table::matching::Meter;

type Text<'a> = Cow<'a, [u8]>;

/// A request. Its parts are parsed at most once, however many rules read them.
pub struct Input<'a> {
    head: &'a Parts,
    repeated_headers: OnceCell<BTreeMap<&'a str, Vec<u8>>>,
    query: OnceCell<BTreeMap<Text<'a>, Text<'a>>>,
}

impl<'a> Input<'a> {
    /// Wraps `head` without reading it.
    pub fn new(head: &'a Parts) -> Self {
        Self { head, repeated_headers: OnceCell::new(), query: OnceCell::new() }
    }

    fn header(&self, name: &str) -> Option<&[u8]> {
        let headers = &self.head.headers;
        let is_repeated = |name: &str| headers.get_all(name).iter().nth(1).is_some();
        if !is_repeated(name) {
            return headers.get(name).map(HeaderValue::as_bytes);
        }

        let joined = self.repeated_headers.get_or_init(|| {
            let join = |name: &str| Vec::from_iter(headers.get_all(name).iter().map(HeaderValue::as_bytes)).join(&b',');
            let names = headers.keys().map(|name| name.as_str()).filter(|name| is_repeated(name));
            names.map(|name| (name, join(name))).collect()
        });
        joined.get(name).map(Vec::as_slice)
    }

    fn parameter(&self, name: &str) -> Option<&[u8]> {
        let parameters = self.query.get_or_init(|| {
            let mut parameters = BTreeMap::new();
            for pair in self.head.uri.query().unwrap_or_default().split('&') {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                parameters.entry(percent_decode_str(name).into()).or_insert_with(|| percent_decode_str(value).into());
            }
            parameters
        });
        parameters.get(name.as_bytes()).map(|value| &**value)
    }
}

/// A compiled condition.
pub struct Check {
    condition: Condition,
    pattern: Option<Pattern>,
}

impl Check {
    /// Compiles `condition`.
    pub fn new(condition: Condition) -> Result<Self, pattern::Error> {
        let pattern = match &condition {
            Condition::Header(_, ValueMatch::Regex(text)) | Condition::Query(_, ValueMatch::Regex(text)) => {
                Some(Pattern::full(text)?)
            }
            _ => None,
        };
        Ok(Self { condition, pattern })
    }

    /// Returns whether the request meets the condition. A pattern's time is charged to `namespace`.
    pub fn matches(&self, input: &Input<'_>, meter: &mut Meter, namespace: &Account) -> Result<bool, LocalReply> {
        let (actual, expected) = match &self.condition {
            Condition::Method(method) => return Ok(input.head.method == method.as_str()),
            Condition::Header(name, expected) => (input.header(name), expected),
            Condition::Query(name, expected) => (input.parameter(name), expected),
        };
        let Some(actual) = actual else { return Ok(false) };
        match &self.pattern {
            Some(pattern) => meter.matches(pattern, actual, namespace),
            None => Ok(matches!(expected, ValueMatch::Exact(text) if text.as_bytes() == actual)),
        }
    }
}
