//! The operations of an upgrade that involve systemd, the clock or another program, behind a trait that tests replace.

use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use base::command::Command;
use futures::future::BoxFuture;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rpc::machine::{BinaryError, VersionInfo};

use super::directory::remove_file;
use crate::error::{ErrorContextExt, Result};
use crate::systemd::{self, UNIT_DIR, systemctl_within};

const SERVICE: &str = "hactl.service";
const WATCHDOG: &str = "hactl-upgrade.service";
const WATCHDOG_TEMPLATE: &str = include_str!("../../../deploy/hactl-upgrade.service");
/// The watchdog's poll interval. It is below the unit's `RestartSec`, during which systemd reports how hactl exited.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for `systemctl`. It exceeds the unit's `TimeoutStopSec`.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(45);
/// Timeout for the commands that only read, which must not delay a rollback.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LOG_LINES: usize = 20;
const MAX_LOG_LINE_BYTES: usize = 400;

/// The state of `hactl.service`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ServiceStatus {
    /// The ID of the main process; 0 if there is none.
    pub pid: u32,
    /// The binary that the unit runs, with its drop-ins applied.
    pub program: PathBuf,
    /// The number of times that the process has ended since the last restart on request.
    pub exits: u32,
    /// Whether systemd has given up starting the unit.
    pub has_failed: bool,
    /// How the process ended, as in `exit status 1`, if it is not running.
    pub exit: Option<String>,
}

/// The machine's service manager and clock. All functions but `query_version` block.
pub(super) trait UpgradeHost: Debug + Send + Sync {
    fn status(&self) -> Result<ServiceStatus>;
    /// Restarts hactl, even if it has reached the start limit. Its process is killed if it has not stopped after
    /// `stop_timeout`. Returns when the new process is launched, because its start may fail or hang.
    fn restart(&self, stop_timeout: Duration) -> Result<()>;
    /// Returns an ID that changes when the machine boots.
    fn boot(&self) -> Result<String>;
    /// Starts an orderly reboot, which the kubelet delays until its pods have stopped.
    fn reboot(&self) -> Result<()>;
    /// Returns the last lines that the latest hactl process has logged, or why they cannot be read.
    fn last_log_lines(&self) -> Vec<String>;
    /// Installs and enables the watchdog's unit, durably.
    fn install_watchdog(&self, directory: &Path) -> Result<()>;
    /// Starts the watchdog. `replace` ends a running one, which may be about to exit.
    fn start_watchdog(&self, replace: bool) -> Result<()>;
    /// Stops the watchdog and removes its unit, if there is one.
    fn remove_watchdog(&self) -> Result<()>;
    /// Waits for one poll interval, and returns the time on a monotonic clock.
    fn pause(&self) -> Duration;
    /// Runs `program version -o json`.
    fn query_version(&self, program: PathBuf) -> BoxFuture<'static, Result<VersionInfo, BinaryError>>;
}

/// The real machine.
#[derive(Debug)]
pub(super) struct SystemdHost;

impl UpgradeHost for SystemdHost {
    fn status(&self) -> Result<ServiceStatus> {
        let properties = "--property=MainPID,ExecStart,NRestarts,ActiveState,SubState,ExecMainCode,ExecMainStatus";
        Ok(parse_status(&systemctl_within(QUERY_TIMEOUT, &["show", properties, SERVICE])?))
    }

    fn restart(&self, stop_timeout: Duration) -> Result<()> {
        let old = self.status()?.pid;
        // This clears the start limit and the count of restarts.
        systemctl(&["reset-failed", SERVICE])?;
        let invocation = invocation_id(COMMAND_TIMEOUT)?;
        systemctl(&["restart", "--no-block", SERVICE])?;

        let requested = Instant::now();
        while invocation_id(COMMAND_TIMEOUT)? == invocation {
            if requested.elapsed() >= COMMAND_TIMEOUT {
                return Err("systemd has not launched it in time").context("cannot restart hactl");
            }
            if requested.elapsed() >= stop_timeout
                && self.status().is_ok_and(|status| status.pid == old)
                && let Ok(pid @ 1..) = i32::try_from(old)
            {
                // Only the main process: the guard and the dataplane are in the same unit and must keep running.
                let result = kill(Pid::from_raw(pid), Signal::SIGKILL);
                tracing::warn!(pid, ?result, "hactl did not stop in time; sent SIGKILL");
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn boot(&self) -> Result<String> {
        /// The position of `starttime` among the fields that follow the command's name; see proc_pid_stat(5).
        const START_TIME_FIELD: usize = 19;

        let read = |path: &str| std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"));
        let kernel = read("/proc/sys/kernel/random/boot_id")?;
        // A system container may have the boot ID of its host, but its reboot replaces process 1.
        let init = read("/proc/1/stat")?;
        let started = init.rsplit_once(')').and_then(|(_, fields)| fields.split_whitespace().nth(START_TIME_FIELD));
        let started = started.ok_or("it has no start time").context("cannot parse /proc/1/stat")?;
        Ok(format!("{}/{started}", kernel.trim()))
    }

    fn reboot(&self) -> Result<()> {
        systemctl(&["reboot"])
    }

    fn last_log_lines(&self) -> Vec<String> {
        // `--unit` would add the lines of the previous binary, and end with systemd's own messages.
        let log = invocation_id(QUERY_TIMEOUT).and_then(|id| {
            Command::new("journalctl", QUERY_TIMEOUT)
                .arg(format!("_SYSTEMD_INVOCATION_ID={}", id.trim()))
                .arg(format!("--lines={MAX_LOG_LINES}"))
                .args(["--output=cat", "--quiet", "--no-pager"])
                .run_blocking()
                .context("cannot read the journal")
        });
        log_excerpt(&log.unwrap_or_else(|error| base::error::chain(&error)))
    }

    fn install_watchdog(&self, directory: &Path) -> Result<()> {
        let unit = Path::new(UNIT_DIR).join(WATCHDOG);
        base::fs::replace(&unit, render_watchdog(directory), 0o644)
            .with_context(|| format!("cannot write {}", unit.display()))?;
        systemctl(&["enable", WATCHDOG])?;
        systemd::sync_enabled_units()
    }

    fn start_watchdog(&self, replace: bool) -> Result<()> {
        systemctl(&[if replace { "restart" } else { "start" }, "--no-block", WATCHDOG])
    }

    fn remove_watchdog(&self) -> Result<()> {
        let unit = Path::new(UNIT_DIR).join(WATCHDOG);
        if !unit.exists() {
            return Ok(());
        }
        systemctl(&["disable", "--now", "--no-reload", WATCHDOG])?;
        remove_file(&unit)?;
        systemctl(&["daemon-reload"])
    }

    fn pause(&self) -> Duration {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        std::thread::sleep(POLL_INTERVAL);
        ORIGIN.elapsed()
    }

    fn query_version(&self, program: PathBuf) -> BoxFuture<'static, Result<VersionInfo, BinaryError>> {
        Box::pin(async move { rpc::machine::query_version(&program).await })
    }
}

/// Returns the watchdog's unit. `directory` is beside one of the fixed paths of the binary, so it needs no quotes.
fn render_watchdog(directory: &Path) -> String {
    WATCHDOG_TEMPLATE.replace("@directory@", &directory.to_string_lossy())
}

fn systemctl(arguments: &[&str]) -> Result<()> {
    systemctl_within(COMMAND_TIMEOUT, arguments).map(drop)
}

/// Returns the ID that systemd has given to the latest start of hactl.
fn invocation_id(timeout: Duration) -> Result<String> {
    systemctl_within(timeout, &["show", "--property=InvocationID", "--value", SERVICE])
}

/// Parses the output of `systemctl show`.
fn parse_status(text: &str) -> ServiceStatus {
    let property = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let number = |name: &str| property(name).and_then(|value| value.parse::<u32>().ok()).unwrap_or_default();
    let program = property("ExecStart").and_then(|value| value.split_once("path=")?.1.split(" ;").next());
    // systemd counts a restart only when `RestartSec` has passed.
    let is_waiting = property("SubState") == Some("auto-restart");
    let status = number("ExecMainStatus");
    let signal = i32::try_from(status).ok().and_then(|number| Signal::try_from(number).ok());
    ServiceStatus {
        pid: number("MainPID"),
        program: program.unwrap_or_default().into(),
        exits: number("NRestarts").saturating_add(is_waiting.into()),
        has_failed: property("ActiveState") == Some("failed"),
        // The codes of waitid(2): exited, killed, dumped core.
        exit: match (number("ExecMainCode"), signal) {
            (0, _) => None,
            (1, _) => Some(format!("exit status {status}")),
            (_, Some(signal)) => Some(format!("signal {signal}")),
            (_, None) => Some(format!("signal {status}")),
        },
    }
}

/// Returns the last lines of a log, shortened and without control characters.
fn log_excerpt(log: &str) -> Vec<String> {
    let shorten = |line: &str| {
        let kept = line.char_indices().take_while(|(offset, _)| *offset < MAX_LOG_LINE_BYTES);
        kept.map(|(_, letter)| letter).filter(|letter| !letter.is_control()).collect()
    };
    log.lines().skip(log.lines().count().saturating_sub(MAX_LOG_LINES)).map(shorten).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_counts_exits_and_says_how_the_process_ended() {
        for (properties, exits, exit) in [
            ("NRestarts=0 SubState=running ExecMainCode=0 ExecMainStatus=0", 0, None),
            ("NRestarts=0 SubState=auto-restart ExecMainCode=1 ExecMainStatus=203", 1, Some("exit status 203")),
            ("NRestarts=1 SubState=running ExecMainCode=0 ExecMainStatus=0", 1, None),
            ("NRestarts=1 SubState=auto-restart ExecMainCode=3 ExecMainStatus=6", 2, Some("signal SIGABRT")),
        ] {
            let command = "ExecStart={ path=/usr/bin/hactl ; argv[]=/usr/bin/hactl run ; ignore_errors=no }";
            let status = parse_status(&format!("MainPID=7\n{command}\n{}\n", properties.replace(' ', "\n")));
            assert_eq!((status.pid, status.program.to_str()), (7, Some("/usr/bin/hactl")));
            assert_eq!((status.exits, status.exit.as_deref()), (exits, exit), "{properties}");
        }
    }

    #[test]
    fn a_log_excerpt_is_bounded() {
        let log = format!("{}\x1b{}\nlast", "early\n".repeat(100), "é".repeat(1000));
        let lines = log_excerpt(&log);
        assert_eq!((lines.len(), lines[18].as_str(), lines[19].as_str()), (20, "é".repeat(200).as_str(), "last"));
    }

    #[test]
    fn systemd_accepts_the_unit_of_the_watchdog() {
        let dir = tempfile::tempdir().expect("dir");
        std::os::unix::fs::symlink("/bin/sh", dir.path().join("previous")).expect("link");
        let unit = dir.path().join(WATCHDOG);
        std::fs::write(&unit, render_watchdog(dir.path())).expect("write");
        let verified = std::process::Command::new("systemd-analyze").args(["--man=no", "verify"]).arg(&unit).output();
        let output = verified.expect("systemd-analyze is installed; deploy/setup installs it");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(!stderr.contains(WATCHDOG), "{stderr}");
    }
}
