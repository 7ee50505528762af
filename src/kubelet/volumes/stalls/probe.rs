//! Finds out whether storage responds, without writing to it.
//!
//! A child process asks a remote file system for its size, which the kernel does not cache. A thread could not be
//! killed, and would keep this process from exiting or upgrading. A block device is judged by the kernel's counters.
//!
//! **Invariant:** a file system has at most one probe, which counts until its process has exited.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::mounts::{Backend, MountTable};
use crate::util::blocking;
use crate::volumes::error::VolumeError;

/// Storage is stalled if it completes no request in this time.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(15);
const COUNTER_INTERVAL: Duration = Duration::from_secs(1);

/// The probes by device number. A value turns true at the limit, and its channel closes when the probe has ended.
static PROBES: Mutex<BTreeMap<String, watch::Receiver<bool>>> = Mutex::new(BTreeMap::new());

/// Waits until the remote file systems behind `paths` have responded. Call it before this process or the container
/// runtime accesses a volume, because neither can be interrupted. Other paths pass at once.
///
/// # Errors
/// Fails with `Stalled` if a file system does not respond within 15 s, or if the mount table cannot be read.
pub async fn require_response(paths: Vec<PathBuf>) -> Result<(), VolumeError> {
    // A simulation must not depend on the mounts of its machine.
    if paths.is_empty() || blocking::is_inline() {
        return Ok(());
    }
    for backend in blocking::call(move || backends(&paths)).await?? {
        if let Backend::Remote { point, .. } = &backend
            && is_stalled(&backend).await
        {
            return Err(VolumeError::Stalled(point.clone()));
        }
    }
    Ok(())
}

fn backends(paths: &[PathBuf]) -> Result<Vec<Backend>, VolumeError> {
    let table = MountTable::read()?;
    Ok(paths.iter().filter_map(|path| table.backend(path)).collect())
}

/// Returns whether the storage completes no request within [`STALL_LIMIT`]. An error is a response.
pub(super) async fn is_stalled(backend: &Backend) -> bool {
    match backend {
        Backend::Remote { device, point } => {
            let point = point.clone();
            let result = shared(device, move |overdue| async move {
                if let Err(error) = query_size(&point, &overdue).await {
                    tracing::warn!(path = %point.display(), %error, "failed to probe a volume with stat");
                }
            });
            is_overdue(result).await
        }
        Backend::Block { device } => is_device_stalled(PathBuf::from(format!("/sys/dev/block/{device}/stat"))).await,
    }
}

/// Returns the channel of the device's probe, after starting one unless it runs already.
fn shared<F: Future<Output = ()> + Send + 'static>(
    device: &str,
    probe: impl FnOnce(watch::Sender<bool>) -> F,
) -> watch::Receiver<bool> {
    let mut probes = PROBES.lock();
    probes.retain(|_, result| result.has_changed().is_ok());
    let start = || {
        let (overdue, result) = watch::channel(false);
        base::task::spawn("volume-probe", probe(overdue));
        result
    };
    probes.entry(device.to_owned()).or_insert_with(start).clone()
}

async fn is_overdue(mut result: watch::Receiver<bool>) -> bool {
    result.wait_for(|is_overdue| *is_overdue).await.is_ok()
}

#[expect(clippy::disallowed_methods, reason = "a probe must wait for the exit of a killed process")]
async fn query_size(point: &Path, overdue: &watch::Sender<bool>) -> io::Result<()> {
    let mut command = Command::new("stat");
    command.args(["-f", "--"]).arg(point).kill_on_drop(true);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    if let Ok(ended) = timeout(STALL_LIMIT, child.wait()).await {
        return ended.map(drop);
    }
    overdue.send_replace(true);
    // The process keeps the mount busy, so that a driver could not unmount it.
    child.kill().await
}

/// Returns whether the device with this `stat` file has requests in flight and completes none.
async fn is_device_stalled(file: PathBuf) -> bool {
    let Some(first) = completions_while_busy(file.clone()).await else { return false };
    for _ in 0..STALL_LIMIT.as_secs() / COUNTER_INTERVAL.as_secs() {
        sleep(COUNTER_INTERVAL).await;
        if completions_while_busy(file.clone()).await != Some(first) {
            return false;
        }
    }
    true
}

/// Returns the number of requests that a device has completed, or `None` if it is idle or has no counters.
async fn completions_while_busy(file: PathBuf) -> Option<u64> {
    /// The columns of reads, writes, discards and flushes. Old kernels lack the last two.
    const COMPLETED: [usize; 4] = [0, 4, 11, 15];
    const IN_FLIGHT: usize = 8;

    let text = blocking::call(move || std::fs::read_to_string(file)).await.ok()?.ok()?;
    let column = |index: usize| text.split_whitespace().nth(index)?.parse::<u64>().ok();
    let is_busy = column(IN_FLIGHT)? > 0;
    is_busy.then_some(COMPLETED.into_iter().filter_map(column).fold(0, u64::wrapping_add))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stuck_probe_is_shared_until_it_ends() {
        let (release, released) = tokio::sync::oneshot::channel::<()>();
        let mut stuck = shared("stuck", |overdue| async move {
            overdue.send_replace(true);
            released.await.expect("released");
        });
        let responding = |device: &str| is_overdue(shared(device, |_| async {}));
        assert!(responding("stuck").await);
        assert!(responding("stuck").await);
        assert!(!responding("other").await);

        release.send(()).expect("sent");
        while stuck.changed().await.is_ok() {}
        assert!(!responding("stuck").await);
    }

    #[tokio::test]
    async fn an_error_is_a_response() {
        assert!(!is_stalled(&Backend::Remote { device: "missing".into(), point: "/no/such/path".into() }).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_busy_device_without_progress_is_stalled() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("stat");
        for (in_flight, later_writes, expected) in [(0, 5, false), (3, 6, false), (3, 5, true)] {
            let report = |writes: u32, busy_ms: u32| {
                std::fs::write(&file, format!("  9 0 0 0 {writes} 0 0 0 {in_flight} {busy_ms} 0\n")).expect("written");
            };
            report(5, 0);
            let progress = async {
                sleep(STALL_LIMIT / 2).await;
                report(later_writes, 7500);
            };
            let (is_stalled, ()) = tokio::join!(is_device_stalled(file.clone()), progress);
            assert_eq!(is_stalled, expected, "{in_flight} {later_writes}");
        }
    }
}
