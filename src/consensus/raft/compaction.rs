//! Log compaction: the tasks that request snapshots and purge the entries that they cover.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver as _;

use crate::raft::types::RaftHandle;
use crate::state_machine::PublishedState;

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

/// After each snapshot, purges the log entries that it covers except the retained ones, and requests the next snapshot
/// if one is already due.
pub async fn purge_behind_snapshots(raft: RaftHandle, published: Arc<PublishedState>) {
    let mut metrics = raft.metrics();
    loop {
        let upto = published.snapshot_taken().await;
        // Nothing can be purged until openraft has registered the snapshot.
        let recorded = metrics.wait_until(|metrics| metrics.snapshot.is_some_and(|id| id.index >= upto)).await;
        if recorded.is_err() {
            return;
        }
        // openraft ignores snapshot requests while it is building one, so repeat the request.
        published.request_snapshot_if_due();
        if let Some(last_purgeable) = published.last_purgeable()
            && raft.trigger().purge_log(last_purgeable.min(upto)).await.is_err()
        {
            return;
        }
    }
}
