//! The path of a value during a recursive walk. It lives on the stack and becomes text only for an error, so a walk
//! without errors allocates nothing, and a long key is not copied for each value below it.

use std::fmt;

use serde_json::Value;

use crate::error::abbreviated;
use crate::{FieldError, FieldErrorType, FieldRef};

/// Maximum number of characters that are printed of one field name or map key.
const MAX_SEGMENT_CHARS: usize = 512;

/// A field path that borrows its parent. Upstream: `field.Path`.
#[derive(Clone, Copy)]
pub(crate) enum FieldPath<'a> {
    /// The path at which the walk starts; empty for the whole object.
    Root(&'a str),
    /// A field of an object, printed as `.name`.
    Field(&'a FieldPath<'a>, &'a str),
    /// An entry of a map, printed as `[key]`.
    Key(&'a FieldPath<'a>, &'a str),
    /// An item of a list, printed as `[0]`.
    Index(&'a FieldPath<'a>, usize),
}

impl FieldPath<'_> {
    /// Returns the path of the field `name` below this path.
    pub fn field<'a>(&'a self, name: &'a str) -> FieldPath<'a> {
        FieldPath::Field(self, name)
    }

    /// Returns the path of the map entry `key` below this path.
    pub fn key<'a>(&'a self, key: &'a str) -> FieldPath<'a> {
        FieldPath::Key(self, key)
    }

    /// Returns the path of a list item below this path.
    pub fn index(&self, index: usize) -> FieldPath<'_> {
        FieldPath::Index(self, index)
    }

    /// Returns whether this is the path of the whole object.
    pub fn is_empty(&self) -> bool {
        matches!(self, FieldPath::Root(""))
    }

    /// Returns a reference to `value` at this path.
    pub fn at<'v>(&self, value: &'v Value) -> FieldRef<'v> {
        FieldRef::new(self.to_string(), value)
    }

    /// Creates a "Required value" error at this path.
    pub fn required(&self, message: impl Into<String>) -> FieldError {
        FieldError::new(self.to_string(), FieldErrorType::Required, message)
    }

    /// Creates a "Forbidden" error at this path.
    pub fn forbidden(&self, message: impl Into<String>) -> FieldError {
        FieldError::new(self.to_string(), FieldErrorType::Forbidden, message)
    }

    /// Creates an "Invalid value" error at this path that shows `value`.
    pub fn invalid(&self, value: &Value, message: impl Into<String>) -> FieldError {
        FieldError::new(self.to_string(), FieldErrorType::Invalid, message).with_value(abbreviated(value))
    }
}

impl fmt::Display for FieldPath<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FieldPath::Root(path) => f.write_str(path),
            FieldPath::Field(parent, name) if parent.is_empty() => write!(f, "{name:.MAX_SEGMENT_CHARS$}"),
            FieldPath::Field(parent, name) => write!(f, "{parent}.{name:.MAX_SEGMENT_CHARS$}"),
            FieldPath::Key(parent, key) => write!(f, "{parent}[{key:.MAX_SEGMENT_CHARS$}]"),
            FieldPath::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}
