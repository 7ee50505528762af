//! The sending side of a snapshot transfer, to a follower or to a member that repairs its state.
//!
//! A transfer may take any time, because a link may be slow and a state large. It only has to make progress.
//!
//! **Invariant:** the log that follows the snapshot is held from the start of the transfer, and no chunk is sent before
//! the snapshot has been verified.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Error;
use crate::log::retention::{Holder, STALL_TIMEOUT};
use crate::raft::transport::RaftSnapshotChunk;
use crate::raft::types::RaftVote;
use crate::state_machine::PublishedState;
use crate::state_machine::snapshot::{self, RaftSnapshotStore, SnapshotData};

/// Timeout for a step that reads the whole snapshot and reports no progress, such as its installation.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

/// One attempt to send a snapshot.
pub struct SnapshotTransfer {
    published: Arc<PublishedState>,
    receiver: Holder,
    snapshot: SnapshotData,
    /// The time at which the transfer has stalled, unless it makes progress.
    deadline: Mutex<Instant>,
}

impl SnapshotTransfer {
    /// Begins a transfer. The hold of a failed one needs no release: it expires, or the next attempt replaces it.
    pub fn begin(published: Arc<PublishedState>, receiver: Holder, snapshot: SnapshotData) -> Arc<Self> {
        let transfer = Self { published, receiver, snapshot, deadline: Mutex::new(Instant::now()) };
        transfer.extend(READ_TIMEOUT);
        Arc::new(transfer)
    }

    /// Verifies the snapshot and returns its chunks. Each one that the transport takes counts as progress.
    ///
    /// # Errors
    /// Fails if the snapshot is damaged, which starts its repair, or cannot be read.
    pub async fn chunks(
        self: &Arc<Self>,
        snapshots: &RaftSnapshotStore,
        vote: RaftVote,
    ) -> Result<BoxStream<'static, RaftSnapshotChunk>, Error> {
        match snapshots.verify(&self.snapshot, &self.published.findings).await {
            Ok(()) => {}
            Err(error @ Error::Corrupt(_)) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "failed to verify a snapshot before sending it");
                return Err(error);
            }
        }

        self.extend(STALL_TIMEOUT);
        let transfer = self.clone();
        let chunks = snapshot::chunks(self.snapshot.clone(), vote);
        let extend = move |chunk: &RaftSnapshotChunk| {
            transfer.extend(if chunk.last { READ_TIMEOUT } else { STALL_TIMEOUT });
        };
        Ok(chunks.inspect(extend).boxed())
    }

    /// Waits until the receiver has stalled.
    pub async fn stalled(&self) {
        loop {
            let deadline = *self.deadline.lock();
            if deadline <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }

    fn extend(&self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        *self.deadline.lock() = deadline;

        let last = self.snapshot.meta.last_log_id.map_or(0, |id| id.index);
        self.published.retention().hold(self.receiver, last, deadline);
    }
}
