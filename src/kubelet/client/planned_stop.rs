//! Lets the daemon ask for the stop of all pods before the machine reboots or leaves its cluster. `node::shutdown`
//! carries it out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// Connects the code that needs a machine's pods stopped with its kubelet. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct PlannedStop {
    requests: watch::Sender<()>,
    has_stopped: Arc<AtomicBool>,
}

impl PlannedStop {
    /// Starts the stop or keeps it up. Returns whether the pods have stopped, or no kubelet handles shutdowns here.
    ///
    /// The pods run again 20 seconds after the last call, so that neither a cancellation nor a loss of the masters
    /// leaves them stopped.
    pub fn request(&self) -> bool {
        let has_kubelet = self.requests.send(()).is_ok();
        !has_kubelet || self.has_stopped.load(Ordering::Relaxed)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.requests.subscribe()
    }

    pub(crate) fn set_stopped(&self, has_stopped: bool) {
        self.has_stopped.store(has_stopped, Ordering::Relaxed);
    }
}
