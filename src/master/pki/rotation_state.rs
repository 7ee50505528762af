//! The lock, the leadership check and the progress report of a key or CA rotation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use replica::{Replica, Term};
use rpc::pb;
use rpc::rotation::INTERRUPTED;
use tokio::sync::mpsc;
use tonic::Status;

/// Time for which a rotation waits for a lapsed leader lease. A write waits as long for a leader.
const LEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns once this master holds the leader lease of `term`, and so may change the keys of other masters.
///
/// # Errors
/// Fails with [`INTERRUPTED`] if the term has ended, or the lease does not return in time.
pub async fn require_lease(replica: &Replica, term: Term) -> Result<(), Status> {
    match tokio::time::timeout(LEASE_TIMEOUT, replica.wait_for_lease(term)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(Status::cancelled(INTERRUPTED)),
    }
}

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

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rotation_outlasts_a_lapse_of_the_lease() {
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        controls.depose();
        let mut required = pin!(require_lease(&replica, 1));
        assert!(poll!(&mut required).is_pending());

        tokio::time::advance(LEASE_TIMEOUT / 2).await;
        assert!(poll!(&mut required).is_pending());
        controls.lead(1);
        required.await.expect("the lease has returned");
    }

    #[tokio::test(start_paused = true)]
    async fn a_rotation_ends_without_a_quorum() {
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        controls.depose();
        assert_eq!(require_lease(&replica, 1).await.expect_err("no lease").message(), INTERRUPTED);
    }

    /// Another leader may have advanced the rotation between the two terms.
    #[tokio::test(start_paused = true)]
    async fn a_rotation_ends_with_its_term_although_the_same_master_leads_again() {
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        controls.lead(3);
        assert_eq!(require_lease(&replica, 1).await.expect_err("another term").message(), INTERRUPTED);
    }
}
