//! Probes an idle Raft log. A disk that nobody writes to harms nobody, and every write is a test of the disk, so probes
//! are frequent only while a decision waits for their result.

use std::time::Duration;

use base::disk_latency::SyncMonitor;

use super::RaftLogStore;
use super::writer::WriteJob;

/// Time without a sync after which the disk is probed. In a cluster with nodes, their Leases are renewed more often.
const IDLE_INTERVAL: Duration = Duration::from_secs(50);
/// The same while this disk may be slow, or may have to prove that it is better than the leader's.
const DOUBT_INTERVAL: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl RaftLogStore {
    /// Probes the disk whenever the log has been idle for long enough. Returns the error of the first probe that fails.
    pub async fn probe_until_failure(
        &self,
        disk: &SyncMonitor,
        is_leader_in_doubt: impl Fn() -> bool,
    ) -> std::io::Error {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_in_doubt = disk.may_be_slow() || is_leader_in_doubt();
            let interval = if is_in_doubt { DOUBT_INTERVAL } else { IDLE_INTERVAL };
            let is_writing = !disk.writes.age().is_zero();
            if is_writing || disk.since_sync() < interval {
                continue;
            }

            if let Err(error) = self.write_and_wait(|done| WriteJob::Probe { done }).await {
                return error;
            }
        }
    }
}
