//! Keeps `/var/log/pods` and `/var/log/containers` up to date for all containers of a node.
//!
//! Docker writes a container's log whether hactl runs or not, and the exporter catches up after a restart. It takes
//! turns between containers on one thread at a time, so a container that floods its log delays no other for long.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::cri_file::{self, CriLogPaths};
use super::local_driver::{self, CURRENT_FILE, if_exists};
use crate::runtime::{PodLogDirectories, RuntimeContainer};

/// Time for which the files of a removed container stay, so that collectors can finish reading them.
pub const RETENTION: Duration = Duration::from_secs(60);
/// Maximum number of batches that are copied before a container is removed. They cover both of Docker's files.
const MAX_FINAL_BATCHES: usize = 32;

/// Copies the logs of a node's containers into files for log collectors. Its file operations block.
pub struct CriLogExporter {
    directories: PodLogDirectories,
    data_root: PathBuf,
    containers: Mutex<BTreeMap<String, Arc<Mutex<ExportedContainerLog>>>>,
    /// Notified when a container is added.
    added: Notify,
    /// The time at which each container that has files was first missing from a listing.
    missing_since: Mutex<BTreeMap<String, Instant>>,
}

struct ExportedContainerLog {
    paths: CriLogPaths,
    /// The size and modification time of Docker's current file when everything had been copied.
    copied: Option<(u64, SystemTime)>,
    /// Whether the last attempt failed. Only the first of a series of failures is logged.
    is_failing: bool,
}

impl CriLogExporter {
    /// Creates an exporter for the Docker Engine whose files are in `data_root`.
    ///
    /// # Errors
    /// Fails if this process cannot see Docker's files, or cannot create the directories.
    pub fn new(directories: PodLogDirectories, data_root: PathBuf) -> io::Result<Self> {
        let containers = data_root.join("containers");
        let with_path = |path: &Path, error: io::Error| io::Error::other(format!("{}: {error}", path.display()));
        containers.metadata().map_err(|error| with_path(&containers, error))?;
        for directory in [&directories.checkpoints, &directories.pods, &directories.containers] {
            std::fs::create_dir_all(directory).map_err(|error| with_path(directory, error))?;
        }
        Ok(Self {
            directories,
            data_root,
            containers: Mutex::default(),
            added: Notify::new(),
            missing_since: Mutex::default(),
        })
    }

    /// Returns the directory of the Docker Engine whose logs are exported.
    pub fn data_root(&self) -> &Path {
        &self.data_root
    }

    /// Starts to export the log of a container, unless it is a sandbox or already known.
    pub fn add<'a>(&self, id: &str, label: impl Fn(&str) -> Option<&'a String>) {
        if let Some(paths) = CriLogPaths::new(&self.directories, id, label) {
            let log = || Arc::new(Mutex::new(ExportedContainerLog { paths, copied: None, is_failing: false }));
            self.containers.lock().entry(id.to_owned()).or_insert_with(log);
            self.added.notify_one();
        }
    }

    /// Waits until there is a log to export. Only one task may wait at a time.
    pub async fn wait_for_containers(&self) {
        while self.is_empty() {
            self.added.notified().await;
        }
    }

    fn is_empty(&self) -> bool {
        self.containers.lock().is_empty()
    }

    /// Copies one batch of each log that has grown. Returns whether any log may have more.
    pub fn copy_all(&self) -> bool {
        let containers = self.containers.lock().clone();
        containers.iter().filter(|(id, log)| self.copy(id, &mut log.lock())).count() > 0
    }

    /// Copies the rest of the log of a container that is about to be removed.
    pub fn finish(&self, id: &str) {
        let Some(log) = self.containers.lock().get(id).cloned() else { return };
        for _ in 0..MAX_FINAL_BATCHES {
            if !self.copy(id, &mut log.lock()) {
                break;
            }
        }
    }

    fn copy(&self, id: &str, log: &mut ExportedContainerLog) -> bool {
        let result = self.try_copy(id, log);
        if let (Err(error), false) = (&result, log.is_failing) {
            tracing::warn!(file = %log.paths.file.display(), %error, "failed to write a container's log file; retrying");
        }
        log.is_failing = result.is_err();
        result.unwrap_or(false)
    }

    fn try_copy(&self, id: &str, log: &mut ExportedContainerLog) -> io::Result<bool> {
        let source = local_driver::directory(&self.data_root, id);
        let Some(metadata) = if_exists(source.join(CURRENT_FILE).metadata())? else { return Ok(false) };
        let version = Some((metadata.len(), metadata.modified()?));
        if log.copied == version {
            return Ok(false);
        }
        let checkpoint = self.directories.checkpoints.join(id);
        let has_copied = cri_file::copy_batch(&source, &log.paths, &checkpoint, Timestamp::now())?;
        log.copied = version.filter(|_| !has_copied);
        Ok(has_copied)
    }

    /// Adds the node's `listed` containers, and removes the files of those that have been missing for [`RETENTION`].
    ///
    /// # Errors
    /// Fails if a file cannot be removed. The others are removed all the same.
    pub fn reconcile(&self, listed: &[RuntimeContainer], now: Instant) -> io::Result<()> {
        listed.iter().for_each(|container| self.add(&container.id, |name| container.labels.get(name)));
        let mut missing: BTreeSet<String> = self.containers.lock().keys().cloned().collect();
        missing.extend(checkpointed_ids(&self.directories.checkpoints)?);
        for container in listed {
            missing.remove(&container.id);
        }
        let mut missing_since = self.missing_since.lock();
        missing_since.retain(|id, _| missing.contains(id));
        let mut result = Ok(());
        for id in missing {
            if now.duration_since(*missing_since.entry(id.clone()).or_insert(now)) >= RETENTION {
                self.containers.lock().remove(&id);
                let others = self.containers.lock().clone();
                let is_shared = |file: &Path| others.values().any(|log| log.lock().paths.file == file);
                result = result.and(cri_file::remove(&self.directories.checkpoints.join(id), is_shared));
            }
        }
        result
    }
}

fn checkpointed_ids(checkpoints: &Path) -> io::Result<Vec<String>> {
    let entries = if_exists(std::fs::read_dir(checkpoints))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Removes all log files that the checkpoints in this directory name. Blocks.
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn remove_all(checkpoints: &Path) -> io::Result<()> {
    checkpointed_ids(checkpoints)?.into_iter().try_for_each(|id| cri_file::remove(&checkpoints.join(id), |_| false))
}
