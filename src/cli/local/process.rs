//! Background processes of a local cluster. Each runs in its own session and is recorded with its start time. It is
//! signalled only if the start time still matches, so a reused PID never receives a signal meant for another process.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

/// Name of the file that receives a background process's stdout and stderr.
pub const LOG: &str = "hactl.log";
const FILE: &str = "process.json";
/// Time that a process gets to exit after SIGTERM before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of bytes at the end of a process's log that are read for an error message.
const TAIL_BYTES: u64 = 16 * 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PidFileRecord {
    pid: i32,
    /// Field 22 of `/proc/<pid>/stat`: clock ticks from boot to the process's start.
    started: u64,
}

/// Handle of a local cluster's background process, whose PID record and log are in one directory.
pub struct BackgroundProcess {
    dir: PathBuf,
}

impl BackgroundProcess {
    /// Creates a handle for the process whose files are in `dir`, without starting it.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    /// Returns the PID if the process is running.
    pub fn pid(&self) -> Option<i32> {
        let text = std::fs::read(self.dir.join(FILE)).ok()?;
        let record: PidFileRecord = serde_json::from_slice(&text).ok()?;
        let started = start_time(record.pid)?;
        (started == record.started && daemon::lock::is_process_running(record.pid)).then_some(record.pid)
    }

    /// Returns whether the process is known to run another file than this program, such as an earlier build.
    pub fn runs_another_binary(&self) -> bool {
        let Some(pid) = self.pid() else { return false };
        match (std::fs::metadata(format!("/proc/{pid}/exe")), std::fs::metadata("/proc/self/exe")) {
            (Ok(its), Ok(own)) => its.dev() != own.dev() || its.ino() != own.ino(),
            // The process has just ended, or belongs to another user.
            _ => false,
        }
    }

    /// Starts the current executable with `arguments` in the background, unless the process already runs. Returns the
    /// PID.
    #[expect(
        clippy::disallowed_methods,
        reason = "the child outlives this program, and its record need not outlive a boot"
    )]
    pub fn start(&self, arguments: &[&std::ffi::OsStr]) -> Result<i32> {
        if let Some(pid) = self.pid() {
            return Ok(pid);
        }
        std::fs::create_dir_all(&self.dir).with_context(|| format!("cannot create {}", self.dir.display()))?;
        let log = self.log_file()?;
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // SAFETY: setsid is async-signal-safe and touches no memory of the parent.
        unsafe {
            command.pre_exec(|| {
                nix::unistd::setsid()?;
                Ok(())
            });
        }
        let child = command.spawn().context("cannot start a background process")?;
        let pid = child.id() as i32;
        let started = start_time(pid).with_context(|| format!("process {pid} exited immediately"))?;
        let text = serde_json::to_vec(&PidFileRecord { pid, started })?;
        std::fs::write(self.dir.join(FILE), text)?;
        // Reaps the child should it end while this program still runs, so that it does not stay as a zombie.
        std::thread::spawn(move || {
            let mut child = child;
            let _ = child.wait();
        });
        Ok(pid)
    }

    /// Returns the path of the process's log file.
    pub fn log(&self) -> PathBuf {
        self.dir.join(LOG)
    }

    /// Returns the current size of the log in bytes, for use with [`Self::last_error`].
    pub fn log_length(&self) -> u64 {
        std::fs::metadata(self.log()).map_or(0, |metadata| metadata.len())
    }

    /// Returns the last error that the process logged after byte offset `since`, or else its last line.
    pub fn last_error(&self, since: u64) -> String {
        let output = tail_bytes(&self.log(), self.log_length().saturating_sub(since).min(TAIL_BYTES));
        let lines = || output.lines().map(str::trim).filter(|line| !line.is_empty());
        let error = lines().filter_map(|line| line.strip_prefix("error: ")).next_back();
        error.or_else(|| lines().next_back()).unwrap_or("no log output").to_owned()
    }

    fn log_file(&self) -> Result<File> {
        let path = self.log();
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Sends SIGKILL and waits until the process is gone. Returns `false` if it was not running.
    pub fn kill(&self) -> Result<bool> {
        self.signal(Signal::SIGKILL)
    }

    /// Sends SIGTERM, and SIGKILL if the process does not exit in time. Returns `false` if it was not running.
    pub fn stop(&self) -> Result<bool> {
        let Some(pid) = self.pid() else { return Ok(false) };
        send(pid, Signal::SIGTERM)?;
        if !self.wait_for_exit(STOP_TIMEOUT) {
            self.signal(Signal::SIGKILL)?;
        }
        Ok(true)
    }

    /// Sends SIGTERM without waiting, so that several processes can shut down concurrently.
    pub fn terminate(&self) -> Result<bool> {
        let Some(pid) = self.pid() else { return Ok(false) };
        send(pid, Signal::SIGTERM)?;
        Ok(true)
    }

    fn signal(&self, signal: Signal) -> Result<bool> {
        let Some(pid) = self.pid() else { return Ok(false) };
        send(pid, signal)?;
        if !self.wait_for_exit(STOP_TIMEOUT) {
            bail!("process {pid} does not exit; check `cat /proc/{pid}/stack`");
        }
        Ok(true)
    }

    fn wait_for_exit(&self, limit: Duration) -> bool {
        let since = Instant::now();
        while self.pid().is_some() {
            if since.elapsed() > limit {
                return false;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        true
    }

    /// Returns the last `lines` lines of the process's log, formatted for an error message.
    pub fn tail(&self, lines: usize) -> String {
        let path = self.dir.join(LOG);
        let text = tail_bytes(&path, TAIL_BYTES);
        let all: Vec<&str> = text.lines().collect();
        let tail = &all[all.len().saturating_sub(lines)..];
        format!("the end of {}:\n  {}", path.display(), tail.join("\n  "))
    }
}

fn tail_bytes(path: &Path, max_bytes: u64) -> String {
    use std::io::{Read, Seek, SeekFrom};
    let mut bytes = Vec::new();
    if let Ok(mut file) = File::open(path) {
        let length = file.metadata().map(|meta| meta.len()).unwrap_or(0);
        if file.seek(SeekFrom::Start(length.saturating_sub(max_bytes))).is_ok() {
            // A tail that cannot be read only makes the message shorter.
            let _ = file.read_to_end(&mut bytes);
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn send(pid: i32, signal: Signal) -> Result<()> {
    match kill(Pid::from_raw(pid), signal) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot signal process {pid}; it belongs to another user")),
    }
}

/// Returns the start time of a process from `/proc/<pid>/stat`.
fn start_time(pid: i32) -> Option<u64> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The second field is the command in parentheses and may hold spaces; the rest begins behind the last of them.
    let rest = text.rsplit_once(')')?.1;
    rest.split_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_pid_is_not_ours() {
        let dir = tempfile::tempdir().expect("dir");
        let me = std::process::id() as i32;
        let started = start_time(me).expect("own stat");
        for (started, expected) in [(started, Some(me)), (started + 1, None)] {
            let text = serde_json::to_vec(&PidFileRecord { pid: me, started }).expect("json");
            std::fs::write(dir.path().join(FILE), text).expect("write");
            assert_eq!(BackgroundProcess::new(dir.path()).pid(), expected);
        }
    }

    #[test]
    fn the_last_error_since_the_start_is_reported() {
        let dir = tempfile::tempdir().expect("dir");
        let process = BackgroundProcess::new(dir.path());
        assert_eq!(process.last_error(0), "no log output");
        let before = "INFO started\nerror: of long ago\n";
        for (output, expected) in [
            ("INFO started\nerror: the port is taken\n", "the port is taken"),
            ("error: first\nerror: second\nWARN a task was left\n", "second"),
            ("INFO started\nINFO stopped\n\n", "INFO stopped"),
            ("", "no log output"),
        ] {
            std::fs::write(process.log(), format!("{before}{output}")).expect("write");
            assert_eq!(process.last_error(before.len() as u64), expected);
        }
    }
}
