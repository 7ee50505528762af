//! Writes the store's quota into the replicated state, so that every member enforces the same limit.

use std::time::Duration;

use replica::{Error, Term};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::LeaderContext;

/// Interval at which the stored quota is compared with the setting.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the store quota in the state at its [`target`] until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut previous = leader.replica.local_state().quota();
    loop {
        tokio::select! {
            () = term_ended.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let state = leader.replica.local_state();
        let enforced = state.quota();
        let bytes = target((leader.store_limits)().quota, enforced, state.memory_bytes());
        drop(state);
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

/// Returns the quota to enforce next; 0 is no limit. A quota that falls, because a master has less memory, follows the
/// objects down as they are deleted. It rejects new ones at once, but keeps the headroom that applications need.
fn target(desired: u64, enforced: u64, used: u64) -> u64 {
    if desired == 0 {
        return 0;
    }
    let floor = if enforced == 0 { used } else { used.min(enforced) };
    desired.max(floor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_falls_no_further_than_to_what_is_stored() {
        for (desired, enforced, used, expected) in [
            (100, 0, 10, 100),
            (100, 0, 150, 150),
            (0, 100, 10, 0),
            (200, 100, 105, 200),
            (100, 200, 10, 100),
            (100, 200, 150, 150),
            (100, 150, 120, 120),
            (100, 120, 125, 120),
        ] {
            assert_eq!(target(desired, enforced, used), expected, "{desired} desired, {used} of {enforced} used");
        }
    }
}
