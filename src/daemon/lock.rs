//! The lock on a data directory, which `hactl run` and the offline commands hold, and stopping the process that holds
//! it.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use nix::fcntl::{Flock, FlockArg};

use crate::error::{DataDirError, Error, ErrorContextExt, Result};

/// Time that the roles get to drain after a signal before they are aborted.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The kubelet stops after the other roles, and only has to write its checkpoint.
pub(crate) const KUBELET_STOP_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Locks the data directory for this process and writes its PID to the lock file. Retries briefly, because a process
/// that was just killed may still hold the lock.
///
/// # Errors
/// Fails if another process holds the lock, or the file cannot be written.
pub fn lock_data_dir(data_dir: &Path) -> Result<Flock<File>> {
    let since = std::time::Instant::now();
    loop {
        match try_lock(data_dir) {
            Err(_) if since.elapsed() < LOCK_TIMEOUT => std::thread::sleep(Duration::from_millis(20)),
            locked => return locked,
        }
    }
}

fn try_lock(data_dir: &Path) -> Result<Flock<File>> {
    use std::io::Write;
    let path = data_dir.join("lock");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let is_denied = file.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied);
    let hint = if is_denied { "are you root?" } else { "check its disk with `df` and `dmesg`" };
    let file = file.with_context(|| format!("cannot write to {}; {hint}", data_dir.display()))?;
    let mut lock = match Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| error) {
        Err(nix::errno::Errno::EWOULDBLOCK) => return Err(DataDirError::Locked(data_dir.to_owned()).into()),
        locked => locked.with_context(|| format!("cannot lock {}", path.display()))?,
    };
    let written = lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id()));
    written.with_context(|| format!("cannot write {}", path.display()))?;
    Ok(lock)
}

/// Returns whether a process holds the lock on this data directory.
///
/// # Errors
/// Fails if the lock cannot be tested, for example without permission.
pub fn is_daemon_running(data_dir: &Path) -> Result<bool> {
    if !data_dir.join("lock").exists() {
        return Ok(false);
    }
    match lock_data_dir(data_dir) {
        Ok(_) => Ok(false),
        Err(Error::DataDir(DataDirError::Locked(_))) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Checks that the daemon on this data directory can be stopped without killing the calling process.
///
/// # Errors
/// Fails if the daemon is PID 1 of the container that this command runs in.
pub fn reject_container_init(data_dir: &Path) -> Result<()> {
    if lock_holder_pid(data_dir) == Some(1) {
        return Err(DataDirError::LockedByContainerInit(data_dir.to_owned()).into());
    }
    Ok(())
}

/// Returns the PID recorded in the data directory's lock file.
fn lock_holder_pid(data_dir: &Path) -> Option<i32> {
    std::fs::read_to_string(data_dir.join("lock")).ok().and_then(|text| text.parse().ok())
}

/// Returns whether a thread of the process still runs. The main thread can exit before the others, which then hold the
/// ports and locks.
pub fn is_process_running(pid: i32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return false };
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    !field("State:").starts_with(['Z', 'X']) || !matches!(field("Threads:"), "0" | "1")
}

/// Stops the daemon that runs on this data directory, if any. The lock holder is alive, so the recorded PID cannot have
/// been reused.
///
/// # Errors
/// Fails if the process cannot be signalled or does not exit in time.
pub fn stop_daemon(data_dir: &Path) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let since = std::time::Instant::now();
        let mut signalled = None;
        while data_dir.exists() {
            match try_lock(data_dir) {
                // The daemon releases the lock shortly before it exits.
                Ok(_) if !signalled.is_some_and(is_process_running) => break,
                Ok(_) | Err(Error::DataDir(DataDirError::Locked(_))) => {}
                Err(error) => return Err(error),
            }
            if signalled.is_none()
                && let Some(pid) = lock_holder_pid(data_dir)
            {
                signalled = Some(pid);
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM)
                    .with_context(|| format!("cannot stop process {pid}; are you root?"))?;
            }
            if since.elapsed() > DRAIN_TIMEOUT + KUBELET_STOP_TIMEOUT + Duration::from_secs(8) {
                return Err(DataDirError::StopTimeout(data_dir.to_owned()).into());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    })
}
