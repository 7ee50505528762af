//! Publishes the current leadership on a watch channel. It is recomputed when openraft's metrics change and when a
//! lease expires.
//!
//! openraft keeps a partitioned leader in its role. Here a member counts as leader only while a quorum has acknowledged
//! it within the lease, and only after it has applied an entry of its own term.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{RaftMetrics, ServerState};
use replica::Leadership;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::raft::timers::AdaptiveTimers;
use crate::raft::types::{RaftHandle, RaftTypes};
use crate::state_machine::PublishedState;

/// A master that has not confirmed a leader for this long serves only health and its own status.
const SERVING_TIMEOUT: Duration = Duration::from_secs(10);
/// Sleep duration used when no lease or timeout is pending.
const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// Tracks when this follower last received a message from a leader that it accepts.
pub struct LastLeaderContact {
    since: Instant,
    /// Time of the last contact, in milliseconds after `since`, plus one. Zero means never.
    last_contact_ms: AtomicU64,
    expired: AtomicBool,
    changed: Notify,
}

impl LastLeaderContact {
    /// Creates a tracker that has had no contact with a leader yet.
    pub fn new() -> Self {
        Self {
            since: Instant::now(),
            last_contact_ms: AtomicU64::new(0),
            expired: AtomicBool::new(true),
            changed: Notify::new(),
        }
    }

    /// Records a message from the leader, and wakes the leadership watcher if contact had been lost.
    pub fn record(&self) {
        let now = self.since.elapsed().as_millis() as u64 + 1;
        self.last_contact_ms.store(now, Ordering::Relaxed);
        if self.expired.load(Ordering::Relaxed) && self.expired.swap(false, Ordering::Relaxed) {
            self.changed.notify_one();
        }
    }

    /// Wakes the leadership watcher because another of its inputs has changed.
    pub fn notify_watcher(&self) {
        self.changed.notify_one();
    }

    /// Returns the time since the last contact with a leader, or `None` if there was none.
    pub fn age(&self) -> Option<Duration> {
        let last_contact = self.last_contact_ms.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.since.elapsed().saturating_sub(Duration::from_millis(last_contact)))
    }
}

/// Waits until this member no longer considers `leader` to be the leader.
pub async fn wait_leader_change(raft: &RaftHandle, leader: u64) {
    // An error means that this member stops, which ends the wait too.
    let _ = raft.metrics().wait_until(|metrics| metrics.current_leader != Some(leader)).await;
}

/// Waits until this member's term is at least `term`.
pub async fn wait_for_term(raft: &RaftHandle, term: u64) {
    // An error means that this member stops, which ends the wait too.
    let _ = raft.metrics().wait_until(|metrics| metrics.current_term >= term).await;
}

/// Waits until openraft has stopped. Its metrics then hold the reason, unless it has panicked.
pub async fn wait_until_stopped(raft: &RaftHandle) {
    // All of openraft's channels close together. Unlike its metrics, this one does not change with every write.
    let mut votes = raft.watch_vote_progress();
    while votes.changed().await.is_ok() {}
}

/// The task that derives the published `Leadership` from openraft's metrics and the leader lease.
pub struct LeadershipWatcher {
    /// Raft id of this member.
    pub id: u64,
    /// Handle to the local openraft instance.
    pub raft: RaftHandle,
    /// Time of the last message from a leader.
    pub contact: Arc<LastLeaderContact>,
    /// The applied state, checked for quarantine.
    pub published: Arc<PublishedState>,
    /// The adaptive timers, which compute the remaining leader lease.
    pub timers: Arc<AdaptiveTimers>,
    /// Knows whether this member was rolled back.
    pub rollback: Arc<crate::rollback::Guard>,
    /// The last log index at startup. The member serves only after this much is known to be committed and has been
    /// applied.
    pub last_at_start: Option<u64>,
    /// The channel on which leadership changes are published.
    pub out: Arc<watch::Sender<Leadership>>,
}

impl LeadershipWatcher {
    /// Publishes leadership changes until openraft stops.
    pub async fn run(self) {
        let mut metrics = self.raft.metrics();
        let mut recovered = None;
        // Reuse one timer: creating a new one for every heartbeat would wake the timer driver.
        let sleep = tokio::time::sleep(IDLE_INTERVAL);
        tokio::pin!(sleep);
        loop {
            let wake = {
                let metrics = metrics.borrow_and_update();
                // Measured here, so that a write wakes no further task.
                let last = metrics.last_log_index;
                let applied = metrics.last_applied.map(|id| id.index);
                self.published.commit_latency.observe(metrics.current_term, last.unwrap_or(0), applied.unwrap_or(0));
                self.evaluate(&metrics, &mut recovered)
            };
            sleep.as_mut().reset(Instant::now() + wake);
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { break },
                () = self.contact.changed.notified() => {}
                () = &mut sleep => {}
            }
        }
        self.out.send_if_modified(|observed| {
            let over = Leadership { term: observed.term, ..Leadership::default() };
            std::mem::replace(observed, over.clone()) != over
        });
    }

    /// Publishes the current leadership and returns how long it stays valid if nothing else happens.
    fn evaluate(&self, metrics: &RaftMetrics<RaftTypes>, recovered: &mut Option<CatchUpState>) -> Duration {
        let acked = self.quorum_acked(metrics);
        let leads = metrics.running_state.is_ok()
            && metrics.state == ServerState::Leader
            && metrics.vote.committed
            && metrics.vote.leader_id.voted_for == self.id
            && metrics.vote.leader_id.term == metrics.current_term;
        let applied_own = metrics.last_applied.is_some_and(|id| id.leader_id.term == metrics.current_term);
        let lease = if leads { self.remaining_lease(metrics) } else { None };
        let leading = (applied_own && lease.is_some()).then_some(metrics.current_term);

        let last_contact = if leads { acked } else { self.contact.age() };
        let confirmed = metrics.running_state.is_ok() && last_contact.is_some_and(|age| age < SERVING_TIMEOUT);
        if !confirmed && !leads {
            self.contact.expired.store(true, Ordering::Relaxed);
        }
        self.update_catch_up(metrics, recovered);
        let done = matches!(recovered, Some(CatchUpState::Done)) || leading.is_some();
        // A member that has diverged or was rolled back neither leads nor serves, whatever its Raft role.
        let trusted = self.published.quarantined.get().is_none() && self.rollback.is_intact();
        let leading = leading.filter(|_| trusted);
        let now = Leadership {
            leader: metrics.current_leader.filter(|_| metrics.running_state.is_ok()),
            term: metrics.current_term,
            leading,
            serving: confirmed && done && trusted,
        };
        self.out.send_if_modified(|observed| {
            if *observed == now {
                return false;
            }
            tracing::info!(leader = ?now.leader, term = now.term, leading = ?now.leading, serving = now.serving, "leadership");
            metrics::gauge!("hactl_raft_term").set(now.term as f64);
            metrics::gauge!("hactl_raft_has_leader").set(f64::from(u8::from(now.leader.is_some())));
            if now.leader.is_some() && now.leader != observed.leader {
                metrics::counter!("hactl_raft_leader_changes_total").increment(1);
            }
            metrics::gauge!("hactl_raft_is_leader").set(f64::from(u8::from(now.leading.is_some())));
            *observed = now.clone();
            true
        });
        let serving = last_contact.and_then(|age| SERVING_TIMEOUT.checked_sub(age)).filter(|left| !left.is_zero());
        // Add a millisecond so that the deadline has passed at the next evaluation.
        lease.into_iter().chain(serving).min().map_or(IDLE_INTERVAL, |wait| wait + Duration::from_millis(1))
    }

    /// Returns the time since a quorum last acknowledged this leader.
    fn quorum_acked(&self, metrics: &RaftMetrics<RaftTypes>) -> Option<Duration> {
        if self.is_only_voter(metrics) {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.map(|instant| instant.age())
    }

    /// Returns the remaining duration of this leader's lease, or `None` if it has expired.
    fn remaining_lease(&self, metrics: &RaftMetrics<RaftTypes>) -> Option<Duration> {
        if self.is_only_voter(metrics) {
            return Some(IDLE_INTERVAL);
        }
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        let remaining = self.timers.remaining_lease(metrics.current_term, *metrics.last_quorum_acked?, voter_sets);
        (!remaining.is_zero()).then_some(remaining)
    }

    fn is_only_voter(&self, metrics: &RaftMetrics<RaftTypes>) -> bool {
        let mut voters = metrics.membership_config.membership().get_joint_config().iter().flatten();
        voters.next() == Some(&self.id) && voters.all(|voter| *voter == self.id)
    }

    /// Advances the catch-up after a restart. openraft never restores `cluster_committed` from disk, so its first value
    /// that covers the log at startup is the index that must be applied.
    fn update_catch_up(&self, metrics: &RaftMetrics<RaftTypes>, recovered: &mut Option<CatchUpState>) {
        let committed = metrics.cluster_committed.map(|id| id.index);
        // A tail that a new leader replaced was never committed.
        let tail = self.last_at_start.min(metrics.last_log_index);
        if recovered.is_none()
            && let Some(committed) = committed
            && Some(committed) >= tail
        {
            *recovered = Some(CatchUpState::Until(committed));
        }
        if let Some(CatchUpState::Until(index)) = recovered
            && metrics.last_applied.is_some_and(|id| id.index >= *index)
        {
            *recovered = Some(CatchUpState::Done);
        }
    }
}

enum CatchUpState {
    /// The member must apply the log up to this index before it serves.
    Until(u64),
    Done,
}
