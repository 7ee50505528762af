//! Tests that the cluster commits writes.
//!
//! The test is a command without operations. Like any write it is forwarded, synced by a majority and applied, but it
//! changes no revision and wakes no watcher.

use std::time::Duration;

use replica::Replica;
use state::Command;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// A write that takes longer counts as failed.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a committed write answers further checks.
const VALIDITY: Duration = Duration::from_secs(1);

/// Commits at most one test write per second, however many callers there are.
#[derive(Default)]
pub struct WriteProbe {
    committed_at: Mutex<Option<Instant>>,
}

impl WriteProbe {
    /// Returns why no write can be committed through `replica`, or `None` if one just was. It takes at most 5 s.
    pub async fn failure(&self, replica: &Replica) -> Option<String> {
        let written = timeout(TIMEOUT, self.write(replica)).await;
        written.unwrap_or_else(|_| Some(format!("a test write took more than {} s", TIMEOUT.as_secs())))
    }

    async fn write(&self, replica: &Replica) -> Option<String> {
        let mut committed_at = self.committed_at.lock().await;
        if committed_at.is_some_and(|at| at.elapsed() < VALIDITY) {
            return None;
        }

        // A command without operations or preconditions cannot be rejected.
        if let Err(error) = replica.propose(Command::default()).await {
            return Some(error.to_string());
        }
        *committed_at = Some(Instant::now());
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hanging_writes_are_reported_in_time_and_no_revision_changes() {
        let (replica, controls) = replica::memory::start_controlled(state::State::default());
        let revision = replica.local_state().revision();
        let probe = WriteProbe::default();
        assert_eq!(probe.failure(&replica).await, None);

        controls.pause();
        assert_eq!(probe.failure(&replica).await, None, "the last write is reused");
        tokio::time::advance(VALIDITY).await;
        let started = Instant::now();
        let (first, second) = tokio::join!(probe.failure(&replica), probe.failure(&replica));
        assert!(first.is_some() && second.is_some());
        assert!(started.elapsed() < 2 * TIMEOUT);

        controls.resume();
        assert_eq!(probe.failure(&replica).await, None);
        assert_eq!(replica.local_state().revision(), revision);
    }
}
