//! The loops that run only on the leader: all controllers, the scheduler, the autoscaler, node lifecycle, compaction
//! and the store quota. They share one cancellation token per term.
//!
//! ```text
//! leadership: leading = Some(term) ──▶ run_term ─┬─ controllers   events ─▶ keys ─▶ plans ─▶ proposals
//!                                                ├─ scheduling    pending pods ─▶ bindings
//!                                                ├─ autoscaling   samples ─▶ replicas
//!                                                ├─ nodes         heartbeats ─▶ readiness, taints, evictions, Leases
//!                                                ├─ compaction    drops old object versions
//!                                                └─ quota         writes the store's size limit into the state
//! leading changes ─▶ the token is cancelled and every loop awaited before the next term begins
//! ```
//!
//! **Invariant:** the loops propose only on their own member and with their term, so a deposed leader writes nothing.
//! They hold no state that a new leader would miss.
//!
//! **Invariant:** no object can end a term. A panic fails the item that was being processed, or else restarts its own
//! loop.

mod autoscaling;
pub(crate) mod cloud_controller;
mod compaction;
mod controllers;
mod node_lifecycle;
mod panic_isolation;
mod queue;
mod quota;
mod reachability;
mod scheduling;
mod worker;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use control::controllers::ALL;
use control::{ControlSettings, ReconcileContext, SeedGenerator};
use futures::{FutureExt as _, StreamExt as _};
use replica::{Error, Replica, Term};
use state::{Command, CommandOutcome};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use node_lifecycle::NodeHeartbeats;
pub(crate) use panic_isolation::count_panic;
pub use reachability::PodReachabilityTracker;

use crate::StoreLimits;

/// The dependencies of the loops that run on the leader. Each loop gets a clone.
#[derive(Clone)]
pub struct LeaderContext {
    /// The replicated state that the loops read and propose to.
    pub replica: Replica,
    /// The cluster settings and the masters' addresses. A change triggers a resync of every controller.
    pub settings: watch::Receiver<Arc<ControlSettings>>,
    /// The time of each node's last heartbeat, as received by any master.
    pub heartbeats: NodeHeartbeats,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    /// The source of random seeds. Every reconcile draws one.
    pub seeds: Arc<SeedGenerator>,
    /// The limits for history compaction and the store quota.
    pub store_limits: StoreLimits,
    /// The source of resource usage and traffic metrics for the autoscaler.
    pub usages: Arc<dyn apiserver::UsageSource>,
}

impl LeaderContext {
    /// Creates the context for one reconcile, with the current time, a new seed and the current settings.
    fn context(&self) -> ReconcileContext {
        ReconcileContext::new((self.now)(), self.seeds.next_seed(), self.settings.borrow().clone())
    }

    /// Proposes a command in `term` without forwarding it. If the outcome is unknown, waits until the command has been
    /// applied or never will be, so that the same change is not planned twice.
    async fn propose(&self, term: Term, mut command: Command) -> Result<CommandOutcome, Error> {
        command.term = term;
        command.time_ms = (self.now)().as_millisecond();
        match self.replica.propose_as_leader(term, command).await {
            Err(error) if state::mutants::is_chosen("doubled-pod") => Err(error),
            Err(Error::Unknown(reason)) if self.commit_barrier(term).await => Err(Error::Unknown(reason)),
            Err(Error::Unknown(_)) => Err(Error::Deposed(term)),
            outcome => outcome,
        }
    }

    /// Proposes commands concurrently and in order, with few enough in flight that other writes do not queue behind
    /// them for long.
    async fn propose_all(&self, term: Term, commands: Vec<Command>) -> Vec<Result<CommandOutcome, Error>> {
        futures::stream::iter(commands)
            .map(|command| self.propose(term, command))
            .buffered(MAX_CONCURRENT_PROPOSALS)
            .collect()
            .await
    }

    /// Commits an empty command as a barrier, after which every earlier proposal of this term has been applied or never
    /// will be. Returns `false` if the term has ended.
    async fn commit_barrier(&self, term: Term) -> bool {
        loop {
            match self.replica.propose_as_leader(term, Command::default()).await {
                Ok(_) => return true,
                Err(Error::Deposed(_)) => return false,
                Err(error) => tracing::debug!(term, %error, "waiting for earlier proposals to commit"),
            }
            tokio::time::sleep(BARRIER_RETRY_DELAY).await;
        }
    }

    /// Runs the leader loops whenever this member leads, until `shutdown`. Returns when the last loop has stopped.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut leadership = self.replica.leadership();
        let mut last_term = None;
        let mut lapsed = None;
        loop {
            let leading = tokio::select! {
                () = shutdown.cancelled() => return,
                now = leadership.wait_for(|now| now.leading.is_some()) => match now {
                    Ok(now) => now.leading,
                    Err(_) => return,
                },
            };
            let Some(term) = leading else { continue };
            // A lease that lapsed and was renewed keeps its term, so earlier proposals of the loops may still be in
            // flight.
            if last_term == Some(term) && !state::mutants::is_chosen("doubled-pod") {
                let settled = tokio::select! {
                    () = shutdown.cancelled() => return,
                    settled = self.commit_barrier(term) => settled,
                };
                if !settled {
                    continue;
                }
            }
            // A new leader gives every node a full grace period. After a lapsed lease only the lapse is excluded, or
            // repeated lapses would postpone evictions forever.
            match lapsed.take().filter(|_| last_term == Some(term)) {
                Some(since) => self.heartbeats.exclude_outage(Instant::now().saturating_duration_since(since)),
                None if last_term == Some(term) => {}
                None => self.heartbeats.start_grace_period(&self.replica.local_state()),
            }
            last_term = Some(term);
            let term_ended = shutdown.child_token();
            let mut loops = self.start(term, &term_ended);
            let failed = tokio::select! {
                () = shutdown.cancelled() => false,
                _ = leadership.wait_for(|now| now.leading != Some(term)) => false,
                // A loop ends early only when its term is over.
                Some(result) = loops.join_next() => {
                    if let Err(failed) = result {
                        tracing::error!(term, error = %failed, "a leader loop failed; restarting all leader loops");
                    }
                    true
                }
            };
            let over = Instant::now();
            term_ended.cancel();
            // Abort the loops: without a quorum a proposal may block for a long time, and its outcome is no longer
            // needed.
            loops.shutdown().await;
            tracing::info!(term, "leader loops ended");
            if !failed || !self.still_leads(term) {
                lapsed = Some(over);
                continue;
            }
            // The term continues after a failure. A short delay keeps a failing loop from spinning.
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(RESTART_DELAY) => {}
            }
        }
    }

    fn still_leads(&self, term: Term) -> bool {
        self.replica.leadership().borrow().leading == Some(term)
    }

    fn start(&self, term: Term, term_ended: &CancellationToken) -> JoinSet<()> {
        tracing::info!(
            term,
            revision = self.replica.local_state().revision(),
            "leading: starting controllers and scheduler"
        );
        let mut loops = JoinSet::new();
        let controllers = |leader, term, term_ended| controllers::run(ALL, leader, term, term_ended);
        let autoscaling = |leader, term, _| autoscaling::run(leader, term);
        loops.spawn(self.clone().supervise("controllers", term, term_ended.clone(), controllers));
        loops.spawn(self.clone().supervise("scheduling", term, term_ended.clone(), scheduling::run));
        loops.spawn(self.clone().supervise("autoscaling", term, term_ended.clone(), autoscaling));
        loops.spawn(self.clone().supervise("nodes", term, term_ended.clone(), node_lifecycle::run));
        loops.spawn(self.clone().supervise("history", term, term_ended.clone(), compaction::run));
        loops.spawn(self.clone().supervise("quota", term, term_ended.clone(), quota::run));
        loops
    }

    /// Runs one leader loop, and restarts it after a panic while the other loops continue.
    async fn supervise<F: Future<Output = ()>>(
        self,
        name: &'static str,
        term: Term,
        term_ended: CancellationToken,
        run: impl Fn(Self, Term, CancellationToken) -> F,
    ) {
        while AssertUnwindSafe(run(self.clone(), term, term_ended.clone())).catch_unwind().await.is_err() {
            count_panic("leader", name);
            tokio::time::sleep(RESTART_DELAY).await;
            // The loop's last proposals may still be applied, and must not be planned a second time.
            if !self.commit_barrier(term).await {
                return;
            }
        }
    }
}

/// Maximum number of commands of one plan that are in flight at once.
const MAX_CONCURRENT_PROPOSALS: usize = 256;
/// Delay before a failed leader loop is restarted.
const RESTART_DELAY: std::time::Duration = std::time::Duration::from_secs(1);
/// Delay between attempts to commit the barrier command that resolves proposals with unknown outcomes.
const BARRIER_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use replica::memory;
    use state::State;

    use super::*;

    pub fn leader(replica: Replica) -> LeaderContext {
        LeaderContext {
            usages: Arc::new(()),
            replica,
            settings: watch::channel(Arc::new(ControlSettings::default())).1,
            heartbeats: NodeHeartbeats::default(),
            now: Arc::new(|| jiff::Timestamp::UNIX_EPOCH),
            seeds: Arc::new(SeedGenerator::new(1)),
            store_limits: StoreLimits::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panics_is_started_again_within_its_term() {
        let starts = std::sync::atomic::AtomicUsize::new(0);
        let run = |_, _, _| async { assert!(starts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 2, "a bug") };
        leader(memory::start()).supervise("test", 1, CancellationToken::new(), run).await;
        assert_eq!(starts.into_inner(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn the_barrier_commits_only_in_the_current_term() {
        let (replica, controls) = memory::start_controlled(State::default());
        let leader = leader(replica.clone());
        let before = replica.local_state().applied().index;
        assert!(leader.commit_barrier(1).await);
        assert_eq!(replica.local_state().applied().index, before + 1, "one entry behind all others");
        assert_eq!(replica.local_state().revision(), 0, "which changes nothing");
        controls.depose();
        assert!(!leader.commit_barrier(1).await);
        controls.lead(2);
        assert!(!leader.commit_barrier(1).await);
        assert!(leader.commit_barrier(2).await);
    }
}
