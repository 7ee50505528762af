//! The reasons why an applied configuration or a `managedFields` value is malformed.

/// The reason why the configuration of a server-side apply is malformed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedApplyConfiguration {
    /// The configuration is not a JSON object.
    #[error("an applied configuration must be an object")]
    NotAnObject,
    /// The configuration's `apiVersion` is not that of the written object.
    #[error("Incorrect version specified in apply patch. Specified patch version: {given}, expected: {expected}")]
    WrongVersion {
        /// The `apiVersion` of the configuration.
        given: String,
        /// The `apiVersion` of the written object.
        expected: String,
    },
    /// The configuration sets `metadata.managedFields`.
    #[error("metadata.managedFields must be nil")]
    HasManagedFields,
    /// An item of the associative list at `path` has no valid key.
    #[error("{path}: element {index}: {reason}")]
    InvalidItem {
        /// The path of the list, such as `.spec.ports`.
        path: String,
        /// The position of the item in the list, from zero.
        index: usize,
        /// The reason why the item has no key.
        reason: ItemKeyError,
    },
    /// Two items of the associative list at `path` have the same key.
    #[error("{path}: duplicate entries for key {key}")]
    DuplicateKey {
        /// The path of the list, such as `.spec.ports`.
        path: String,
        /// The repeated key, such as `[name="web"]`.
        key: String,
    },
}

/// The reason why an item of an associative list cannot be identified.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ItemKeyError {
    /// An item of a set is null.
    #[error("associative list without keys has an element that's an explicit null")]
    NullInSet,
    /// An item of a set is an object or a list.
    #[error("associative list without keys has an element that's not a scalar")]
    NotAScalar,
    /// An item of a list with map keys is not an object.
    #[error("associative list with keys may not have non-map elements")]
    NotAnObject,
    /// An item lacks this key field, which has no default.
    #[error("associative list with keys has an element that omits key field {0:?} (and doesn't have default value)")]
    MissingKeyField(String),
}

/// The reason why a `metadata.managedFields` value cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManagedFieldsError {
    /// An entry's `operation` is unknown.
    #[error("operation must be `Apply` or `Update`")]
    UnknownOperation,
    /// An entry has no `apiVersion`.
    #[error("apiVersion must not be empty")]
    MissingApiVersion,
    /// An entry has this `fieldsType` instead of `FieldsV1`.
    #[error("invalid fieldsType {0:?}")]
    UnknownFieldsType(String),
    /// This key of a field set is not a path element.
    #[error("{0:?} is not a valid path element")]
    InvalidPathElement(String),
    /// A field set, or the subset under one of its keys, is not a JSON object.
    #[error("a set of fields must be an object")]
    NotAnObject,
}
