//! The errors of reading and validating settings.

use std::path::PathBuf;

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
    /// The setting is unknown, or its value is invalid or conflicts with another.
    #[error("{origin}: {error}")]
    Invalid {
        /// The flag, the variable or the `file:line` that set the value.
        origin: String,
        /// What is wrong.
        error: ::settings::Error,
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
}
