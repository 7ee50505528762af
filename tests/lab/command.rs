//! Runs commands and waits for conditions, always with a timeout.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

/// Timeout for a command that has none of its own.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(360);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limit of the pause after a check that takes long, which usually starts processes.
const MAX_SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls `check` until it succeeds, and returns its value. A slow check is repeated less often.
///
/// # Errors
/// The last error of `check`, after `timeout`.
pub fn wait_for<T>(what: &str, timeout: Duration, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    let since = Instant::now();
    loop {
        let began = Instant::now();
        match check() {
            Ok(value) => return Ok(value),
            Err(error) if since.elapsed() > timeout => {
                return Err(error.context(format!("not within {timeout:?}: {what}")));
            }
            Err(_) => {
                let min_pause = (since.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
                std::thread::sleep((began.elapsed() * 3).clamp(min_pause, MAX_SLOW_POLL_INTERVAL));
            }
        }
    }
}

/// Runs a command without input, and returns its trimmed standard output.
///
/// # Errors
/// When it cannot start, fails or takes more than six minutes. The error contains its output.
pub fn run(command: &mut Command) -> Result<String> {
    run_within(command, COMMAND_TIMEOUT).with_context(|| format!("failed to run {command:?}"))
}

/// Like [`run`], but leaves it to the caller to name the command in the error.
pub(crate) fn run_within(command: &mut Command, timeout: Duration) -> Result<String> {
    let output = output(command, timeout)?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{}: {}{stdout}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(stdout.trim().to_owned())
}

/// Runs a command to its end. It is killed after `timeout`, and when this process is killed.
pub(crate) fn output(command: &mut Command, timeout: Duration) -> Result<Output> {
    // Files instead of pipes, which a background process of the command would keep open.
    let stdout = tempfile::tempfile()?;
    let stderr = tempfile::tempfile()?;
    // SAFETY: prctl(2) is async-signal-safe.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)) };
    let mut child = command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?).spawn()?;

    let status = wait_for("the command exits", timeout, || child.try_wait()?.context("it still runs"));
    if status.is_err() {
        // Do not wait for it: a process on a stalled disk outlives SIGKILL.
        child.kill()?;
    }
    Ok(Output { status: status?, stdout: contents(stdout)?, stderr: contents(stderr)? })
}

fn contents(mut file: File) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Quotes a text as one shell word.
pub fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_quoted_for_the_shell() {
        assert_eq!(shell_quote("a b"), "'a b'");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
    }
}
