//! Keeps the folders of deleted local volumes, so that an undo can bring them back.
//!
//! ```text
//! NAME ── its volume is deleted ──▶ NAME_deleted ── expired, disk fills, or ordered ──▶ NAME_erasing ──▶ gone
//!   ▲                                    │
//!   └── a volume with that handle is assigned
//! ```
//!
//! **Invariant:** each arrow is one rename, so a folder that is partly erased never returns. A folder expires only
//! while the masters respond, because its volume may have returned meanwhile.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use k8s_openapi::api::core::v1 as core;
use objects::kinds::LOCAL_DRIVER;
use rpc::markers;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{EvictionThresholds, NodePolicy};
use crate::host::{Host, HostStats};
use crate::store::Store;
use crate::util::{blocking, tree};
use crate::volumes::error::VolumeError;
use crate::volumes::host_files::children;
use crate::volumes::plugins::interface::{has_driver, volume_handle};

/// The end of the name of a kept folder. No volume can have such a name.
pub(super) const SUFFIX: &str = "_deleted";
const ERASING_SUFFIX: &str = "_erasing";
/// Interval between checks while a folder is kept. A disk can fill quickly.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same while there is none, unless the assignment changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before a folder is tried again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The masters must have responded for this long before a folder expires, so that the assignment is current.
const MIN_CONTACT: Duration = Duration::from_secs(10);
/// Folders are erased while a smaller share of the inodes is free. That is twice the threshold of evictions.
const INODES_FREE_PERCENT: u64 = 10;

/// The files of one local volume. Its methods block.
#[derive(Clone)]
pub(super) struct Folder {
    root: PathBuf,
    name: String,
}

impl Folder {
    pub fn new(root: &Path, name: &str) -> Self {
        Self { root: root.to_owned(), name: name.to_owned() }
    }

    fn with(&self, suffix: &str) -> PathBuf {
        self.root.join(format!("{}{suffix}", self.name))
    }

    /// Returns where the data is while the volume exists.
    pub fn path(&self) -> PathBuf {
        self.with("")
    }

    /// Returns the file that names the volume's claim.
    pub fn owner_file(&self) -> PathBuf {
        self.with("_claim.txt")
    }

    fn time_file(&self) -> PathBuf {
        self.with("_deleted.txt")
    }

    /// Returns the masters' time of the deletion in Unix seconds, once it is recorded.
    pub fn deleted_at(&self) -> Option<i64> {
        fs::read_to_string(self.time_file()).ok()?.trim().parse().ok()
    }

    /// The kept folder is looked for first, because it may be taken back meanwhile.
    pub fn has_data(&self) -> io::Result<bool> {
        Ok(fs::exists(self.with(SUFFIX))? || fs::exists(self.path())?)
    }

    pub fn set_aside(&self) -> io::Result<()> {
        if fs::symlink_metadata(self.path()).is_ok() {
            tree::remove(&self.time_file())?;
            tree::remove(&self.with(SUFFIX))?;
        }
        move_if_present(&self.path(), &self.with(SUFFIX))?;
        self.remove_notes()
    }

    pub fn take_back(&self) -> io::Result<()> {
        if !fs::exists(self.path())? {
            move_if_present(&self.with(SUFFIX), &self.path())?;
            tree::remove(&self.time_file())?;
        }
        Ok(())
    }

    fn erase(&self) -> io::Result<()> {
        move_if_present(&self.with(SUFFIX), &self.with(ERASING_SUFFIX))?;
        self.finish_erasing()
    }

    fn finish_erasing(&self) -> io::Result<()> {
        tree::remove(&self.with(ERASING_SUFFIX))?;
        self.remove_notes()
    }

    fn remove_notes(&self) -> io::Result<()> {
        if self.has_data()? { Ok(()) } else { tree::remove(&self.time_file()).and(tree::remove(&self.owner_file())) }
    }
}

fn move_if_present(from: &Path, to: &Path) -> io::Result<()> {
    match base::fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        moved => moved,
    }
}

/// Returns whether a disk is so full that kept folders go. That is well before a node evicts pods.
pub fn needs_room(disk: HostStats, thresholds: EvictionThresholds) -> bool {
    let margin = EvictionThresholds::default().disk_bytes(disk.disk_bytes);
    disk.disk_free_bytes < thresholds.disk_bytes(disk.disk_bytes) + margin
        || disk.inodes_free < disk.inodes / 100 * INODES_FREE_PERCENT
}

/// A folder that is kept, or whose erasure was interrupted.
struct Entry {
    folder: Folder,
    is_erasing: bool,
    deleted_at: Option<i64>,
}

/// Returns the entries in the order in which they go.
fn survey(root: &Path) -> Result<Vec<Entry>, VolumeError> {
    let mut entries = Vec::new();
    for path in children(root)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if let Some(volume) = name.strip_suffix(SUFFIX).or_else(|| name.strip_suffix(ERASING_SUFFIX)) {
            let folder = Folder::new(root, volume);
            entries.push(Entry { is_erasing: name.ends_with(ERASING_SUFFIX), deleted_at: folder.deleted_at(), folder });
        }
    }
    entries.sort_by_key(|entry| (!entry.is_erasing, entry.deleted_at.unwrap_or(i64::MAX)));
    Ok(entries)
}

/// The task that takes kept folders back, and erases them.
#[derive(Clone)]
pub struct Keeper {
    /// The directory of the local volumes.
    pub root: PathBuf,
    /// Has the assigned volumes, the orders to erase, and the masters' time.
    pub store: Arc<Store>,
    /// Measures the disk.
    pub host: Arc<dyn Host>,
    /// Has the retention.
    pub policy: watch::Receiver<NodePolicy>,
}

impl Keeper {
    /// Never returns.
    pub async fn run(self) {
        let mut changes = self.store.objects_changed.subscribe();
        let mut failed = BTreeMap::<String, Instant>::new();
        let mut contact_since = None;
        loop {
            failed.retain(|_, at| at.elapsed() < RETRY_DELAY);
            contact_since = self.store.master_clock.is_recent().then(|| contact_since.unwrap_or_else(Instant::now));
            let may_expire = contact_since.is_some_and(|since: Instant| since.elapsed() >= MIN_CONTACT);

            let root = self.root.clone();
            let entries = blocking::call(move || survey(&root)).await.map_err(VolumeError::from).flatten();
            // The node's health checks report a disk that fails.
            let mut entries =
                entries.inspect_err(|error| tracing::debug!(%error, "failed to list volumes")).unwrap_or_default();
            entries.retain(|entry| !failed.contains_key(&entry.folder.name));
            self.store.has_kept_volumes.store(!entries.is_empty(), Ordering::Relaxed);

            for entry in &entries {
                if let Err(error) = self.tend(entry, may_expire).await {
                    tracing::warn!(volume = entry.folder.name, %error, "failed to move or erase a deleted volume");
                    failed.insert(entry.folder.name.clone(), Instant::now());
                }
            }
            sleep(CHECK_INTERVAL).await;
            if entries.is_empty() {
                // The end of a deletion changes the assignment. The timeout is the regular check.
                let _ = timeout(IDLE_INTERVAL, changes.changed()).await;
            }
        }
    }

    async fn tend(&self, entry: &Entry, may_expire: bool) -> Result<(), VolumeError> {
        let folder = entry.folder.clone();
        let policy = *self.policy.borrow();
        let retention = policy.deleted_volume_retention;
        let now = self.store.master_clock.now();
        let age = now.zip(entry.deleted_at).and_then(|(now, at)| u64::try_from(now - at).ok());
        let is_expired = retention.is_zero() || (may_expire && age.is_some_and(|age| age >= retention.as_secs()));
        let order = self.store.uid(markers::ERASED_VOLUME, &folder.name);
        let is_ordered = order.is_some_and(|order| order.parse().ok() == entry.deleted_at);

        if entry.is_erasing {
            blocking::call(move || folder.finish_erasing()).await??;
        } else if self.has_returned(&folder.name) {
            tracing::info!(volume = folder.name, "a deleted volume has returned");
            blocking::call(move || folder.take_back()).await??;
        } else if is_expired || is_ordered || needs_room(self.host.disk_stats(&self.root), policy.pressure) {
            tracing::info!(volume = folder.name, is_expired, is_ordered, "erasing a deleted volume");
            blocking::call(move || folder.erase()).await??;
        } else if let Some(now) = now.filter(|_| age.is_none()) {
            blocking::call(move || base::fs::replace(&folder.time_file(), format!("{now}\n"), 0o644)).await??;
        } else {
            return Ok(());
        }
        // The masters then get the list of folders again.
        self.store.objects_changed.send_replace(());
        Ok(())
    }

    /// A folder is set aside only after its volume is marked as deleted, so any unmarked one is a new one.
    fn has_returned(&self, name: &str) -> bool {
        let volume = self.store.object::<core::PersistentVolume>("persistentvolumes", "", name);
        let spec = volume.filter(|volume| volume.metadata.deletion_timestamp.is_none()).and_then(|volume| volume.spec);
        spec.is_some_and(|spec| has_driver(&spec, LOCAL_DRIVER) && volume_handle(&spec) == name)
    }
}

#[cfg(test)]
mod tests;
