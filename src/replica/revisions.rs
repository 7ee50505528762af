//! Notifies background loops of new revisions at a limited rate.
//!
//! A loop that reads all changes since its last run does the same work whether it is woken for each revision or for
//! many, but every wake-up takes processor time from the write that caused it.
//!
//! **Invariant:** no change is missed; its notification is late by at most [`INTERVAL`].

use std::time::Duration;

use state::Revision;
use tokio::sync::watch::{Receiver, error::RecvError};
use tokio::time::Instant;

/// Time between notifications while revisions change continuously.
pub const INTERVAL: Duration = Duration::from_millis(10);
/// Number of notifications that may follow each other without delay after a pause, so that a chain of controllers that
/// react to each other is not slowed down.
pub const BURST: u32 = 16;

/// A subscription to the applied revision whose notifications are limited by a token bucket. Created by
/// [`crate::Replica::applied_rate_limited`].
pub struct RevisionReceiver {
    revision: Receiver<Revision>,
    /// The time at which the bucket will be full again.
    refilled_at: Instant,
}

impl RevisionReceiver {
    pub(crate) fn new(revision: Receiver<Revision>) -> Self {
        Self { revision, refilled_at: Instant::now() }
    }

    /// Waits until the revision has changed since the previous notification. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the member has stopped.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        let wait = self.refilled_at.saturating_duration_since(Instant::now() + INTERVAL * (BURST - 1));
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        self.revision.changed().await?;
        self.refilled_at = self.refilled_at.max(Instant::now()) + INTERVAL;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn changes_beyond_a_burst_are_delayed_but_not_lost() {
        let revision = tokio::sync::watch::Sender::new(0);
        let mut receiver = RevisionReceiver::new(revision.subscribe());
        for number in 0..=BURST {
            revision.send_modify(|revision| *revision += 1);
            assert_eq!(tokio::time::timeout(INTERVAL / 2, receiver.changed()).await.is_ok(), number < BURST);
        }
        assert!(matches!(tokio::time::timeout(INTERVAL, receiver.changed()).await, Ok(Ok(()))));
    }
}
