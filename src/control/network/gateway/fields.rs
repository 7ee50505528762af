//! Decodes and validates the parts of an object one by one, so that a bad part closes only itself.

use objects::names;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::status::Problem;

/// The limit of most lists in Gateway API.
pub const MAX_ITEMS: usize = 16;
/// Maximum length of a path, in bytes.
pub const MAX_PATH_BYTES: usize = 1024;
/// Maximum length of the value of a header or a query parameter, in bytes.
pub const MAX_VALUE_BYTES: usize = 4096;
/// Maximum length of the name of a header or a query parameter, in bytes.
const MAX_NAME_BYTES: usize = 256;
/// The message about a field that hactl does not implement.
pub const UNKNOWN_FIELD: &str = "hactl does not support this field";

/// A part of an object, with its path for messages.
pub struct Field<'a> {
    /// The JSON, which is null if the field is absent.
    pub value: &'a Value,
    /// The path, such as `spec.rules[0]`.
    pub path: String,
}

impl<'a> Field<'a> {
    /// Wraps the `spec` of an object.
    pub fn spec(value: &'a Value) -> Self {
        Self { value, path: "spec".into() }
    }

    /// Returns the member at a dotted path.
    pub fn at(&self, path: &str) -> Self {
        Self { value: crate::object::json::at(self.value, path), path: format!("{}.{path}", self.path) }
    }

    /// Returns the string, which is empty if the field is not one.
    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// Returns whether the field is present.
    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns the first `limit` items. See also [`Self::check_list`].
    pub fn items(&self, limit: usize) -> Vec<Self> {
        let items = self.value.as_array().into_iter().flatten().take(limit).enumerate();
        items.map(|(index, value)| Self { value, path: format!("{}[{index}]", self.path) }).collect()
    }

    /// Returns a problem with this field.
    pub fn problem(&self, reason: &'static str, message: impl std::fmt::Display) -> Problem {
        Problem::new(reason, &self.path, message)
    }

    /// Returns a problem with this field that has the reason `UnsupportedValue`.
    pub fn unsupported(&self, message: impl std::fmt::Display) -> Problem {
        Problem::unsupported(&self.path, message)
    }

    /// Fails with `message` unless `is_valid`.
    pub fn require(&self, is_valid: bool, message: impl std::fmt::Display) -> Result<(), Problem> {
        if is_valid { Ok(()) } else { Err(self.unsupported(message)) }
    }

    /// Fails unless the field is absent, or a list of at most `limit` items.
    pub fn check_list(&self, limit: usize) -> Result<(), Problem> {
        let is_valid = !self.is_set() || self.value.as_array().is_some_and(|list| list.len() <= limit);
        self.require(is_valid, format_args!("must be a list of at most {limit} items"))
    }

    /// Returns all items. Fails like [`Self::check_list`].
    pub fn list(&self, limit: usize) -> Result<Vec<Self>, Problem> {
        self.check_list(limit)?;
        Ok(self.items(limit))
    }

    /// Fails unless the field is an object with only `known` members.
    pub fn check_members(&self, known: &[&str]) -> Result<(), Problem> {
        let members = self.value.as_object().ok_or_else(|| self.unsupported("must be an object"))?;
        match members.iter().find(|(name, value)| !value.is_null() && !known.contains(&name.as_str())) {
            Some((name, _)) => Err(self.at(&format!("{name:.64}")).unsupported(UNKNOWN_FIELD)),
            None => Ok(()),
        }
    }

    /// Decodes the field. Fails also for a member that `T` lacks, which may be a protection of a later release.
    pub fn decode<T: DeserializeOwned + Serialize>(&self) -> Result<T, Problem> {
        let decoded = T::deserialize(self.value).map_err(|error| self.unsupported(error))?;
        let known = serde_json::to_value(&decoded).map_err(|error| self.unsupported(error))?;
        match unknown_member(self.value, &known) {
            Some(member) => Err(Problem::unsupported(&format!("{}{member}", self.path), UNKNOWN_FIELD)),
            None => Ok(decoded),
        }
    }

    /// Returns `None` if the field is absent, and otherwise the result of `read`.
    pub fn optional<T>(&self, read: impl FnOnce(&Self) -> Result<T, Problem>) -> Result<Option<T>, Problem> {
        if self.is_set() { read(self).map(Some) } else { Ok(None) }
    }

    /// Returns the port number. Fails if it is out of range.
    pub fn port(&self) -> Result<u16, Problem> {
        let port = self.value.as_u64().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
        port.ok_or_else(|| self.unsupported("must be a port from 1 to 65535"))
    }

    /// Returns the host name, which may begin with `*.`. Fails if it is malformed or an IP address.
    pub fn host(&self) -> Result<String, Problem> {
        let name = self.text().strip_prefix("*.").unwrap_or(self.text());
        let is_valid = names::subdomain(name).is_empty() && name.parse::<std::net::IpAddr>().is_err();
        self.require(is_valid, "must be a DNS name in lower case")?;
        Ok(self.text().to_owned())
    }

    /// Returns the host name. Fails if it is malformed or a wildcard.
    pub fn precise_host(&self) -> Result<String, Problem> {
        self.require(names::subdomain(self.text()).is_empty(), "must be a DNS name in lower case, without a wildcard")?;
        Ok(self.text().to_owned())
    }

    /// Returns the name of a header, method or query parameter. Fails unless it is a token of RFC 9110.
    pub fn token(&self) -> Result<&'a str, Problem> {
        let text = self.text();
        let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len()) && consists_of(text, "!#$%&'*+-.^_`|~");
        self.require(is_valid, format_args!("must be an HTTP token of at most {MAX_NAME_BYTES} bytes"))?;
        Ok(text)
    }
}

/// Returns whether `text` has only ASCII letters, digits and the given `punctuation`.
pub fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || punctuation.contains(character))
}

/// Returns the path of a member of `given` that `known` lacks. The depth of `known` limits the recursion.
fn unknown_member(given: &Value, known: &Value) -> Option<String> {
    match given {
        Value::Null => None,
        _ if known.is_null() => Some(String::new()),
        Value::Object(members) => members
            .iter()
            .find_map(|(name, member)| unknown_member(member, &known[name]).map(|rest| format!(".{name:.64}{rest}"))),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .find_map(|(index, item)| unknown_member(item, &known[index]).map(|rest| format!("[{index}]{rest}"))),
        _ => None,
    }
}
