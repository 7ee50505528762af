//! Log compaction: the tasks that request snapshots and purge the entries that they cover.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use tokio::time::Instant;

use crate::raft::types::{RaftHandle, RaftTypes};
use crate::state_machine::PublishedState;
use crate::state_machine::snapshot::RaftSnapshotStore;
use crate::storage::disk_space::DiskMonitor;

/// Interval at which the holds are checked while a purge is incomplete.
const HOLD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Triggers a snapshot when the log has grown by `snapshot_bytes`. openraft itself counts only entries.
pub async fn snapshot_by_bytes(raft: RaftHandle, published: Arc<PublishedState>) {
    loop {
        published.snapshot_wanted.notified().await;
        if raft.trigger().snapshot().await.is_err() {
            // Pass the notification on: the next instance may already be waiting for it.
            published.snapshot_wanted.notify_one();
            return;
        }
    }
}

/// Purges the log entries that a snapshot covers, except those that [`crate::log::retention`] keeps.
pub struct LogPurger {
    /// Handle to openraft, which performs the purge.
    pub raft: RaftHandle,
    /// Announces the snapshots, and tracks the retained entries.
    pub published: Arc<PublishedState>,
    /// The snapshots on disk.
    pub snapshots: Arc<RaftSnapshotStore>,
    /// Monitor of this member's disk.
    pub disk: Arc<DiskMonitor>,
}

impl LogPurger {
    /// Purges after each snapshot, and requests the next one if it is already due. Returns when openraft has stopped.
    pub async fn run(self) {
        let mut metrics = self.raft.metrics();
        let mut upto = self.published.snapshot_taken().await;
        loop {
            // Nothing can be purged until openraft has registered the snapshot.
            let recorded = metrics.wait_until(|metrics| metrics.snapshot.is_some_and(|id| id.index >= upto)).await;
            if recorded.is_err() {
                return;
            }
            // openraft ignores snapshot requests while it is building one, so repeat the request.
            self.published.request_snapshot_if_due();

            if let Some(last_purgeable) = self.published.last_purgeable() {
                tokio::select! {
                    biased;
                    purged = self.purge(last_purgeable.min(upto)) => {
                        if purged.is_err() {
                            return;
                        }
                    }
                    next = self.published.snapshot_taken() => {
                        upto = next;
                        continue;
                    }
                }
            }
            upto = self.published.snapshot_taken().await;
        }
    }

    /// Purges the log up to the index `wanted`, step by step as the holds allow.
    async fn purge(&self, wanted: u64) -> Result<(), Fatal<RaftTypes>> {
        let mut requested = None;
        loop {
            let purged = self.raft.metrics().borrow_watched().purged.map(|id| id.index);
            if purged >= Some(wanted) {
                return Ok(());
            }

            let limit_bytes = hold_limit(self.snapshots.bytes(), self.published.snapshot_bytes, self.disk.headroom());
            let target = self.published.retention().purge_target(wanted, purged, limit_bytes, Instant::now());
            if requested < Some(target) {
                self.raft.trigger().purge_log(target).await?;
                requested = Some(target);
            }
            tokio::time::sleep(HOLD_CHECK_INTERVAL).await;
        }
    }
}

/// Returns how many bytes of log a hold may keep beyond the usual retention.
///
/// `interval_bytes` is the growth of the log between two snapshots, by which a snapshot may be behind when its transfer
/// begins. If the log grows by more than the snapshot's size on top of that, another snapshot is the shorter way.
/// `headroom_bytes` is the free space above the disk reserve, which must last until the next snapshot has been taken.
fn hold_limit(snapshot_bytes: u64, interval_bytes: u64, headroom_bytes: u64) -> u64 {
    if headroom_bytes / 2 < interval_bytes {
        return 0;
    }
    snapshot_bytes.saturating_add(interval_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_may_cost_as_much_as_a_snapshot_unless_the_disk_is_nearly_full() {
        for (snapshot, headroom, limit) in [(0, 128, 64), (500, 128, 564), (500, 127, 0)] {
            assert_eq!(hold_limit(snapshot, 64, headroom), limit);
        }
    }
}
