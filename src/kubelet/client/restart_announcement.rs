//! Announces a planned restart to the masters, which then keep the Node Ready and extend its fencing leases.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// Timeout for the masters to acknowledge a restart. It allows one switch to another master; without a quorum, waiting
/// longer is futile.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects the code that stops a kubelet with that kubelet's session. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct RestartNotifier {
    pub(crate) requested: CancellationToken,
    pub(crate) acknowledged: CancellationToken,
    keeps_extended_leases: Arc<AtomicBool>,
}

impl RestartNotifier {
    /// Announces the restart and waits up to 3 s for the masters to record it and extend the leases. Returns whether
    /// they did. The kubelet must still be running, and should be stopped soon afterwards: its node gets no new pods
    /// from now on.
    pub async fn announce(&self) -> bool {
        self.requested.cancel();
        tokio::time::timeout(ACKNOWLEDGEMENT_TIMEOUT, self.acknowledged.cancelled()).await.is_ok()
    }

    /// Sets whether fencing leases that the previous process had extended for its restart stay extended. They do while
    /// an upgrade may still be rolled back, so that their pods survive a binary that starts and then hangs.
    pub fn keep_extended_leases(&self, keep: bool) {
        self.keeps_extended_leases.store(keep, Ordering::Relaxed);
    }

    pub(crate) fn keeps_extended_leases(&self) -> bool {
        self.keeps_extended_leases.load(Ordering::Relaxed)
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.requested.is_cancelled()
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.is_requested() && !self.acknowledged.is_cancelled()
    }
}
