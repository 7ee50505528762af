//! This machine's part of `hactl cluster upgrade`: the agent that masters call, and the watchdog that replaces the
//! binary and restores it. `docs/internals/upgrades.md` describes the design.
//!
//! ```text
//!   activate ─▶ Install ─▶ Verify ─ confirm ─▶ Confirmed
//!                            │ crash, timeout      │ roll back, crash loop
//!                            └─────▶ Restore ◀─────┘
//!                                       └─▶ RolledBack
//! ```
//!
//! The agent runs in `hactl run`, of the old or the new version. The watchdog runs the previous binary in a systemd
//! unit of its own. They share only the files of one directory.
//!
//! **Invariant:** the installed path always names a complete binary, and restoring the previous one needs neither the
//! new binary, nor a master, nor free disk space.

mod agent;
mod attempt;
mod directory;
mod host;
pub(crate) mod settings_trial;
mod staging;
#[cfg(test)]
mod tests;
mod watchdog;

use std::path::Path;

pub(crate) use agent::LocalMachineAgent;

use crate::error::Result;
use directory::UpgradeDirectory;
use host::{SystemdHost, UpgradeHost};

/// Runs the watchdog until the attempt that is recorded in `directory` is confirmed or rolled back. Blocks.
///
/// # Errors
/// Fails if the record cannot be read, or the previous binary cannot be restored or started. systemd then starts the
/// watchdog again.
pub fn run_watchdog(directory: &Path) -> Result<()> {
    // If no logger can be installed, the watchdog must work without one.
    let _ =
        tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).log_internal_errors(false).try_init();
    watchdog::run(&UpgradeDirectory::at(directory.to_owned()), &SystemdHost)
}

/// Stops the watchdog and removes its unit, if there is one.
pub(crate) fn remove_watchdog() -> Result<()> {
    SystemdHost.remove_watchdog()
}

/// Stops the watchdog, and removes its unit and all files of upgrades of the installed binary `program`.
pub(crate) fn uninstall(program: &Path) -> Result<()> {
    remove_watchdog()?;
    UpgradeDirectory::beside(program).remove()
}
