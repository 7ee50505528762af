//! Tells the failure detector which pods seem slow to respond. A hint only starts a check of the pod's node.

use std::net::IpAddr;

use tokio::sync::mpsc;

const MAX_QUEUED_HINTS: usize = 64;

/// Sends hints to the failure detector. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Hints(mpsc::Sender<IpAddr>);

impl Hints {
    /// Returns the sender, and the queue of addresses for the detector.
    pub fn channel() -> (Self, mpsc::Receiver<IpAddr>) {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_HINTS);
        (Self(sender), receiver)
    }

    /// Requests a check of the node that has `address`, in its pod subnet or as its own. Never waits.
    pub fn report(&self, address: IpAddr) {
        // A full queue loses nothing: a lasting failure causes further hints.
        let _ = self.0.try_send(address);
    }
}
