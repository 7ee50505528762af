//! Limits of the replicated store and of its disk.

use std::time::Duration;

/// Limits on the size of the store, its history and the Raft log, and the reserve of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLimits {
    /// Free space in bytes below which this member stops writing and gives up leadership (`disk-reserve`); 0 disables
    /// the check.
    pub disk_reserve: u64,
    /// Number of Raft log entries after which a snapshot is taken and the log is truncated (`raft-log-entries`).
    pub log_entries: u64,
    /// Size of the Raft log, in bytes, after which a snapshot is taken and the log is truncated.
    pub log_bytes: u64,
    /// Maximum size of the commands batched into one Raft entry, in bytes.
    pub batch_bytes: u64,
    /// Time for which old versions of objects stay readable before they are compacted (`history-retention`).
    pub history: Duration,
    /// Maximum size of old object versions, in bytes (`history-bytes`). It takes precedence over `history-retention`.
    pub history_bytes: u64,
    /// Maximum total size of all objects, in bytes, like etcd's `--quota-backend-bytes`; 0 means no limit.
    pub quota: u64,
}

impl Default for StoreLimits {
    fn default() -> Self {
        Self {
            disk_reserve: 256 << 20,
            log_entries: 10_000,
            log_bytes: 64 << 20,
            batch_bytes: 2 << 20,
            history: Duration::from_secs(300),
            history_bytes: 128 << 20,
            quota: 2 << 30,
        }
    }
}

impl StoreLimits {
    /// Exports the store limits as metrics, in bytes, seconds or entries.
    pub fn export_metrics(&self) {
        for (setting, limit) in [
            ("disk-reserve", self.disk_reserve as f64),
            ("raft-log-entries", self.log_entries as f64),
            ("raft-log-bytes", self.log_bytes as f64),
            ("raft-batch-bytes", self.batch_bytes as f64),
            ("history-retention", self.history.as_secs_f64()),
            ("history-bytes", self.history_bytes as f64),
            ("store-quota", self.quota as f64),
        ] {
            metrics::gauge!("hactl_bound", "setting" => setting).set(limit);
        }
    }
}
