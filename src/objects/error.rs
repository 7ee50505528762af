//! Field validation errors, in the wording of Kubernetes' `field.Error`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::size;

/// Maximum number of errors reported for one object. A request of a few megabytes can have millions.
const MAX_ERRORS: usize = 100;
/// Maximum size of an error's field path, message and value, in bytes each. Longer ones are truncated or omitted.
const MAX_TEXT_BYTES: usize = 4096;

/// The type of a field validation error, reported in `Status.details.causes[].reason`. Upstream: `field.ErrorType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldErrorType {
    /// A required field is missing or empty.
    Required,
    /// The field's value is malformed or out of range.
    Invalid,
    /// The field's value is not one of the allowed enum values.
    NotSupported,
    /// The field refers to something that does not exist.
    NotFound,
    /// The field's value is well formed but not permitted in this context.
    Forbidden,
    /// The field repeats a value that must be unique.
    Duplicate,
    /// The field's value exceeds its size limit.
    TooLong,
    /// The list has more items than allowed.
    TooMany,
    /// The field's value has the wrong JSON type.
    TypeInvalid,
    /// A rule could not be evaluated.
    Internal,
}

impl FieldErrorType {
    /// Returns the error type as a `StatusCause` reason, such as `FieldValueRequired`.
    pub fn cause(self) -> &'static str {
        match self {
            FieldErrorType::Required => "FieldValueRequired",
            FieldErrorType::Invalid => "FieldValueInvalid",
            FieldErrorType::NotSupported => "FieldValueNotSupported",
            FieldErrorType::NotFound => "FieldValueNotFound",
            FieldErrorType::Forbidden => "FieldValueForbidden",
            FieldErrorType::Duplicate => "FieldValueDuplicate",
            FieldErrorType::TooLong => "FieldValueTooLong",
            FieldErrorType::TooMany => "FieldValueTooMany",
            FieldErrorType::TypeInvalid => "FieldValueTypeInvalid",
            FieldErrorType::Internal => "InternalError",
        }
    }

    fn text(self) -> &'static str {
        match self {
            FieldErrorType::Required => "Required value",
            FieldErrorType::Invalid | FieldErrorType::TypeInvalid => "Invalid value",
            FieldErrorType::NotSupported => "Unsupported value",
            FieldErrorType::NotFound => "Not found",
            FieldErrorType::Forbidden => "Forbidden",
            FieldErrorType::Duplicate => "Duplicate value",
            FieldErrorType::TooLong => "Too long",
            FieldErrorType::TooMany => "Too many",
            FieldErrorType::Internal => "Internal error",
        }
    }
}

/// A validation or decoding error for one field. Prints as `spec.replicas: Invalid value: -1: must be …`.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    /// Path of the invalid field, such as `spec.containers[0].image`. Empty if the error is about the whole object.
    pub field: String,
    /// Type of the validation error, such as required or invalid.
    pub reason: FieldErrorType,
    /// Detail printed after the error type; may be empty.
    pub message: String,
    /// The invalid value, for error types that print one.
    pub value: Option<Box<Value>>,
}

impl FieldError {
    /// Creates a field error without a value. Overlong paths and messages are truncated.
    pub fn new(field: impl Into<String>, reason: FieldErrorType, message: impl Into<String>) -> Self {
        Self { field: truncated(&field.into()), reason, message: truncated(&message.into()), value: None }
    }

    /// Attaches the invalid value to the error, abbreviated if it is large.
    pub fn with_value(mut self, value: Value) -> Self {
        self.value = Some(Box::new(abbreviated(&value)));
        self
    }

    /// Returns the error message without the field path: `Invalid value: -1: must be greater than or equal to 0`.
    pub fn body(&self) -> String {
        let mut out = String::from(self.reason.text());
        let omits_value =
            matches!(self.reason, FieldErrorType::Required | FieldErrorType::Forbidden | FieldErrorType::TooLong);
        if let (false, Some(value)) = (omits_value, &self.value) {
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
    if text.len() <= MAX_TEXT_BYTES {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(MAX_TEXT_BYTES - "...".len())])
}

/// Returns the value to show in an error. The cost does not depend on the size of the value.
pub(crate) fn abbreviated(value: &Value) -> Value {
    match value {
        Value::String(text) => truncated(text).into(),
        _ if size::estimate(value, MAX_TEXT_BYTES) > MAX_TEXT_BYTES => "<value omitted>".into(),
        _ => value.clone(),
    }
}

/// The first 100 validation errors of an object. Later ones are dropped, since the object is invalid anyway. Upstream:
/// `field.ErrorList`.
#[derive(Clone, Debug, Default)]
pub struct FieldErrors {
    errors: Vec<FieldError>,
    /// If set, errors under `spec` are dropped and do not count towards the error limit.
    ignores_spec: bool,
}

impl FieldErrors {
    /// Adds a validation error, unless the list is full or errors for that field are ignored.
    pub fn push(&mut self, error: FieldError) {
        let is_ignored = self.ignores_spec && error.field.starts_with("spec");
        if !is_ignored && !self.is_full() {
            self.errors.push(error);
        }
    }

    pub(crate) fn ignore_spec(&mut self, ignores_spec: bool) {
        self.ignores_spec = ignores_spec;
    }

    /// Returns the collected validation errors in the order they were added.
    pub fn into_vec(self) -> Vec<FieldError> {
        self.errors
    }

    /// Returns whether the error limit is reached, so that further errors may have been dropped.
    pub(crate) fn is_full(&self) -> bool {
        self.errors.len() >= MAX_ERRORS
    }
}

impl Extend<FieldError> for FieldErrors {
    fn extend<I: IntoIterator<Item = FieldError>>(&mut self, errors: I) {
        errors.into_iter().for_each(|error| self.push(error));
    }
}

impl std::ops::Deref for FieldErrors {
    type Target = [FieldError];

    fn deref(&self) -> &[FieldError] {
        &self.errors
    }
}

/// Joins field errors into one message without duplicates. Several errors are enclosed in brackets, as in Kubernetes.
pub fn aggregate(errors: &[FieldError]) -> String {
    let mut seen = BTreeSet::new();
    let mut lines: Vec<String> =
        errors.iter().map(ToString::to_string).filter(|line| seen.insert(line.clone())).collect();
    match lines.len() {
        1 => lines.remove(0),
        _ => format!("[{}]", lines.join(", ")),
    }
}
