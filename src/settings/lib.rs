//! The definition of every setting, and the rules for its values.
//!
//! [`Settings`] has one typed field per setting, and each has a [`Scope`]. The cluster's values are the data of the
//! ConfigMap [`NAME`] in [`NAMESPACE`], which [`ClusterSettings`] parses. Flags, variables and files are in `daemon`.
//!
//! **Invariant:** a value has the same text in a flag, in a file and in the ConfigMap, and one parser.

mod catalog;
mod cluster;
mod error;
mod fields;
mod memory;
pub mod network;
mod pod_security;
mod rules;
pub mod units;

pub use catalog::{Scope, SettingDefinition, definition_of_field, definitions, find};
pub use cluster::{ClusterSettings, NAME, NAMESPACE, with_restart_texts};
pub use error::Error;
pub use fields::Settings;
pub use memory::MemoryLimits;
pub use pod_security::PodSecurityLevel;
