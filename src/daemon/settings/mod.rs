//! The settings of a machine. Each field of [`Settings`] is a flag of `hactl run`, `init` and `join`, a `HACTL_…`
//! environment variable, a key of `/etc/hactl/hactl.yaml` and a row of `docs/reference/settings.md`.
//!
//! Precedence: flag, environment variable, file, the value that `init` or `join` recorded in the data directory, the
//! cluster's default, the built-in default. For a setting of [`Scope::Cluster`], the machine's sources only seed a
//! cluster that has no settings yet. The layers are merged as text, and the result is parsed into the struct.
//!
//! **Invariant:** an unknown or invalid setting prevents startup, and the error names its flag, variable or line. No
//! value is silently replaced.

mod file;
#[cfg(test)]
mod page;
mod resolve;
mod template;
#[cfg(test)]
mod tests;

pub use ::settings::{ClusterSettings, Scope, SettingDefinition, Settings, definitions, find, units};
pub use file::{DEFAULT_CONFIG_FILE, DEFAULT_MANIFESTS_DIR};
pub use resolve::{Conflict, ResolvedSettings, SettingFlags};
pub use template::create_default_files;
