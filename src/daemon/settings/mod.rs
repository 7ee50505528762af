//! The settings of a machine. Each field of [`Settings`] is a flag of `hactl run`, `init` and `join`, a `HACTL_…`
//! environment variable, a key of `/etc/hactl/hactl.yaml` and a row of `docs/reference/settings.md`.
//!
//! Precedence: flag, environment variable, file, the value that `init` or `join` recorded in the data directory,
//! default. The layers are merged as text, because that is how `hactl.json` records them and how masters pass them to
//! joining machines. The result is parsed once, into the struct.
//!
//! **Invariant:** an unknown or invalid setting prevents startup, and the error names its flag, variable or line. No
//! value is silently replaced.

mod catalog;
mod error;
mod fields;
mod file;
#[cfg(test)]
mod page;
mod resolve;
mod template;
#[cfg(test)]
mod tests;
pub mod units;

pub use catalog::{SettingDefinition, definition_of_field, definitions, find};
pub use error::SettingsError;
pub use fields::Settings;
pub use file::{DEFAULT_CONFIG_FILE, DEFAULT_MANIFESTS_DIR};
pub use resolve::{ResolvedSettings, SettingFlags};
pub use template::create_default_files;
