//! Turns openraft's periodic tick on and off.
//!
//! openraft ticks several times per heartbeat interval to check whether a heartbeat or an election is due, which would
//! be most of an idle member's work. So ticks are enabled only when an election may be near:
//!
//! ```text
//!   leader                                        no ticks; a timer here triggers each heartbeat
//!   follower with recent leader contact           no ticks; a timer here detects a silence of `quiet`
//!   all others                                    openraft ticks, and starts elections as usual
//! ```
//!
//! **Invariant:** `quiet` is shorter than openraft's election timeout, so an election is never late.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::time::{Instant, MissedTickBehavior};

use crate::raft::leadership::LastLeaderContact;
use crate::raft::timers::AdaptiveRaftTimers;
use crate::raft::types::RaftHandle;

/// The task that enables openraft's ticks only when an election may be near, and triggers the leader's heartbeats.
pub struct RaftTicker {
    /// Handle to the local openraft instance.
    pub raft: RaftHandle,
    /// Time of the last message from a leader.
    pub contact: Arc<LastLeaderContact>,
    /// The adaptive timers, whose samples expire with each heartbeat.
    pub timers: Arc<AdaptiveRaftTimers>,
    /// The configured heartbeat interval. On a slow link openraft sends a peer's next heartbeat when the previous one
    /// has completed.
    pub heartbeat: Duration,
    /// Time without contact to the leader after which ticks are enabled. openraft starts an election a random time
    /// later.
    pub quiet: Duration,
}

impl RaftTicker {
    /// Runs until openraft stops.
    pub async fn run(self) {
        let mut role = self.raft.server_metrics();
        let mut beats = tokio::time::interval(self.heartbeat);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let leads = role.borrow_and_update().state == ServerState::Leader;
            let last_contact = self.contact.age().filter(|age| *age < self.quiet);
            self.raft.runtime_config().tick(!leads && last_contact.is_none());
            let recheck_after = self.quiet - last_contact.unwrap_or_default();
            tokio::select! {
                changed = role.changed() => if changed.is_err() { return },
                _ = beats.tick(), if leads => {
                    self.timers.expire();
                    if self.raft.trigger().heartbeat().await.is_err() {
                        return;
                    }
                }
                () = tokio::time::sleep_until(Instant::now() + recheck_after), if !leads => {}
            }
        }
    }
}
