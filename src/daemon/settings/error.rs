//! The errors of reading and validating settings.

use std::path::PathBuf;

use super::units::InvalidSettingValue;

/// A setting that must be corrected. `origin` is the flag, the variable or the `file:line` that set it.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// The settings file cannot be read.
    #[error("cannot read the settings file {}", .path.display())]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The settings file is not valid YAML, or not a mapping.
    #[error("{file} is not a YAML mapping of settings to values")]
    Malformed {
        /// The path of the file.
        file: String,
        /// The underlying error.
        source: serde_yaml::Error,
    },
    /// The settings file has a key that is no setting.
    #[error(
        "{origin}: unknown setting `{name}`{}; docs/reference/settings.md lists them",
        .similar.map(|similar| format!(" (did you mean `{similar}`?)")).unwrap_or_default()
    )]
    Unknown {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The unknown key.
        name: String,
        /// The name of a setting that may have been meant.
        similar: Option<&'static str>,
    },
    /// An older or a newer hactl has recorded this setting in the data directory.
    #[error(
        "hactl.json in the data dir records the setting `{0}`, which this version does not have; run the version that \
         recorded it, or remove it from `settings` in that file to continue without it"
    )]
    UnknownRecorded(String),
    /// The YAML value is not of the `expected` shape.
    #[error("{origin}: {name} must be {expected}")]
    WrongShape {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The name of the setting.
        name: String,
        /// The shape that the value must have.
        expected: &'static str,
    },
    /// The value does not parse.
    #[error("{origin}: {name} = {value:?}: {invalid}; write for example {}", .invalid.example)]
    Invalid {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The name of the setting.
        name: &'static str,
        /// The value as it was given.
        value: String,
        /// The reason why the value is invalid.
        invalid: InvalidSettingValue,
    },
    /// A field of [`Settings`](super::Settings) has a parser that is not in [`units`](super::units), or an invalid
    /// default.
    #[error(transparent)]
    Definition(#[from] clap::Error),
    /// The value is out of range, or conflicts with another setting, as `rule` describes.
    #[error("{origin}: {rule}")]
    Constraint {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The violated constraint, as a sentence.
        rule: String,
    },
    /// The value differs from the one that `init` `fixed` for the whole cluster.
    #[error(
        "{origin}: {name} = {value}, but `hactl cluster init` fixed it at {fixed} for this whole cluster, and its \
         addresses are in use: remove the setting there. Only a new cluster can use another value"
    )]
    Immutable {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// The name of the setting.
        name: &'static str,
        /// The value as it was given.
        value: String,
        /// The cluster's value.
        fixed: String,
    },
    /// The value differs from the one that is `fixed` in the snapshot being restored.
    #[error("--{name} {value}: the snapshot's cluster has {fixed}, which cannot be changed; leave it out")]
    ImmutableInSnapshot {
        /// The name of the setting.
        name: &'static str,
        /// The value as it was given.
        value: String,
        /// The cluster's value.
        fixed: String,
    },
}
