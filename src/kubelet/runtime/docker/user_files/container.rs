//! Checks the user files of a container that starts or runs, and ends a `runc init` that hangs on them.
//!
//! **Invariant:** only a dedicated thread enters a container's mount namespace, and it exits after its check.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::path::Path;
use std::sync::{Arc, Once};
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{Descriptors, Reader, UserFileError, check_root};
use crate::runtime::docker::{DockerRuntime, REQUEST_TIMEOUT_SECONDS, cgroup};
use crate::runtime::processes::{self, is_in_container};
use crate::runtime::{Error, Result};
use crate::util::blocking;

/// Interval at which a start that has not completed is examined.
const START_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What precedes each exec in one container.
#[derive(Default)]
struct ExecGate {
    /// Held during a check, so that a volume that hangs takes only one thread.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The IDs of the execs whose commands did not start in time.
    overdue: BTreeSet<String>,
}

/// The gates of the containers that have had an exec, by container ID.
#[derive(Default)]
pub struct ExecGates(Mutex<BTreeMap<String, ExecGate>>);

impl ExecGates {
    /// Rejects further execs in the container `id` for as long as Docker is starting `exec`.
    pub fn record_overdue(&self, id: &str, exec: &str) {
        self.with(id, |gate| gate.overdue.insert(exec.to_owned()));
    }

    /// Drops the gates of all containers that are not in `ids`.
    pub fn retain(&self, ids: &[String]) {
        self.0.lock().retain(|id, _| ids.contains(id));
    }

    fn with<T>(&self, id: &str, call: impl FnOnce(&mut ExecGate) -> T) -> T {
        call(self.0.lock().entry(id.to_owned()).or_default())
    }
}

impl DockerRuntime {
    /// Checks that Docker can safely run a command in the container.
    ///
    /// # Errors
    /// `Unavailable` if it cannot. As when a command does not start for another reason, a probe then has no result.
    pub(in crate::runtime::docker) async fn check_exec(&self, id: &str) -> Result<()> {
        let check = async {
            self.check_overdue_execs(id).await?;
            self.check_container(id).await
        };
        let result = tokio::time::timeout(Duration::from_secs(REQUEST_TIMEOUT_SECONDS), check).await;
        result.map_err(|_| cannot_exec("Docker or one of the container's volumes does not respond"))?
    }

    async fn check_overdue_execs(&self, id: &str) -> Result<()> {
        for exec in self.exec_gates.with(id, |gate| gate.overdue.clone()) {
            let is_starting = match self.client().await?.inspect_exec(&exec).await.map_err(|e| self.error(e)) {
                Ok(inspected) => inspected.running == Some(true) && inspected.pid.unwrap_or(0) == 0,
                Err(Error::NotFound(_)) => false,
                Err(error) => return Err(error),
            };
            if is_starting {
                return Err(cannot_exec("Docker is still starting an earlier one"));
            }
            self.exec_gates.with(id, |gate| gate.overdue.remove(&exec));
        }
        Ok(())
    }

    async fn check_container(&self, id: &str) -> Result<()> {
        let turn = self.exec_gates.with(id, |gate| gate.turn.clone()).lock_owned().await;
        let (pid, id) = self.main_process(self.client().await?, id).await?;

        let (sender, result) = oneshot::channel();
        let check = move || {
            let _turn = turn;
            // The caller may have timed out.
            drop(sender.send(check_inside(pid, &id)));
        };
        std::thread::Builder::new().name("user-files".to_owned()).spawn(check).map_err(cannot_exec)?;
        result.await.map_err(cannot_exec)?
    }
}

fn cannot_exec(cause: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("cannot run a command in the container: {cause}"))
}

/// Checks the files of the container whose main process is `pid`. It moves the calling thread into that container.
fn check_inside(pid: i32, id: &str) -> Result<()> {
    static WARNING: Once = Once::new();

    let descriptors = Descriptors::open().map_err(cannot_exec)?;
    let entered = enter(pid, id);
    if entered.is_err() && (pid == 0 || processes::state(pid) == Some('Z')) {
        return Err(Error::Conflict("the container has exited".to_owned()));
    }
    let _root = match entered {
        Ok(root) => root,
        // The process has ended, which Docker reports, or this one cannot see it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            WARNING.call_once(|| tracing::warn!(%error, "cannot check /etc/passwd and /etc/group before an exec"));
            return Ok(());
        }
    };

    let error = |error: UserFileError| cannot_exec(format!("its {error}"));
    check_root(Path::new("."), Reader::Dockerd(&descriptors)).map_err(error)?;
    check_root(Path::new("/"), Reader::RuncInit).map_err(error)
}

/// Makes `/` the container's root directory for this thread, and `.` the same without the mounts on it. Returns the
/// descriptor that keeps the latter mounted.
fn enter(pid: i32, id: &str) -> io::Result<OwnedFd> {
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    if !is_in_container(pid, id) {
        return Err(io::ErrorKind::NotFound.into());
    }
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)?;

    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    // SAFETY: the path is a valid C string, which the call only reads.
    let descriptor = unsafe { libc::syscall(libc::SYS_open_tree, libc::AT_FDCWD, c"/".as_ptr(), flags) };
    if descriptor < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    let root = unsafe { OwnedFd::from_raw_fd(descriptor as RawFd) };
    rustix::process::fchdir(&root)?;
    Ok(root)
}

/// Waits for the call that starts the container `id`, and makes it fail if a mount has replaced one of the files with
/// something that blocks. A start that is only slow is left alone.
///
/// # Errors
/// Returns the call's error, or `Rejected` with the name of that file.
pub async fn watch_start(id: &str, start: impl Future<Output = Result<()>>) -> Result<()> {
    let watch = async {
        loop {
            tokio::time::sleep(START_CHECK_INTERVAL).await;
            let container = id.to_owned();
            if let Ok(Some(error)) = blocking::call(move || find_blocking_file(&container)).await {
                return error;
            }
        }
    };
    let mut start = std::pin::pin!(start);
    let error = tokio::select! {
        biased;
        result = &mut start => return result,
        error = watch => error,
    };

    kill_runc_init(id).await;
    start.await.map_err(|_| Error::Rejected(format!("the container's {error}")))
}

fn find_blocking_file(id: &str) -> Option<UserFileError> {
    let check = |pid| check_root(Path::new(&format!("/proc/{pid}/root")), Reader::RuncInit).err();
    runc_inits(id).into_iter().find_map(check)
}

/// Kills the processes with which runc enters a container, which fails their start or exec and frees Docker's lock.
pub async fn kill_runc_init(id: &str) {
    let container = id.to_owned();
    match blocking::call(move || processes::kill_all(&runc_inits(&container))).await.map_err(io::Error::other).flatten()
    {
        Ok(0) => {}
        Ok(_) => tracing::warn!(id, "killed a runc init that hung in a container"),
        Err(error) => tracing::warn!(id, %error, "failed to kill a runc init that hung in a container"),
    }
}

/// Returns the container's processes that are still runc, except those that wait for storage. Blocks.
fn runc_inits(id: &str) -> Vec<i32> {
    let mut pids = cgroup::pids(id).unwrap_or_else(|| processes::find(&[id.to_owned()]));
    pids.retain(|pid| processes::name(*pid).starts_with("runc:[") && processes::state(*pid) != Some('D'));
    pids
}
