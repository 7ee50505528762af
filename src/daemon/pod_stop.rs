//! Stops the pods of a machine that leaves its cluster, before its Node is deleted. `hactl cluster leave` asks the
//! daemon for the kubelet's [`PlannedStop`] through a socket in the data directory.
//!
//! ```text
//!   hactl cluster leave ── connects, again and again ──▶ hactl run ─▶ PlannedStop::request
//!                       ◀── whether the pods have stopped ──
//! ```
//! **Invariant:** the pods stay stopped only while the requests continue, so a command that fails or is interrupted
//! has nothing to undo.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::LocalBoxFuture;
use kubelet::{AssignedPods, PlannedStop};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

use crate::cleanup::STOP_SOCKET;
use crate::error::{Error, ErrorContextExt, Result};
use crate::installation::{Installation, InstalledNodeConfig};
use crate::lock;

const REQUEST_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for one request. The pods would run again if requests paused for twice as long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of pods that an error names.
const MAX_NAMED_PODS: usize = 3;

/// The socket's folder, through which its path fits into a socket address however long the data dir's path is.
struct SocketDir(File);

impl SocketDir {
    fn open(data_dir: &Path) -> io::Result<Self> {
        File::open(data_dir.join(STOP_SOCKET).with_file_name("")).map(Self)
    }

    /// Returns a path that is valid as long as this value exists.
    fn socket(&self) -> PathBuf {
        let name = Path::new(STOP_SOCKET).file_name().unwrap_or_default();
        Path::new("/proc/self/fd").join(self.0.as_raw_fd().to_string()).join(name)
    }
}

/// Passes each request of this process's user on to the kubelet, once that has `started`. Returns only on failure.
pub(crate) async fn serve(data_dir: PathBuf, planned: PlannedStop, started: CancellationToken) -> io::Result<()> {
    started.cancelled().await;
    let listener = UnixListener::from_std(base::task::blocking(move || bind(&data_dir)).await?)?;
    loop {
        let (stream, _) = listener.accept().await?;
        if let Err(error) = respond(stream, &planned).await {
            tracing::warn!(%error, "failed to serve a request to stop the pods");
        }
    }
}

/// Replaces the socket of an earlier process. Blocks.
fn bind(data_dir: &Path) -> io::Result<std::os::unix::net::UnixListener> {
    let dir = SocketDir::open(data_dir)?;
    match std::fs::remove_file(dir.socket()) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = std::os::unix::net::UnixListener::bind(dir.socket())?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

async fn respond(mut stream: UnixStream, planned: &PlannedStop) -> io::Result<()> {
    let caller = stream.peer_cred()?.uid();
    if caller != 0 && caller != nix::unistd::geteuid().as_raw() {
        return Err(io::Error::new(ErrorKind::PermissionDenied, format!("the user {caller} may not stop them")));
    }
    // The empty buffer of a new connection takes this byte at once.
    stream.write_u8(planned.request().into()).await
}

/// Starts the stop or keeps it up. Returns whether the pods have stopped.
async fn request(data_dir: &Path) -> io::Result<bool> {
    let dir = SocketDir::open(data_dir)?;
    let exchange = async { UnixStream::connect(dir.socket()).await?.read_u8().await };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await??;
    Ok(response != 0)
}

/// Keeps the pods stopped for as long as the future is polled. They run again 20 seconds later.
pub async fn keep_stopped(data_dir: &Path) -> Infallible {
    loop {
        if let Err(error) = request(data_dir).await {
            // The daemon does not run, or is being stopped, and so starts no pod either.
            tracing::debug!(%error, "failed to renew the stop of the pods");
        }
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
}

/// The stop of one node's pods.
pub struct PodStop {
    data_dir: PathBuf,
    pods: AssignedPods,
}

impl PodStop {
    /// Prepares the stop, and changes nothing.
    ///
    /// # Errors
    /// Fails if a setting is invalid.
    pub fn new(data_dir: &Path, installation: &Installation, node: &InstalledNodeConfig) -> Result<Self> {
        let settings = installation.resolve_settings(data_dir)?;
        let pods = AssignedPods::new(&settings.docker_host, &installation.cluster_id, &node.uid, data_dir);
        Ok(Self { data_dir: data_dir.to_owned(), pods })
    }

    /// Checks that the pods can be stopped gracefully, and changes nothing.
    ///
    /// # Errors
    /// Fails if Docker is unavailable, or if pods run and the daemon does not.
    pub fn check(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let running = self.running_pods().await?;
            match running {
                Some(pods) if !self.is_daemon_running().await? => Err(Error::PodsWithoutDaemon(pods)),
                _ => Ok(()),
            }
        })
    }

    /// Stops the pods, each with its preStop hook, its signal and its whole grace period, and unmounts their volumes.
    /// The kubelet limits the wait. Call [`keep_stopped`] next.
    ///
    /// # Errors
    /// Fails if the daemon or Docker stops responding, a pod still runs, or a volume stays mounted.
    pub fn run(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.wait_for_kubelet().await?;
            tokio::select! {
                never = keep_stopped(&self.data_dir) => match never {},
                result = self.release() => result,
            }
        })
    }

    /// Kills the pods without the kubelet, and waits until they have stopped.
    ///
    /// # Errors
    /// Fails if Docker is unavailable, or a container does not stop.
    pub fn kill(&self) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move { self.pods.kill().await.context("cannot kill the pods of this machine") })
    }

    async fn wait_for_kubelet(&self) -> Result<()> {
        loop {
            match request(&self.data_dir).await {
                Ok(true) => return Ok(()),
                Ok(false) => tokio::time::sleep(REQUEST_INTERVAL).await,
                // Whether any pod still runs is checked next.
                Err(_) if !self.is_daemon_running().await? => return Ok(()),
                Err(error) => return Err(error).context("hactl does not respond on this machine; restart it"),
            }
        }
    }

    /// Checks that no pod runs, and unmounts what the kubelet keeps for a pod that is to resume.
    async fn release(&self) -> Result<()> {
        if let Some(pods) = self.running_pods().await? {
            return Err(Error::PodsStillRunning(pods));
        }
        self.pods.kill().await.context("cannot stop the sandboxes of the pods")?;
        self.pods.unmount_nfs().await.context("cannot unmount the volumes of the pods")
    }

    /// Names the pods that run, if there are any.
    async fn running_pods(&self) -> Result<Option<String>> {
        let pods = self.pods.running().await.context("cannot list the pods of this machine")?;
        let named: Vec<&str> = pods.iter().take(MAX_NAMED_PODS).map(String::as_str).collect();
        Ok(match pods.len() - named.len() {
            _ if pods.is_empty() => None,
            0 => Some(named.join(", ")),
            others => Some(format!("{} and {others} more", named.join(", "))),
        })
    }

    async fn is_daemon_running(&self) -> Result<bool> {
        let data_dir = self.data_dir.clone();
        base::task::blocking(move || lock::is_daemon_running(&data_dir)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_reach_only_a_daemon_that_runs_in_the_data_dir() {
        let root = tempfile::tempdir().expect("a directory");
        let data_dir = root.path().join("longer-than-a-socket-address-".repeat(5));
        std::fs::create_dir_all(data_dir.join("kubelet")).expect("created");
        let started = CancellationToken::new();
        started.cancel();

        // The second daemon finds the socket that the first has left.
        for expected in [ErrorKind::NotFound, ErrorKind::ConnectionRefused] {
            assert_eq!(request(&data_dir).await.expect_err("no daemon runs").kind(), expected);
            let has_stopped = async {
                loop {
                    match request(&data_dir).await {
                        Ok(has_stopped) => return has_stopped,
                        Err(_not_bound_yet) => tokio::task::yield_now().await,
                    }
                }
            };
            tokio::select! {
                ended = serve(data_dir.clone(), PlannedStop::default(), started.clone()) => panic!("{ended:?}"),
                has_stopped = tokio::time::timeout(REQUEST_TIMEOUT, has_stopped) => assert_eq!(has_stopped, Ok(true)),
            }
        }
    }
}
