//! Triggers the leader's heartbeats in real time.
//!
//! openraft's own heartbeat timer is off, because it follows the Raft clock, which the slowest peer slows down. The
//! other peers would then be measured less often, and a new leader would be slow to notice that a link is fast again.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::MissedTickBehavior;

use crate::raft::timers::AdaptiveTimers;
use crate::raft::types::RaftHandle;

/// Triggers a heartbeat at each `interval` while this member leads, until openraft stops. On a slow link openraft sends
/// a peer's next heartbeat when the previous one has completed.
pub async fn run(raft: RaftHandle, timers: Arc<AdaptiveTimers>, interval: Duration) {
    let mut role = raft.server_metrics();
    let mut beats = tokio::time::interval(interval);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let leads = role.borrow_and_update().state == ServerState::Leader;
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return },
            _ = beats.tick(), if leads => {
                timers.expire();
                if raft.trigger().heartbeat().await.is_err() {
                    return;
                }
            }
        }
    }
}
