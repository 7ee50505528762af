//! Transfers leadership to a member with free disk space when the leader's disk is full.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::context::MasterContext;
use crate::membership::addresses::member_to_proto;
use crate::status;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks once a second whether this master leads with a full disk, and if so transfers leadership. If every disk is
/// full, the leader stays and serves reads.
pub async fn transfer_leadership_when_full(shared: Arc<MasterContext>, shutdown: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = shutdown.cancelled() => return,
            _ = ticker.tick() => {}
        }
        if !shared.consensus.is_disk_full() || shared.replica.leadership().borrow().leading.is_none() {
            continue;
        }
        let Some(to) = best_voter_with_free_space(&shared).await else { continue };
        match shared.consensus.transfer_leader(to).await {
            Ok(()) => tracing::warn!(to, "the disk is full: transferred leadership"),
            Err(error) => tracing::warn!(to, %error, "the disk is full; failed to transfer leadership"),
        }
    }
}

/// Returns the ID of the voter with the longest log among the other voters that have free disk space.
async fn best_voter_with_free_space(shared: &MasterContext) -> Option<u64> {
    let mut best = None;
    for known in shared.consensus.members().into_iter().filter(|known| known.voter) {
        let id = known.member.id;
        if id == shared.config.member_id {
            continue;
        }
        let Some(response) = status::fetch_member_status(shared, &member_to_proto(&known.member)).await else {
            continue;
        };
        let full = response.disk.is_some_and(|disk| disk.full);
        if !full && response.role != "stopped" {
            best = best.max(Some((response.last_log_index, id)));
        }
    }
    best.map(|(_, id)| id)
}
