//! Removes hactl's systemd units from a machine. [`crate::cleanup`] empties the data directory.

use std::path::Path;

use crate::error::Result;
use crate::{systemd, upgrade};

/// Stops and removes the unit of this data directory, if there is one, and the files of its upgrades.
///
/// # Errors
/// Fails if the unit file cannot be accessed, or `systemctl` fails.
pub fn remove_unit(data_dir: &Path) -> Result<()> {
    let Some(program) = systemd::installed_program(data_dir)? else { return Ok(()) };
    // The watchdog of an upgrade would start hactl again, and a running hactl may install another watchdog.
    upgrade::remove_watchdog()?;
    systemd::disable()?;
    upgrade::uninstall(&program)?;
    systemd::remove_files()
}
