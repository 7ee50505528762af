//! Container logs: reading them for `kubectl logs`, and writing the files that log collectors expect.

mod cri_file;
mod exporter;
mod follow;
mod lines;
mod local_driver;
mod terminal;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::DockerRuntime;
use crate::runtime::{Error, PodLogDirectories, Result, RuntimeService};
use crate::util::blocking;

pub(super) use exporter::CriLogExporter;
pub use exporter::remove_all as remove_log_files;
pub(super) use lines::read;

/// Interval between two checks for new output while all logs are copied.
const IDLE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between two batches of one log. It limits the copy of a log to 20 MiB/s.
const BUSY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between two listings of the containers, which find those that were removed.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between attempts to reach Docker or to create the directories.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time by which copying the end of its log delays the removal of a container.
const FINISH_TIMEOUT: Duration = Duration::from_secs(10);

impl DockerRuntime {
    /// Returns the directory that holds Docker's files. It is requested each time, since Docker may be reconfigured.
    async fn data_root(&self) -> Result<PathBuf> {
        let root = self.client().await?.info().await.map_err(|e| self.error(e))?.docker_root_dir;
        root.map(PathBuf::from).ok_or_else(|| Error::Rejected("Docker reports no data root".to_owned()))
    }

    fn log_exporter(&self) -> Option<Arc<CriLogExporter>> {
        self.log_exporter.borrow().clone()
    }

    /// Returns the directory of a container's log files, if this process can see it.
    pub(super) async fn log_directory(&self, id: &str) -> Option<PathBuf> {
        let directory = local_driver::directory(self.log_exporter()?.data_root(), id);
        blocking::call(move || Some(directory).filter(|directory| directory.is_dir())).await.ok()?
    }

    /// Starts to export the log of a new container.
    pub(super) fn export_log(&self, id: &str, labels: &BTreeMap<String, String>) {
        if let Some(exporter) = self.log_exporter() {
            exporter.add(id, |name| labels.get(name));
        }
    }

    /// Copies the last lines of a container that is about to be removed.
    pub(super) async fn finish_log(&self, id: &str) {
        let Some(exporter) = self.log_exporter() else { return };
        let container = id.to_owned();
        let finished = tokio::time::timeout(FINISH_TIMEOUT, blocking::call(move || exporter.finish(&container))).await;
        if !matches!(finished, Ok(Ok(()))) {
            tracing::warn!(id, "failed to write the last lines of a container to its log file");
        }
    }

    /// Exports the logs of all containers, and never returns.
    pub(super) async fn export_logs(&self, directories: &PodLogDirectories) {
        let mut next_reconcile = Instant::now();
        let mut last_error = None;
        loop {
            if Instant::now() >= next_reconcile {
                let error = self.reconcile_logs(directories).await.err();
                // The kubelet already reports an unavailable engine.
                if let Some(Error::Rejected(message)) = error.as_ref().filter(|_| error != last_error) {
                    tracing::warn!(error = message, "cannot maintain the log files for collectors; retrying");
                }
                next_reconcile = Instant::now() + if error.is_some() { RETRY_INTERVAL } else { RECONCILE_INTERVAL };
                last_error = error;
            }

            let Some(exporter) = self.log_exporter() else {
                tokio::time::sleep_until(next_reconcile).await;
                continue;
            };
            if tokio::time::timeout_at(next_reconcile, exporter.wait_for_containers()).await.is_err() {
                continue;
            }
            let is_busy = blocking::call(move || exporter.copy_all()).await.unwrap_or(false);
            tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }).await;
        }
    }

    async fn reconcile_logs(&self, directories: &PodLogDirectories) -> Result<()> {
        let data_root = super::PROFILE.with_timeout(self.data_root()).await?;
        let exporter = match self.log_exporter().filter(|exporter| exporter.data_root() == data_root) {
            Some(exporter) => exporter,
            None => {
                let directories = directories.clone();
                Arc::new(file_operation(move || CriLogExporter::new(directories, data_root)).await?)
            }
        };
        // From here on, new containers are added when they are created, so the listing misses none.
        self.log_exporter.send_replace(Some(exporter.clone()));
        let listed = super::PROFILE.with_timeout(self.list_containers(None)).await?;
        file_operation(move || exporter.reconcile(&listed, Instant::now())).await
    }
}

async fn file_operation<T: Send + 'static>(call: impl FnOnce() -> std::io::Result<T> + Send + 'static) -> Result<T> {
    let result = blocking::call(call).await.map_err(std::io::Error::other).flatten();
    result.map_err(|error| Error::Rejected(error.to_string()))
}
