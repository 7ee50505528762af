//! hactl on one machine: its settings, its data directory, `init` and `join`, the systemd unit, and the process that
//! runs the roles. This is the only library that knows all roles; it corresponds to kubeadm plus the `main` functions
//! of the Kubernetes components.
//!
//! ```text
//! settings ─▶ preflight ─▶ prepare (init, join) ─▶ installation (hactl.json) ─▶ systemd ─▶ roles
//! ```
//!
//! This crate prints nothing but logs. The command line turns its results into output.
//!
//! Asynchronous entry points return boxed futures. The body of an `async fn` is compiled in the crate that awaits it,
//! which would move the code of all roles into the binary's crate.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests need no supervision or durability"))]

pub mod advertise;
pub mod cleanup;
pub mod config;
pub mod diagnostics;
pub mod docker_host;
mod error;
pub mod installation;
mod live_settings;
pub mod lock;
pub mod master_error;
pub mod nat;
mod node_report;
pub mod pod_stop;
pub mod preflight;
pub mod prepare;
pub mod process;
pub mod recovery;
mod recovery_refusal;
pub mod roles;
mod routes;
pub mod settings;
pub mod settings_check;
pub mod systemd;
pub mod uninstall;
pub mod upgrade;
mod virtual_ip;

pub use ::settings::setting;
pub use error::{AddressError, DataDirError, DockerHostError, Error, Result, SettingsError, SystemdError};
