//! Starts the leader loops when this member begins to lead, restarts one that panics, and stops them when it no longer
//! leads.
//!
//! A lapse of the lease only pauses the controllers and the scheduler: load causes lapses, and their start would add to
//! it. The periodic loops are restarted, because what they have observed before a lapse is too old to act on.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base::task::Supervisor;
use control::Controller;
use control::controllers::ALL;
use futures::future::BoxFuture;
use replica::{Leadership, Term};
use state::Key;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::term_status::TermStatus;
use super::{LeaderContext, autoscaling, compaction, controllers, node_lifecycle, quota, scheduling};
use crate::health::{allow_long_waits, track_steps};
use crate::storage::records;

/// Delay before all loops start again if one has returned while its term continues.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// Maximum duration of a pause, after which the loops are stopped. It is below the limit of [`track_steps`].
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(10);

impl LeaderContext {
    /// Starts the grace periods of a new term. After a power cut, this master has `followed` no leader, or only too
    /// briefly for that one to mark the machines that are still booting.
    fn start_grace_period(&self, followed: &BTreeMap<u64, Instant>) {
        let state = self.replica.local_state();
        let window = self.settings.borrow().node_monitor_grace_period.saturating_mul(2);
        for (leader, since) in followed {
            // The machine of a former leader has booted. If its Node is not known, no node may get time to boot.
            let member = records::member(&state, *leader).filter(|one| state.get(&Key::node(&one.name)).is_some());
            let Some(member) = member.filter(|_| since.elapsed() < window) else {
                return self.heartbeats.start_grace_period(&state);
            };
            self.heartbeats.record(&member.name, Duration::ZERO);
        }
        self.heartbeats.start_term(&state, true);
    }

    /// Runs the leader loops whenever this member leads, until `tasks` stop. Returns when the last loop has stopped.
    pub async fn run(self, tasks: Supervisor) {
        self.run_with(ALL, tasks).await;
    }

    /// Like [`Self::run`], with the given controllers.
    pub(super) async fn run_with(self, controllers: &'static [Controller], tasks: Supervisor) {
        let shutdown = tasks.stop_token();
        let mut leadership = self.replica.leadership();
        let mut last_term = None;
        let mut lapsed = None;
        // The other leaders that this process has been in contact with, and the time of the first contact.
        let mut followed = BTreeMap::<u64, Instant>::new();
        loop {
            let is_leading = |now: &Leadership| {
                match now.leader {
                    Some(own) if now.leading.is_some() => followed.retain(|leader, _| *leader != own),
                    Some(leader) if now.serving => {
                        followed.entry(leader).or_insert_with(Instant::now);
                    }
                    _ => {}
                }
                now.leading.is_some()
            };
            let leading = tokio::select! {
                () = shutdown.cancelled() => return,
                now = leadership.wait_for(is_leading) => match now {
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
                None => self.start_grace_period(&followed),
            }
            last_term = Some(term);
            let term_ended = shutdown.child_token();
            let status = TermStatus::new();
            let mut loops = self.start_pausable(controllers, &tasks, term, &status, &term_ended);
            lapsed = self.follow_lease(&tasks, term, &status, &mut loops).await;
            term_ended.cancel();
            // Abort the loops: without a quorum a proposal may block for a long time, and its outcome is no longer
            // needed.
            loops.shutdown().await;
            tracing::info!(term, "leader loops ended");
            if lapsed.is_some() {
                continue;
            }
            // The term continues after a failure. A short delay keeps a failing loop from spinning.
            tracing::warn!(term, "a leader loop ended while this member leads; restarting all leader loops");
            tokio::select! {
                () = shutdown.cancelled() => return,
                () = tokio::time::sleep(RESTART_DELAY) => {}
            }
        }
    }

    fn still_leads(&self, term: Term) -> bool {
        self.replica.leadership().borrow().leading == Some(term)
    }

    /// Runs the periodic loops while this member holds the lease, and pauses the `pausable` ones while it does not.
    ///
    /// Returns when all loops must stop: with the time at which the lease lapsed, or `None` if a loop has failed.
    async fn follow_lease(
        &self,
        tasks: &Supervisor,
        term: Term,
        status: &TermStatus,
        pausable: &mut JoinSet<()>,
    ) -> Option<Instant> {
        let shutdown = tasks.stop_token();
        let mut leadership = self.replica.leadership();
        loop {
            let lease_ended = shutdown.child_token();
            let mut periodic = self.start_periodic(tasks, term, &lease_ended);
            let failure = tokio::select! {
                biased;
                () = shutdown.cancelled() => None,
                _ = leadership.wait_for(|now| now.leading != Some(term)) => None,
                Some(result) = pausable.join_next() => Some(result),
                // Such a loop returns when it meets a lapse, which can be too short to be seen here.
                Some(result) = periodic.join_next() => result.is_err().then_some(result),
            };
            let lapsed_at = Instant::now();
            status.set_paused(true);
            lease_ended.cancel();
            periodic.shutdown().await;

            if let Some(result) = failure {
                if let Err(error) = result {
                    tracing::error!(term, %error, "a leader loop failed; restarting all leader loops");
                }
                return (!self.still_leads(term)).then_some(lapsed_at);
            }
            let barrier = tokio::time::timeout(MAX_PAUSE, self.wait_for_barrier(term));
            if state::mutants::is_chosen("doubled-pod") || shutdown.run_until_cancelled(barrier).await != Some(Ok(true))
            {
                return Some(lapsed_at);
            }

            let pause = lapsed_at.elapsed();
            self.heartbeats.exclude_outage(pause);
            status.set_paused(false);
            tracing::info!(term, ?pause, "leader lease renewed; resuming controllers and scheduler");
        }
    }

    fn start_pausable(
        &self,
        controllers: &'static [Controller],
        tasks: &Supervisor,
        term: Term,
        status: &TermStatus,
        term_ended: &CancellationToken,
    ) -> JoinSet<()> {
        tracing::info!(
            term,
            revision = self.replica.local_state().revision(),
            "leading: starting controllers and scheduler"
        );
        let mut loops = JoinSet::new();
        let shared = status.clone();
        let reconcile = move |leader, term, ended| controllers::run(controllers, leader, term, shared.clone(), ended);
        loops.spawn(self.clone().supervise(tasks, "controllers", term, term_ended, reconcile));

        let shared = status.clone();
        let schedule = move |leader, term, ended| scheduling::run(leader, term, shared.clone(), ended);
        loops.spawn(self.clone().supervise(tasks, "scheduling", term, term_ended, schedule));
        loops
    }

    fn start_periodic(&self, tasks: &Supervisor, term: Term, lease_ended: &CancellationToken) -> JoinSet<()> {
        let mut loops = JoinSet::new();
        let autoscaling = |leader, term, _| allow_long_waits(autoscaling::run(leader, term));
        loops.spawn(self.clone().supervise(tasks, "autoscaling", term, lease_ended, autoscaling));
        loops.spawn(self.clone().supervise(tasks, "nodes", term, lease_ended, node_lifecycle::run));
        loops.spawn(self.clone().supervise(tasks, "history", term, lease_ended, compaction::run));
        loops.spawn(self.clone().supervise(tasks, "quota", term, lease_ended, quota::run));
        loops
    }

    /// Runs one leader loop, and restarts it after a panic while the other loops continue.
    ///
    /// A loop returns when it finds its term over, possibly before [`Self::run`] does, so that is not a failure.
    pub(super) fn supervise<'a, R, F>(
        self,
        tasks: &Supervisor,
        name: &'static str,
        term: Term,
        term_ended: &CancellationToken,
        run: R,
    ) -> BoxFuture<'a, ()>
    where
        R: Fn(Self, Term, CancellationToken) -> F + Send + Sync + 'a,
        F: Future<Output = ()> + Send + 'a,
    {
        let tasks = tasks.clone();
        let loop_ended = term_ended.child_token();

        Box::pin(async move {
            let has_started = AtomicBool::new(false);
            let start = || async {
                // The loop's last proposals may still be applied, and must not be planned a second time.
                let is_restart = has_started.swap(true, Ordering::Relaxed);
                if !is_restart || self.wait_for_barrier(term).await {
                    track_steps(self.progress.clone(), run(self.clone(), term, loop_ended.clone())).await;
                }

                loop_ended.cancel();
                std::future::pending::<()>().await;
            };
            loop_ended.run_until_cancelled(tasks.run_restarting(name, start)).await;
        })
    }
}
