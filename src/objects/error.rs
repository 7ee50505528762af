//! One thing wrong with one field, worded as Kubernetes words it.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::size;

/// The number of errors reported for one object. A request of a few megabytes can have millions.
const ERRORS_MAX: usize = 100;
/// The size of the field path, the message and the value of one error; the rest is left out.
const TEXT_BYTES_MAX: usize = 4096;

/// What is wrong, as `Status.details.causes[].reason` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    Required,
    Invalid,
    NotSupported,
    NotFound,
    Forbidden,
    Duplicate,
    TooLong,
    TooMany,
    TypeInvalid,
}

impl Reason {
    /// The cause's reason: `FieldValueRequired`.
    pub fn cause(self) -> &'static str {
        match self {
            Reason::Required => "FieldValueRequired",
            Reason::Invalid => "FieldValueInvalid",
            Reason::NotSupported => "FieldValueNotSupported",
            Reason::NotFound => "FieldValueNotFound",
            Reason::Forbidden => "FieldValueForbidden",
            Reason::Duplicate => "FieldValueDuplicate",
            Reason::TooLong => "FieldValueTooLong",
            Reason::TooMany => "FieldValueTooMany",
            Reason::TypeInvalid => "FieldValueTypeInvalid",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Reason::Required => "Required value",
            Reason::Invalid | Reason::TypeInvalid => "Invalid value",
            Reason::NotSupported => "Unsupported value",
            Reason::NotFound => "Not found",
            Reason::Forbidden => "Forbidden",
            Reason::Duplicate => "Duplicate value",
            Reason::TooLong => "Too long",
            Reason::TooMany => "Too many",
        }
    }
}

/// One error of validation or decoding. Prints as `spec.replicas: Invalid value: -1: must be …`.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    /// The path: `spec.containers[0].image`. Empty when the whole object is meant.
    pub field: String,
    pub reason: Reason,
    /// The detail behind the reason; may be empty.
    pub message: String,
    /// The offending value, where the reason shows one.
    pub value: Option<Box<Value>>,
}

impl FieldError {
    pub fn new(field: impl Into<String>, reason: Reason, message: impl Into<String>) -> Self {
        Self { field: truncated(&field.into()), reason, message: truncated(&message.into()), value: None }
    }

    pub fn with_value(mut self, value: Value) -> Self {
        self.value = Some(Box::new(abbreviated(&value)));
        self
    }

    /// The cause's message, without the field: `Invalid value: -1: must be greater than or equal to 0`.
    pub fn body(&self) -> String {
        let mut out = String::from(self.reason.text());
        let silent = matches!(self.reason, Reason::Required | Reason::Forbidden | Reason::TooLong);
        if let (false, Some(value)) = (silent, &self.value) {
            out.push_str(": ");
            out.push_str(&value.to_string());
        }
        if !self.message.is_empty() {
            out.push_str(": ");
            out.push_str(&self.message);
        }
        out
    }
}

impl std::fmt::Display for FieldError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.field.is_empty() { f.write_str(&self.body()) } else { write!(f, "{}: {}", self.field, self.body()) }
    }
}

impl std::error::Error for FieldError {}

fn truncated(text: &str) -> String {
    if text.len() <= TEXT_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX - "...".len())])
}

/// Returns the value to show in an error. The cost does not depend on the size of the value.
pub(crate) fn abbreviated(value: &Value) -> Value {
    match value {
        Value::String(text) => truncated(text).into(),
        _ if size::estimate(value, TEXT_BYTES_MAX) > TEXT_BYTES_MAX => "<value omitted>".into(),
        _ => value.clone(),
    }
}

/// The first 100 errors found in an object. Later ones are dropped: the object is invalid either way.
#[derive(Clone, Debug, Default)]
pub struct Errors {
    errors: Vec<FieldError>,
    /// Errors below `spec` are dropped, and do not use up the limit.
    ignores_spec: bool,
}

impl Errors {
    pub fn push(&mut self, error: FieldError) {
        let is_ignored = self.ignores_spec && error.field.starts_with("spec");
        if !is_ignored && !self.is_full() {
            self.errors.push(error);
        }
    }

    pub(crate) fn ignore_spec(&mut self, ignores_spec: bool) {
        self.ignores_spec = ignores_spec;
    }

    pub fn into_vec(self) -> Vec<FieldError> {
        self.errors
    }

    /// Whether errors may have been dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.errors.len() >= ERRORS_MAX
    }
}

impl Extend<FieldError> for Errors {
    fn extend<I: IntoIterator<Item = FieldError>>(&mut self, errors: I) {
        errors.into_iter().for_each(|error| self.push(error));
    }
}

impl std::ops::Deref for Errors {
    type Target = [FieldError];

    fn deref(&self) -> &[FieldError] {
        &self.errors
    }
}

/// Several errors in one message: one as it is, more in brackets, equal ones once.
pub fn aggregate(errors: &[FieldError]) -> String {
    let mut seen = BTreeSet::new();
    let mut lines: Vec<String> =
        errors.iter().map(ToString::to_string).filter(|line| seen.insert(line.clone())).collect();
    match lines.len() {
        1 => lines.remove(0),
        _ => format!("[{}]", lines.join(", ")),
    }
}
