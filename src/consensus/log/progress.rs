//! Probes an idle Raft log, so that a hung or read-only disk is found without a client's write.

use std::time::Duration;

use base::disk_latency::SyncMonitor;

use super::RaftLogStore;
use super::writer::WriteJob;

/// Time without a sync after which the disk is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

impl RaftLogStore {
    /// Probes the disk whenever the log is idle. Returns the error of the first probe that fails.
    pub async fn probe_until_failure(&self, progress: &SyncMonitor) -> std::io::Error {
        loop {
            let is_writing = !progress.writes.age().is_zero();
            let idle = if is_writing { Duration::ZERO } else { progress.since_sync() };

            if idle < PROBE_INTERVAL {
                tokio::time::sleep(PROBE_INTERVAL - idle).await;
            } else if let Err(error) = self.write_and_wait(|done| WriteJob::Probe { done }).await {
                return error;
            }
        }
    }
}
