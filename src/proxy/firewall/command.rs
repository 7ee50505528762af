//! Runs the firewall's command-line tools.

use std::ffi::OsStr;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use crate::Error;

/// A reload of firewalld takes many seconds on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_MESSAGE_CHARS: usize = 300;

/// Runs `program` and returns its standard output.
///
/// # Errors
/// If it cannot be started, fails or times out. The error has the first line of its message.
pub async fn output(program: &str, arguments: &[impl AsRef<OsStr>]) -> Result<String, Error> {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.map_err(Error::context(program))?;
    let output = output.map_err(Error::context(program))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().find(|line| !line.is_empty() && !line.starts_with('#')).unwrap_or("no message");
    Err(Error::Command { program: program.to_owned(), message: message.chars().take(MAX_MESSAGE_CHARS).collect() })
}
