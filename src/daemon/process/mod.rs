//! The set-up of a hactl process: the runtime, privileges, logging, signals, the crash log, open files, and memory.

pub(crate) mod crash_log;
pub(crate) mod health;
pub mod log;
mod memory;
pub mod name_service;
pub mod privileges;
pub mod runtime;

use std::io::IsTerminal;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio_util::sync::CancellationToken;

use crate::error::{ErrorContextExt, Result};
use crate::settings::units::LoggingFormat;
use crate::settings::{SettingFlags, Settings};

/// Returns whether stderr is a terminal that supports ANSI escape sequences.
pub fn stderr_supports_ansi() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Returns whether text on stderr may be coloured: it is a terminal, and `NO_COLOR` is unset or empty.
pub fn stderr_supports_color() -> bool {
    stderr_supports_ansi() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Raises the soft limit on open files to the hard limit. A shell's default of 1,024 would let idle connections starve
/// all roles.
///
/// # Errors
/// Fails if the kernel rejects the limit.
pub fn raise_open_file_limit() -> Result<()> {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).context("cannot raise the limit of open files")
}

/// Cancels `shutdown` on the first SIGTERM or SIGINT, and exits the process immediately on the second.
///
/// # Errors
/// Fails if the signal handlers cannot be installed.
pub fn cancel_on_signal(shutdown: CancellationToken) -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for signals")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for signals")?;
    base::task::spawn("signals", async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        shutdown.cancel();
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        log::flush();
        std::process::exit(130);
    });
    Ok(())
}

/// Replaces this process with `hactl run`. The PID stays, so no service manager is needed. Returns only on failure.
#[expect(clippy::disallowed_methods, reason = "no child is started")]
pub(crate) fn reexec(data_dir: &Path, flags: &SettingFlags) -> Result<()> {
    // The path gives the process its name. Only the link leads to a binary that has been replaced or removed.
    let program = match std::env::current_exe() {
        Ok(path) if path.exists() => path,
        _ => PathBuf::from("/proc/self/exe"),
    };
    let mut command = std::process::Command::new(program);
    // The original arguments may be those of `hactl cluster init`.
    command.args(["run", "--data-dir"]).arg(data_dir).args(flags.arguments());
    // The descriptors from systemd are closed now, and other files will get their numbers.
    command.env_remove("LISTEN_PID");

    log::flush();
    Err(command.exec()).context("cannot restart hactl")
}

/// Sends log lines to stderr, filtered and formatted as the settings say.
pub(crate) fn init_logging(settings: &Settings) -> Result<()> {
    let filter = tracing_subscriber::EnvFilter::try_new(&settings.log).context("cannot use the setting `log`")?;
    let queue = log::start().context("cannot start the log thread")?;
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(queue).with_ansi(stderr_supports_color());
    // Internal errors would be written directly to stderr, which can block or panic in the caller.
    let builder = builder.log_internal_errors(false);
    let set = match settings.logging_format {
        LoggingFormat::Json => builder.json().try_init(),
        LoggingFormat::Text => builder.try_init(),
    };
    set.context("cannot set up logging")
}
