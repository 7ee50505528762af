//! Records for the next process why this one has ended: the task that failed, or the object that a thread was
//! processing when it crashed; see [`objects::quarantine`].
//!
//! **Invariant:** only the crashing thread writes to the log, and only for a signal that it has caused itself. A power
//! cut, `kill` with any signal, systemd's watchdog and the OOM killer therefore blame no object.

use std::ffi::{CStr, CString, c_int, c_void};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use base::health::{Kind, Registry};
use base::task;
use jiff::Timestamp;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use objects::quarantine::{self, LEDGER, Ledger, Suspect, Witness};
use problem::{Code, Problem};
use tokio_util::sync::CancellationToken;

use crate::cleanup::LAST_FAILURE;
use crate::error::{Error, ErrorContextExt, Result};
use crate::systemd::watchdog;

/// The time for which the status mentions a restart.
const REPORT_TIME: Duration = Duration::from_secs(10 * 60);
/// The same for a restart by the watchdog. It has ended a fault that the status has reported already.
const WATCHDOG_REPORT_TIME: Duration = Duration::from_secs(15);
/// A hung disk must not prevent the restart.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The content of [`LAST_FAILURE`] after an abort by the watchdog.
const WATCHDOG_MARKER: &[u8] = b"WatchdogAbort";
const WATCHDOG_CAUSE: &str = "it was frozen or made no progress, and systemd's watchdog ended it";

/// A stack overflow raises SIGSEGV. A failed allocation and a panic that cannot unwind raise SIGABRT.
const FATAL_SIGNALS: [Signal; 3] = [Signal::SIGSEGV, Signal::SIGILL, Signal::SIGABRT];

static HANDLER: OnceLock<Handler> = OnceLock::new();

struct Handler {
    log_path: CString,
    failure_path: CString,
    /// The actions that were replaced, among them the runtime's report of a stack overflow.
    previous: Vec<(Signal, SigAction)>,
}

/// Quarantines the objects that have crashed this machine's hactl repeatedly, and starts to record crashes. Call it
/// once, before any role starts. Only crashes of this version and git `commit` count.
///
/// # Errors
/// Fails if the log exists but cannot be read, or if a signal handler cannot be installed.
pub(crate) fn start(data_dir: &Path, commit: &str) -> Result<()> {
    let path = data_dir.join(quarantine::CRASH_LOG);
    let log = read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let now = Timestamp::now().as_second();
    let build = format!("{}+{commit}", env!("CARGO_PKG_VERSION")).replace(char::is_whitespace, "-");
    let mut ledger = Ledger::new(build);
    ledger.set_log(Witness::Local, &log, now);
    quarantine::enforce(ledger.findings(now));
    *LEDGER.lock() = ledger;

    // A full disk must not prevent the start.
    if let Err(error) = save(&path, &log) {
        tracing::warn!(%error, "failed to update the crash log");
    }
    if quarantine::is_active() {
        tracing::warn!(
            crash_log = %path.display(),
            "objects that have crashed hactl are quarantined; `hactl cluster status` names those that still exist"
        );
    }

    let log_path = CString::new(path.as_os_str().as_bytes()).context("the data dir has an invalid name")?;
    let failure_path = data_dir.join(LAST_FAILURE);
    let failure_path = CString::new(failure_path.as_os_str().as_bytes()).context("the data dir has an invalid name")?;
    // After a stack overflow, only the alternate stack has room for a handler.
    let action = SigAction::new(SigHandler::SigAction(on_fatal_signal), SaFlags::SA_ONSTACK, SigSet::empty());
    let mut previous = Vec::new();
    for signal in FATAL_SIGNALS {
        // SAFETY: the handler calls only async-signal-safe functions.
        let replaced = unsafe { sigaction(signal, &action) }.context("cannot install the crash handler")?;
        previous.push((signal, replaced));
    }
    HANDLER.get_or_init(|| Handler { log_path, failure_path, previous });
    Ok(())
}

/// Reads the crash log. The result is empty if there is none. Blocks.
fn read(path: &Path) -> io::Result<String> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// Writes the ledger's log unless it equals `stored`. Blocks.
fn save(path: &Path, stored: &str) -> io::Result<()> {
    let log = LEDGER.lock().local_log();
    if log == stored { Ok(()) } else { base::fs::replace(path, log, 0o600) }
}

/// Forgets this machine's crashes if the operator has removed the log, and otherwise saves their changes. Blocks.
fn synchronize(path: &Path) -> io::Result<()> {
    let known = LEDGER.lock().local_log().lines().count();
    if known == 0 {
        return Ok(());
    }
    let stored = read(path)?;
    if stored.is_empty() {
        LEDGER.lock().set_log(Witness::Local, "", Timestamp::now().as_second());
    }
    // A further line is from a crash that is ending this process.
    if stored.lines().count() == known { save(path, &stored) } else { Ok(()) }
}

/// Keeps the ledger and the crash log in step, and never returns. Cancels `retry` when the quarantine of an existing
/// object has ended, unless the machine `is_master` and so has to wait for its turn.
pub(crate) async fn maintain(data_dir: PathBuf, is_master: bool, retry: CancellationToken) {
    loop {
        tokio::time::sleep(RELEASE_CHECK_INTERVAL).await;
        let path = data_dir.join(quarantine::CRASH_LOG);
        if let Err(error) = task::blocking(move || synchronize(&path)).await {
            tracing::warn!(%error, "failed to update the crash log");
            continue;
        }

        if !is_master && LEDGER.lock().needs_restart(Timestamp::now().as_second()) {
            retry.cancel();
        }
    }
}

/// Saves the error that ends this process, for [`report_restart`].
pub(crate) async fn record_failure(data_dir: &Path, error: &Error) {
    let path = data_dir.join(LAST_FAILURE);
    let cause = base::error::chain(error);
    let write = task::blocking(move || base::fs::replace(&path, cause, 0o600));

    if let Err(error) = tokio::time::timeout(RECORD_TIMEOUT, write).await.unwrap_or_else(|late| Err(late.into())) {
        tracing::warn!(%error, "failed to record why hactl ends");
    }
}

/// Raises a condition for a limited time if the last process has recorded a failure. Another restart ends it early.
///
/// # Errors
/// Fails if the record exists but cannot be read or removed.
pub(crate) async fn report_restart<K: Kind>(data_dir: PathBuf, health: Registry<K>) -> Result<()> {
    let path = data_dir.join(LAST_FAILURE);
    let cause = match tokio::fs::read(&path).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    tokio::fs::remove_file(&path).await.with_context(|| format!("cannot remove {}", path.display()))?;

    let is_watchdog = cause.starts_with(WATCHDOG_MARKER);
    let cause = String::from_utf8_lossy(if is_watchdog { WATCHDOG_CAUSE.as_bytes() } else { &cause });

    // The last process ended before its own count could be scraped.
    metrics::counter!("hactl_task_failures_total", "task" => "previous-process").increment(1);
    let health = health.about(LAST_FAILURE);
    let remedy = "Find the cause with `journalctl -u hactl` on that machine";
    health.raise(K::TASK, Problem::new(Code::TaskFailed, format!("hactl restarted because {cause}"), remedy));

    let report_time = if is_watchdog { WATCHDOG_REPORT_TIME } else { REPORT_TIME };
    tokio::time::sleep(report_time).await;
    health.clear(K::TASK);
    Ok(())
}

/// Records the crash, and passes the signal on to its previous action.
extern "C" fn on_fatal_signal(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    let Some(handler) = HANDLER.get() else { return };
    // SAFETY: the kernel passes a valid `siginfo_t` to a handler with `SA_SIGINFO`.
    let info = unsafe { &*info };
    let is_fault = info.si_code > 0;
    // SAFETY: `si_pid` is set for `SI_TKILL`, which `abort` uses.
    let is_abort = info.si_code == libc::SI_TKILL && unsafe { info.si_pid() == libc::getpid() };
    if is_fault || is_abort {
        append(&handler.log_path, Suspect::current().line());
    } else if signal == libc::SIGABRT && watchdog::is_due() {
        append(&handler.failure_path, WATCHDOG_MARKER);
    }

    // Restore all actions, or the abort that follows a stack overflow would count as a second crash.
    for (signal, action) in &handler.previous {
        // SAFETY: the action was installed before. The call cannot fail for these signals.
        let _ = unsafe { sigaction(*signal, action) };
    }
    // A fault recurs by itself when the handler returns.
    if !is_fault {
        // SAFETY: `raise` is async-signal-safe.
        unsafe { libc::raise(signal) };
    }
}

/// Appends a line to the log. A failure cannot be reported from a signal handler, and costs another crash.
fn append(path: &CStr, line: &[u8]) {
    if line.is_empty() {
        return;
    }
    // SAFETY: both pointers are valid, and both calls are async-signal-safe. The end of the process closes the file.
    unsafe {
        let file = libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_CREAT | libc::O_APPEND | libc::O_CLOEXEC, 0o600);
        libc::write(file, line.as_ptr().cast(), line.len());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use objects::quarantine::planted;

    use super::*;

    /// Makes the test the child process, which ends in the named way.
    const END_VARIABLE: &str = "CRASH_LOG_TEST_END";

    fn end_while_processing(end: &str) {
        start(Path::new("."), "commit").expect("a handler");
        let _scope = Suspect::new("uid", "owner", "tenant").enter();
        match end {
            "abort" => std::process::abort(),
            "stack overflow" => {
                planted::enable();
                planted::abort_if_marked(b"marked", "marked");
            }
            "abort of another thread" => drop(std::thread::spawn(|| std::process::abort()).join()),
            signal => {
                // Given the ID of a thread, the kernel prefers that thread for the signal.
                let script = format!("kill -{signal} {}", nix::unistd::gettid());
                Command::new("sh").args(["-c", &script]).status().expect("a shell");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_is_reported_once_and_for_a_limited_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let health = Registry::<()>::default();
        let mut changes = health.subscribe();
        record_failure(dir.path(), &Error::RoleExited).await;

        let report = tokio::spawn(report_restart(dir.path().to_owned(), health.clone()));
        changes.changed().await.expect("a condition");
        let message = health.current().get(()).expect("raised").message.clone();
        assert!(message.starts_with("hactl restarted because a role exited"), "{message}");

        report.await.expect("no panic").expect("reported");
        assert!(health.current().is_empty());
        assert!(!dir.path().join(LAST_FAILURE).exists());
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_by_the_watchdog_is_soon_no_problem() {
        let dir = tempfile::tempdir().expect("a directory");
        base::fs::replace(&dir.path().join(LAST_FAILURE), WATCHDOG_MARKER, 0o600).expect("written");

        let started = tokio::time::Instant::now();
        report_restart(dir.path().to_owned(), Registry::<()>::default()).await.expect("reported");
        assert_eq!(started.elapsed().as_secs(), WATCHDOG_REPORT_TIME.as_secs());
    }

    #[test]
    fn only_a_crash_of_the_processing_thread_is_recorded() {
        if let Ok(end) = std::env::var(END_VARIABLE) {
            return end_while_processing(&end);
        }

        for (end, signal, expected) in [
            ("abort", libc::SIGABRT, "uid owner tenant\n"),
            ("stack overflow", libc::SIGABRT, "uid owner tenant\n"),
            ("abort of another thread", libc::SIGABRT, ""),
            ("KILL", libc::SIGKILL, ""),
            ("ABRT", libc::SIGABRT, ""),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let mut child = Command::new(std::env::current_exe().expect("this program"));
            child.arg("only_a_crash_of_the_processing_thread_is_recorded").env(END_VARIABLE, end).current_dir(&dir);
            let output = child.output().expect("a child");

            assert_eq!(output.status.signal(), Some(signal), "{end}: {output:?}");
            assert_eq!(read(&dir.path().join(quarantine::CRASH_LOG)).expect("readable"), expected, "{end}");
        }
    }
}
