//! Monitors this member's disk: free space and fsync latency.
//!
//! ```text
//!   free space   ──────────── watermark ─────────────── reserve file gone ──── none
//!                 healthy      │ full: proposals and new entries are rejected,  │ a write fails: the storage is reopened,
//!                              │ leadership is transferred                      │ using the space of the reserve file
//! ```
//!
//! A reserve file of a quarter of the watermark is kept next to the databases. If a write fails anyway, the file is
//! deleted so that data in memory can be flushed and the databases reopened.
//!
//! **Invariant:** a member with a full disk keeps responding to heartbeats and votes. It only rejects new entries, so
//! its reads fall behind.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::disk_latency::SyncMonitor;
use parking_lot::Mutex;
use problem::{Code, Problem};
use tokio::time::{Instant, MissedTickBehavior};

use crate::storage::StorageBackend;

/// Interval between checks of the free disk space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The disk usage of the data directory is measured once in this many free-space checks.
const CHECKS_PER_USAGE_SCAN: u32 = 15;
/// A full disk recovers once the free space exceeds the watermark by the watermark divided by this number.
const HYSTERESIS_DIVISOR: u64 = 8;
/// The size of the reserve file is the watermark divided by this number.
const RESERVE_DIVISOR: u64 = 4;

/// Tracks the free space, fsync latency and detected log corruption of a member's disk.
pub struct DiskMonitor {
    storage: Arc<dyn StorageBackend>,
    data_dir: PathBuf,
    /// Free space, in bytes, below which the disk counts as full. Zero disables the check.
    watermark: u64,
    full: AtomicBool,
    free: AtomicU64,
    reserved: AtomicBool,
    /// Description of log corruption that was detected while the member was running.
    corruption: Mutex<Option<String>>,
    voted_at: Mutex<Option<Instant>>,
    /// The monitor of the file system, which the writes of the Raft log feed.
    pub log: SyncMonitor,
}

impl DiskMonitor {
    /// Creates a monitor for `data_dir` that reports a full disk when fewer than `watermark` bytes are free.
    pub fn new(storage: Arc<dyn StorageBackend>, data_dir: &Path, watermark: u64, log: SyncMonitor) -> Arc<Self> {
        Arc::new(Self {
            storage,
            data_dir: data_dir.to_path_buf(),
            watermark,
            full: AtomicBool::new(false),
            free: AtomicU64::new(u64::MAX),
            reserved: AtomicBool::new(false),
            corruption: Mutex::new(None),
            voted_at: Mutex::new(None),
            log,
        })
    }

    /// Records that a vote has been synced.
    pub fn record_vote(&self) {
        *self.voted_at.lock() = Some(Instant::now());
    }

    /// Returns when the last sync of a vote ended, or `None` if there was none since the start.
    pub fn voted_at(&self) -> Option<Instant> {
        *self.voted_at.lock()
    }

    /// Returns a problem if the disk is full.
    pub fn full_problem(&self) -> Option<Problem> {
        if !self.is_full() {
            return None;
        }
        let message = format!(
            "has a full disk: {} MiB are free for {}, at least {} MiB are needed (setting disk-reserve). It takes no \
             writes until there is more space",
            self.free.load(Ordering::Relaxed) >> 20,
            self.data_dir.display(),
            (self.watermark + self.watermark / HYSTERESIS_DIVISOR) >> 20
        );
        let remedy = "Free space or enlarge the file system. To delete a claim that has filled it, first restart that \
                      master with a lower disk-reserve";
        Some(Problem::new(Code::DiskFull, message, remedy))
    }

    /// Returns [`Self::full_problem`] as the text of an error.
    pub fn full_reason(&self) -> Option<String> {
        self.full_problem().map(|problem| problem.to_string())
    }

    /// Returns whether the disk was full at the last check.
    pub fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Returns the free space at the last check, in bytes.
    pub fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// Returns the free space above the watermark at the last check, in bytes.
    pub fn headroom(&self) -> u64 {
        self.free().saturating_sub(self.watermark)
    }

    /// Records that the Raft log is corrupt, so that it is replaced when the storage is reopened.
    pub fn record_corruption(&self, reason: &str) {
        // Keep the first report, which names the cause.
        self.corruption.lock().get_or_insert_with(|| reason.to_owned());
    }

    /// Returns the description of the log corruption, if any was detected.
    pub fn corruption(&self) -> Option<String> {
        self.corruption.lock().clone()
    }

    /// Records that the corrupt log has been replaced.
    pub fn clear_corruption(&self) {
        self.corruption.lock().take();
    }

    fn reserve_file(&self) -> PathBuf {
        self.data_dir.join("reserve")
    }

    /// Returns the disk usage of the log, the state and the snapshots, in bytes. Files that the state shares with
    /// snapshots count as state. Blocks.
    pub fn sizes(&self) -> [u64; 3] {
        let parts = ["log", "state", "snapshots"];
        let sizes = match self.storage.disk_usage(&parts.map(|part| self.data_dir.join(part))) {
            Ok(sizes) => sizes,
            Err(error) => {
                tracing::warn!("failed to measure the disk usage of {}: {error}", self.data_dir.display());
                return [0; 3];
            }
        };
        let sizes = [0, 1, 2].map(|at| sizes.get(at).copied().unwrap_or_default());
        for (part, bytes) in parts.into_iter().zip(sizes) {
            metrics::gauge!("hactl_disk_used_bytes", "part" => part).set(bytes as f64);
        }
        sizes
    }

    /// Checks the free space, updates the full flag and the metrics, and creates the reserve file if it fits. Blocks.
    pub fn check_free_space(&self) {
        if self.watermark == 0 {
            return;
        }
        let free = match self.storage.free_space(&self.data_dir) {
            Ok(free) => free,
            Err(error) => {
                tracing::warn!("failed to read the free space of {}: {error}", self.data_dir.display());
                return;
            }
        };
        self.free.store(free, Ordering::Relaxed);
        let enough = self.watermark + self.watermark / HYSTERESIS_DIVISOR;
        let full = if self.is_full() { free < enough } else { free < self.watermark };
        if self.full.swap(full, Ordering::Relaxed) != full {
            match self.full_reason() {
                Some(reason) => tracing::error!("this member {reason}"),
                None => tracing::warn!("the disk has {} MiB free: this member takes writes again", free >> 20),
            }
        }
        metrics::gauge!("hactl_disk_free_bytes").set(free as f64);
        metrics::gauge!("hactl_disk_full").set(f64::from(u8::from(full)));
        let slowest = self.log.stats().map_or(0.0, |figures| figures.p50.as_secs_f64());
        metrics::gauge!("hactl_disk_sync_median_seconds").set(slowest);
        let size = self.watermark / RESERVE_DIVISOR;
        if !self.reserved.load(Ordering::Relaxed) && free > enough + size {
            match self.storage.reserve(&self.reserve_file(), size) {
                Ok(()) => self.reserved.store(true, Ordering::Relaxed),
                Err(error) => tracing::warn!("failed to reserve {} bytes of disk space: {error}", size),
            }
        }
    }

    /// Deletes the reserve file if less than its size is free. Called before opening the databases, which needs to
    /// write. Blocks.
    pub fn release_reserve_if_low(&self) {
        let scarce = self.storage.free_space(&self.data_dir).is_ok_and(|free| free < self.watermark / RESERVE_DIVISOR);
        if scarce {
            self.release_reserve();
        }
    }

    /// Deletes the reserve file so that pending writes can succeed. Blocks.
    pub fn release_reserve(&self) {
        if self.watermark > 0 {
            self.reserved.store(false, Ordering::Relaxed);
            if let Err(error) = self.storage.reserve(&self.reserve_file(), 0) {
                tracing::warn!("failed to release the reserved disk space: {error}");
            }
            self.check_free_space();
        }
    }

    /// Checks the disk once a second until the monitor is dropped.
    pub async fn watch(disk: std::sync::Weak<Self>) {
        let mut look = tokio::time::interval(CHECK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut iteration = 0_u32;
        loop {
            look.tick().await;
            let Some(disk) = disk.upgrade() else { return };
            let executor = disk.storage.executor();
            let measured = iteration.is_multiple_of(CHECKS_PER_USAGE_SCAN);
            iteration = iteration.wrapping_add(1);
            let look = move || {
                disk.check_free_space();
                if measured {
                    disk.sizes();
                }
            };
            let Ok(()) = executor.call(look).await else { return };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::sim::SimulatedDisk;

    #[test]
    fn disk_is_full_below_the_watermark_and_recovers_with_hysteresis() {
        let sim = SimulatedDisk::new();
        let disk = DiskMonitor::new(Arc::new(sim.clone()), Path::new("/d"), 80 << 20, SyncMonitor::default());
        let cases = [(81, false), (79, true), (81, true), (89, true), (90, false), (81, false), (0, true)];
        for (free, full) in cases {
            sim.set_free(free << 20);
            disk.check_free_space();
            assert_eq!(disk.is_full(), full, "{free} MiB");
        }
        let reason = disk.full_reason().expect("full");
        assert!(
            reason.contains("0 MiB are free") && reason.contains("90 MiB") && reason.contains("disk-reserve"),
            "{reason}"
        );
    }
}
