//! Writes the `store-quota` setting into the replicated state, so that every member enforces the same limit.

use std::time::Duration;

use replica::{Error, Term};
use state::{Command, SetQuotaOp, StoreTransactionOp, op};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::LeaderContext;

/// Interval at which the stored quota is compared with the setting.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the store quota in the state equal to the setting until the term ends.
pub async fn run(leader: LeaderContext, term: Term, term_ended: CancellationToken) {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = term_ended.cancelled() => return,
            _ = ticker.tick() => {}
        }
        let state = leader.replica.local_state();
        let bytes = (leader.store_limits)().quota;
        if state.quota() == bytes {
            continue;
        }
        drop(state);
        let command = Command {
            ops: vec![StoreTransactionOp { kind: Some(op::OpKind::SetQuota(SetQuotaOp { bytes })) }],
            ..Command::default()
        };
        match leader.propose(term, command).await {
            Ok(_) => tracing::info!(bytes, "set the store quota"),
            Err(Error::Deposed(_)) => return,
            Err(error) => tracing::warn!(%error, "failed to set the store quota; will retry"),
        }
    }
}
