//! The errors of parsing and validating settings.

use crate::units::InvalidSettingValue;

/// A setting that must be corrected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No setting has this name.
    #[error(
        "unknown setting `{name}`{}; `hactl settings` lists them",
        .similar.map(|similar| format!(" (did you mean `{similar}`?)")).unwrap_or_default()
    )]
    Unknown {
        /// The unknown name.
        name: String,
        /// The name of a setting that may have been meant.
        similar: Option<&'static str>,
    },
    /// The value does not parse.
    #[error("{name} = {value:?}: {invalid}; write for example {}", .invalid.example)]
    Invalid {
        /// The name of the setting.
        name: &'static str,
        /// The start of the value as it was given.
        value: String,
        /// The reason why the value is invalid.
        invalid: InvalidSettingValue,
    },
    /// The value is out of range, conflicts with another setting, or may not be set or changed.
    #[error("{name} {rule}")]
    Constraint {
        /// The name of the setting.
        name: &'static str,
        /// The rest of a sentence that starts with the name.
        rule: String,
    },
    /// A field of [`Settings`](crate::Settings) has a parser that is not in [`units`](crate::units), or an invalid
    /// default.
    #[error("{0}")]
    Definition(String),
}

impl Error {
    /// Returns the name of the setting, which is empty for [`Error::Definition`].
    pub fn name(&self) -> &str {
        match self {
            Self::Unknown { name, .. } => name.as_str(),
            Self::Invalid { name, .. } | Self::Constraint { name, .. } => name,
            Self::Definition(_) => "",
        }
    }
}
