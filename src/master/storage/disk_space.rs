//! Transfers leadership to a member with free disk space when the leader's disk is full.

use std::sync::Arc;
use std::time::Duration;

use consensus::RaftMemberHandle;
use replica::Replica;
use tokio::time::MissedTickBehavior;

use crate::membership::addresses::member_to_proto;
use crate::membership::members::Members;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Watches the leader's disk.
#[derive(Clone)]
pub struct Monitor {
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub members: Members,
}

impl Monitor {
    /// Checks once a second whether this master leads with a full disk, and if so transfers leadership. If every disk
    /// is full, the leader stays and serves reads.
    pub async fn run(self) {
        let mut ticker = tokio::time::interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticker.tick().await;
            if !self.consensus.is_disk_full() || self.replica.leadership().borrow().leading.is_none() {
                continue;
            }
            let Some(to) = self.best_voter_with_free_space().await else { continue };
            match self.consensus.transfer_leader(to).await {
                Ok(()) => tracing::warn!(to, "the disk is full: transferred leadership"),
                Err(error) => tracing::warn!(to, %error, "the disk is full; failed to transfer leadership"),
            }
        }
    }

    /// Returns the ID of the voter with the longest log among the other voters that have free disk space.
    async fn best_voter_with_free_space(&self) -> Option<u64> {
        let mut best = None;
        for known in self.consensus.members().into_iter().filter(|known| known.voter) {
            let id = known.member.id;
            if id == self.members.own_id() {
                continue;
            }
            let Some(response) = self.members.status(&member_to_proto(&known.member)).await else {
                continue;
            };
            let full = response.disk.is_some_and(|disk| disk.full);
            if !full && response.role != "stopped" {
                best = best.max(Some((response.last_log_index, id)));
            }
        }
        best.map(|(_, id)| id)
    }
}
