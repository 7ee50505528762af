//! Runs the firewall's command-line tools.

use std::ffi::OsStr;
use std::time::Duration;

use base::command::Command;

use crate::Error;

/// A reload of firewalld takes many seconds on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `program` and returns its standard output.
///
/// # Errors
/// If it cannot be started, fails or times out.
pub async fn output(program: &str, arguments: &[impl AsRef<OsStr>]) -> Result<String, Error> {
    let command = Command::new(program, TIMEOUT).args(arguments);
    Ok(command.run().await?)
}
