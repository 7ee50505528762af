//! Writes the `store-quota` setting into the replicated state, so that every member enforces the same limit.

use std::time::Duration;

use replica::{Error, Term};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::LeaderContext;

/// Interval at which the stored quota is compared with the setting.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the store quota in the state equal to the setting until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut previous = leader.replica.local_state().quota();
    loop {
        tokio::select! {
            () = term_ended.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let enforced = leader.replica.local_state().quota();
        let bytes = (leader.store_limits)().quota;
        // An API server raises the quota just before it writes the setting.
        let has_changed = std::mem::replace(&mut previous, enforced) != enforced;
        if enforced == bytes || has_changed {
            continue;
        }
        match leader.propose(term, control::cluster_settings::set_quota(bytes)).await {
            Ok(_) => tracing::info!(bytes, "set the store quota"),
            Err(Error::Deposed(_)) => return,
            Err(error) => tracing::warn!(%error, "failed to set the store quota; will retry"),
        }
    }
}
