//! A reference to a field and its path. Validation walks objects with it, so that every error names its field.

use serde_json::Value;

use crate::error::abbreviated;
use crate::{FieldError, FieldErrorType, FieldErrors, meta};

static NULL: Value = Value::Null;

/// A field of a JSON object: its path and its value (null if absent). The counterpart of Kubernetes' `field.Path`.
#[derive(Clone, Debug)]
pub struct FieldRef<'a> {
    /// Path from the top of the object, such as `spec.containers[0].image`.
    pub path: String,
    /// Value of the field; null if the field is absent.
    pub value: &'a Value,
    /// Whether the fields below this one get their paths; see [`Self::without_paths`].
    builds_paths: bool,
}

impl<'a> FieldRef<'a> {
    /// Creates a reference to the whole object, with an empty path.
    pub fn root(value: &'a Value) -> Self {
        Self::new(String::new(), value)
    }

    /// Creates a reference to `value`, whose errors are reported at `path`.
    pub fn new(path: impl Into<String>, value: &'a Value) -> Self {
        Self { path: path.into(), value, builds_paths: true }
    }

    /// Returns a reference to the same field, below which all paths are empty. Building them is most of the cost of
    /// validation, so this serves to find out whether there is anything to report.
    pub(crate) fn without_paths(&self) -> Self {
        Self { path: self.path.clone(), value: self.value, builds_paths: false }
    }

    /// Validates the field with `rules`, and builds paths only if it is invalid. The rules must not depend on paths.
    pub(crate) fn validate_with(&self, errors: &mut FieldErrors, rules: &dyn Fn(&Self, &mut FieldErrors)) {
        let mut found = FieldErrors::default();
        rules(&self.without_paths(), &mut found);
        if !found.is_empty() {
            rules(self, errors);
        }
    }

    /// Returns a reference to a value below this field, whose path is built by `path` if it is needed.
    fn child(&self, value: &'a Value, path: impl FnOnce() -> String) -> Self {
        Self { path: if self.builds_paths { path() } else { String::new() }, value, builds_paths: self.builds_paths }
    }

    /// Returns the child field `name`, whether or not it is present.
    pub fn field(&self, name: &str) -> FieldRef<'a> {
        let separator = if self.path.is_empty() { "" } else { "." };
        self.child(meta::field(self.value, name).unwrap_or(&NULL), || [self.path.as_str(), separator, name].concat())
    }

    /// Returns the nested field reached by following `names` in order.
    pub fn fields(&self, names: &[&str]) -> FieldRef<'a> {
        let Some((first, rest)) = names.split_first() else { return self.clone() };
        rest.iter().fold(self.field(first), |at, name| at.field(name))
    }

    /// Returns the map entry `key`, with a path like `metadata.labels[app]`.
    pub fn key(&self, key: &str) -> FieldRef<'a> {
        self.entry(key, meta::field(self.value, key).unwrap_or(&NULL))
    }

    fn entry(&self, key: &str, value: &'a Value) -> Self {
        self.child(value, || [self.path.as_str(), "[", key, "]"].concat())
    }

    /// Iterates over the items of a list field. Yields nothing if the value is not a list.
    pub fn items(&self) -> impl Iterator<Item = FieldRef<'a>> + use<'a> {
        let parent = self.clone();
        let list: &'a [Value] = self.value.as_array().map(Vec::as_slice).unwrap_or_default();
        list.iter().enumerate().map(move |(i, value)| parent.child(value, || format!("{}[{i}]", parent.path)))
    }

    /// Iterates over the entries of a map field. Yields nothing if the value is not a map.
    pub fn entries(&self) -> impl Iterator<Item = (&'a str, FieldRef<'a>)> + use<'a> {
        let parent = self.clone();
        self.value.as_object().into_iter().flatten().map(move |(key, value)| (key.as_str(), parent.entry(key, value)))
    }

    /// Returns the number of list items or map entries; 0 for any other value.
    pub fn len(&self) -> usize {
        match self.value {
            Value::Array(list) => list.len(),
            Value::Object(map) => map.len(),
            _ => 0,
        }
    }

    /// Returns whether the field is absent or has a Go zero value (null, `""`, `[]`, `{}`, false or 0), which clients
    /// send for "not set".
    pub fn is_empty(&self) -> bool {
        meta::is_empty(self.value)
    }

    /// Returns whether the field is present and not null.
    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns the field's string value, or `""` if it is not a string.
    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or("")
    }

    /// Returns the field's integer value, or `None` if it is not an integer.
    pub fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// Returns the field's boolean value, or false if it is not a boolean.
    pub fn bool(&self) -> bool {
        self.value.as_bool().unwrap_or(false)
    }

    /// Creates a validation error for this field that does not show its value.
    pub fn error(&self, reason: FieldErrorType, message: impl Into<String>) -> FieldError {
        FieldError::new(self.path.clone(), reason, message)
    }

    /// Creates a "Required value" validation error for this field.
    pub fn required(&self, message: impl Into<String>) -> FieldError {
        self.error(FieldErrorType::Required, message)
    }

    /// Creates a "Forbidden" validation error for this field.
    pub fn forbidden(&self, message: impl Into<String>) -> FieldError {
        self.error(FieldErrorType::Forbidden, message)
    }

    /// Creates an "Invalid value" validation error that shows this field's value.
    pub fn invalid(&self, message: impl Into<String>) -> FieldError {
        self.error(FieldErrorType::Invalid, message).with_value(abbreviated(self.value))
    }

    /// Creates an "Invalid value" validation error that shows `value` (for example a map key) instead of the field's
    /// value.
    pub fn invalid_value(&self, value: impl Into<Value>, message: impl Into<String>) -> FieldError {
        self.error(FieldErrorType::Invalid, message).with_value(value.into())
    }

    /// Creates a "Duplicate value" validation error for this field.
    pub fn duplicate(&self, value: impl Into<Value>) -> FieldError {
        self.error(FieldErrorType::Duplicate, "").with_value(value.into())
    }

    /// Creates an "Unsupported value" validation error that lists the supported values.
    pub fn unsupported(&self, supported: &[&str]) -> FieldError {
        let list: Vec<String> = supported.iter().map(|s| format!("{s:?}")).collect();
        self.error(FieldErrorType::NotSupported, format!("supported values: {}", list.join(", ")))
            .with_value(abbreviated(self.value))
    }

    /// Creates a "Too long" validation error that names the field's size limit in bytes.
    pub fn too_long(&self, max_bytes: usize) -> FieldError {
        self.error(FieldErrorType::TooLong, format!("may not be more than {max_bytes} bytes"))
    }

    /// Validates the field's text with a rule of [`names`](crate::names), such as `names::subdomain`.
    pub fn check(&self, rule: fn(&str) -> Vec<String>, errors: &mut FieldErrors) {
        errors.extend(rule(self.text()).into_iter().map(|message| self.invalid_value(self.text(), message)));
    }

    /// Validates that the field is one of `supported`. An absent or empty field is unsupported too.
    pub fn supported(&self, supported: &[&str], errors: &mut FieldErrors) {
        if !supported.contains(&self.text()) {
            errors.push(self.unsupported(supported).with_value(self.text().into()));
        }
    }

    /// Validates that the field is a port number. An absent field counts as 0.
    pub fn port(&self, errors: &mut FieldErrors) {
        let number = self.int().unwrap_or(0);
        errors.extend(crate::names::port(number).into_iter().map(|message| self.invalid_value(number, message)));
    }

    /// Validates that a list or map has at most `max` items.
    pub fn max_items(&self, max: usize, errors: &mut FieldErrors) {
        if self.len() > max {
            let error = self.error(FieldErrorType::TooMany, format!("must have at most {max} items"));
            errors.push(error.with_value(self.len().into()));
        }
    }

    /// Validates that the field is one of `supported`. An absent or empty field is an error only if `required` is true.
    pub fn one_of(&self, supported: &[&str], required: bool, errors: &mut FieldErrors) {
        match self.text() {
            "" if required => errors.push(self.required("")),
            "" => {}
            text if supported.contains(&text) => {}
            _ => errors.push(self.unsupported(supported)),
        }
    }

    /// Validates that the field, if set, is not negative.
    pub fn non_negative(&self, errors: &mut FieldErrors) {
        if self.int().is_some_and(|n| n < 0) {
            errors.push(self.invalid("must be greater than or equal to 0"));
        }
    }

    /// Validates that an update leaves the field semantically equal to `old`.
    pub fn immutable(&self, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        if !meta::semantic_eq(self.value, old.value) {
            errors.push(self.invalid("field is immutable"));
        }
    }
}
