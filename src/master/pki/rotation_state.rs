//! The lock and the progress report of a key or CA rotation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rpc::pb;
use tokio::sync::mpsc;
use tonic::Status;

/// Ensures that at most one key or CA rotation runs at a time. Clones share the lock.
#[derive(Clone, Debug, Default)]
pub struct KeyRotationLock(Arc<AtomicBool>);

impl KeyRotationLock {
    /// Returns whether a key or CA rotation is running on this master.
    pub fn is_in_progress(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Takes the lock, or returns `None` if a rotation is running.
    pub fn try_lock(&self) -> Option<RotationGuard> {
        (!self.0.swap(true, Ordering::AcqRel)).then(|| RotationGuard(self.0.clone()))
    }
}

/// Sends the progress of a rotation to the client that requested it.
pub struct ProgressReporter(pub mpsc::Sender<Result<pb::Progress, Status>>);

impl ProgressReporter {
    /// Logs a rotation step and sends it to the client.
    pub async fn report(&self, step: String) {
        tracing::info!(step, "rotation");
        // The rotation continues even if the client has disconnected.
        let _ = self.0.send(Ok(pb::Progress { step, done: false })).await;
    }
}

/// Releases the `KeyRotationLock` on drop, however the rotation ends.
pub struct RotationGuard(Arc<AtomicBool>);

impl Drop for RotationGuard {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}
