//! `hactl dataplane`: the process that serves a node's DNS, API forwarder, node ports and floating addresses, and
//! supervises the edge process. It outlives `hactl run`, so that a restart, an upgrade or a crash of that process is
//! invisible to pods and their clients.
//!
//! ```text
//!   hactl run (supervisor)                                   hactl dataplane (server)
//!     at its start    ◀── listening sockets, Snapshot ──       the running one, at <data dir>/proxy/dataplane.sock
//!     if necessary    ─── listening sockets, Snapshot ─▶       a new one, which takes that path over; the old one drains
//!     then            ─── Update ─▶        ◀── Report ──       on every change or new suspects, and once a second
//! ```
//!
//! The server keeps the whole view, also the policies that it does not use: the checkpoint on disk lags behind the
//! kernel's rules, so a restarted supervisor continues from the server's copy.
//!
//! Not here: the feed, nftables and routes, which stay in `hactl run`.
//!
//! **Invariant:** the listening sockets stay open for as long as the server, the supervisor or systemd's file
//! descriptor store exists. The ports in the kernel's rules therefore stay valid, and a client waits in the socket's
//! queue instead of being refused.

mod listeners;
mod log;
pub(crate) mod protocol;
mod server;
pub(crate) mod supervisor;
pub(crate) mod systemd;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::task::blocking;
use futures::future::BoxFuture;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::net::UnixStream;
use tokio::time::Instant;

use crate::Error;
pub use server::run;

/// The name of the control socket in `<data dir>/proxy`, a directory that only its owner can enter.
const SOCKET_NAME: &str = "dataplane.sock";
/// How long [`stop`] and [`kill`] wait after each signal.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

fn socket_path(data_dir: &Path) -> PathBuf {
    data_dir.join("proxy").join(SOCKET_NAME)
}

/// Calls `action` with a path to `name` that fits into a socket address (108 bytes), however long the data dir's path
/// is. Blocks.
fn with_short_path<T>(data_dir: &Path, name: &str, action: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let directory = File::open(data_dir.join("proxy"))?;
    action(Path::new(&format!("/proc/self/fd/{}/{name}", directory.as_raw_fd())))
}

/// Connects to the running server and returns its pid, if it is visible from this pid namespace. `None`: no server
/// runs.
async fn connect(data_dir: &Path) -> io::Result<Option<(UnixStream, Option<Pid>)>> {
    let data_dir = data_dir.to_owned();
    let connected = blocking(move || {
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM.nonblocking(), None)?;
        with_short_path(&data_dir, SOCKET_NAME, |path| socket.connect(&socket2::SockAddr::unix(path)?))?;
        io::Result::Ok(std::os::fd::OwnedFd::from(socket))
    });
    let stream = match connected.await {
        Ok(socket) => UnixStream::from_std(socket.into())?,
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let pid = stream.peer_cred()?.pid().filter(|pid| *pid > 0).map(Pid::from_raw);
    Ok(Some((stream, pid)))
}

/// Stops the dataplane process of a node whose `hactl run` has ended. It hands its floating addresses to other nodes
/// first.
///
/// # Errors
/// When the process cannot be reached or signalled, or does not exit.
pub async fn stop(data_dir: &Path) -> Result<(), Error> {
    terminate(data_dir, &[Signal::SIGTERM, Signal::SIGKILL])
        .await
        .map_err(Error::context("failed to stop the dataplane"))
}

/// Kills the dataplane process of a node without notice, as a power failure would.
///
/// # Errors
/// When the process cannot be reached or signalled, or does not exit.
pub fn kill(data_dir: &Path) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        terminate(data_dir, &[Signal::SIGKILL]).await.map_err(Error::context("failed to kill the dataplane"))
    })
}

async fn terminate(data_dir: &Path, signals: &[Signal]) -> io::Result<()> {
    let pid = connect(data_dir).await?.and_then(|(_, pid)| pid);
    // Servers that still drain after an upgrade, or that run in another pid namespace, exit when they see this.
    match tokio::fs::remove_file(socket_path(data_dir)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    match pid {
        Some(pid) => signal_until_exit(pid, signals).await,
        None => Ok(()),
    }
}

/// Sends one signal after the other until the process has exited.
async fn signal_until_exit(pid: Pid, signals: &[Signal]) -> io::Result<()> {
    for signal in signals {
        send_signal(pid, *signal)?;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while Instant::now() < deadline {
            if has_exited(pid).await {
                return Ok(());
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }
    Err(io::Error::other(format!("process {pid} does not exit")))
}

/// Returns true once the process has closed its sockets, which it does with its last thread. It may stay a zombie,
/// because nothing reaps orphans in some containers.
async fn has_exited(pid: Pid) -> bool {
    let status = tokio::fs::read_to_string(format!("/proc/{pid}/status")).await.ok();
    status.is_none_or(|status| status.contains("State:\tZ") && status.contains("Threads:\t1\n"))
}

/// A process that has already exited is not an error.
fn send_signal(pid: Pid, signal: Signal) -> io::Result<()> {
    match nix::sys::signal::kill(pid, signal) {
        Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
