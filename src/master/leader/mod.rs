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
//! the lease lapses ─▶ controllers and scheduling pause, the others stop ─▶ lease, barrier ─▶ all continue
//! the term ends ─▶ the token is cancelled and every loop awaited before the next term begins
//! ```
//!
//! The leader's tasks that need the components of a running master, such as its keys, are listed in `run.rs`.
//!
//! **Invariant:** the loops propose only on their own member and with their term, so a deposed leader writes nothing.
//! They hold no state that a new leader would miss.
//!
//! **Invariant:** no object can end a term. A panic fails the item that was being processed, or else restarts its own
//! loop.

mod autoscaling;
mod clock_steps;
mod compaction;
mod controllers;
mod deferred_writes;
mod heartbeats;
mod node_lifecycle;
pub(crate) mod overload;
mod panic_isolation;
mod queue;
mod quota;
mod reachability;
mod resync;
pub(crate) mod scheduler_metrics;
mod scheduling;
mod tasks;
mod term;
mod term_status;
mod worker;

use std::sync::Arc;

use control::admission::{self, AdmittedBatches};
use control::context::{Heartbeats, TimerClock};
use control::{ReconcileContext, SeedGenerator, Services, Settings, WriteBatch};
use futures::StreamExt as _;
use replica::{Error, Replica, Term};
use state::resource::PODS;
use state::{Command, CommandOutcome, Resource};
use tokio::sync::watch;

pub(crate) use deferred_writes::DeferringWriter;
pub use heartbeats::NodeHeartbeats;
pub(crate) use panic_isolation::{catch_panic, offload, poll_in_place};
pub use reachability::ReachabilityExchange;
pub use tasks::Task;

use crate::StoreLimits;
use crate::health::allow_long_waits;

/// The dependencies of the loops that run on the leader. Each loop gets a clone.
#[derive(Clone)]
pub struct LeaderContext {
    /// The replicated state that the loops read and propose to.
    pub replica: Replica,
    /// The cluster settings and the masters' addresses. A change triggers a resync of every controller.
    pub settings: watch::Receiver<Arc<Settings>>,
    /// The services that the write path calls.
    pub services: Arc<Services>,
    /// The time of each node's last heartbeat, as received by any master.
    pub heartbeats: NodeHeartbeats,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
    /// The source of random seeds. Every reconcile draws one.
    pub seeds: Arc<SeedGenerator>,
    /// The limits for history compaction and the store quota.
    pub store_limits: apiserver::Current<StoreLimits>,
    /// The source of resource usage and traffic metrics for the autoscaler.
    pub usages: Arc<dyn apiserver::ResourceUsageSource>,
    /// The connections to aggregated API servers, for their probes and their metrics.
    pub aggregation: Arc<dyn apiserver::AggregatedApiTransport>,
    /// The unfinished steps of the loops.
    pub progress: base::health::Progress,
}

impl LeaderContext {
    /// Creates the context for one reconcile, with the current time, a new seed and the current settings.
    pub(crate) fn context(&self) -> ReconcileContext {
        let state = self.replica.local_state();
        let timers = TimerClock::Monotonic(self.heartbeats.timers());
        let heartbeats = Heartbeats::Recorded(Arc::new(self.heartbeats.clone()));
        let context =
            self.services.context(&state, (self.now)(), self.seeds.next_seed(), self.settings.borrow().clone());
        ReconcileContext { timers, heartbeats, ..context }
    }

    /// Passes the intents of the loop `component` through the write path, and logs those that are rejected.
    async fn admit(&self, component: &'static str, intents: Vec<WriteBatch>) -> AdmittedBatches {
        if intents.is_empty() {
            return AdmittedBatches::default();
        }
        let state = self.replica.local_state();
        let mut context = self.context();
        let admitted = poll_in_place(admission::admit_all(intents, component, &state, &mut context, &self.services));
        let admitted = allow_long_waits(admitted).await;
        admitted.rejections.iter().for_each(|rejection| count_rejection(component, rejection));
        admitted
    }

    /// Admits and proposes the intents of a loop that tries again in its next round, whatever their outcomes are.
    pub(crate) async fn write_all(
        &self,
        term: Term,
        component: &'static str,
        intents: Vec<WriteBatch>,
    ) -> Vec<Result<CommandOutcome, Error>> {
        self.propose_all(term, self.admit(component, intents).await.commands).await
    }

    /// Proposes a command in `term` without forwarding it. If the outcome is unknown, waits until the command has been
    /// applied or never will be, so that the same change is not planned twice.
    async fn propose(&self, term: Term, mut command: Command) -> Result<CommandOutcome, Error> {
        command.term = term;
        command.time_ms = (self.now)().as_millisecond();
        match self.replica.propose_as_leader(term, command).await {
            Err(error) if state::mutants::is_chosen("doubled-pod") => Err(error),
            Err(Error::Unknown(reason)) if self.wait_for_barrier(term).await => Err(Error::Unknown(reason)),
            Err(Error::Unknown(_)) => Err(Error::Deposed(term)),
            outcome => outcome,
        }
    }

    /// Proposes commands concurrently and in order, with few enough in flight that other writes do not queue behind
    /// them for long.
    async fn propose_all(&self, term: Term, commands: Vec<Command>) -> Vec<Result<CommandOutcome, Error>> {
        let outcomes = futures::stream::iter(commands)
            .then(|command| self.pace_bindings(command))
            .map(|command| self.propose(term, command))
            .buffered(MAX_CONCURRENT_PROPOSALS);
        // Without the box, the compiler cannot prove that the callers' futures are `Send`.
        futures::FutureExt::boxed(outcomes.collect()).await
    }

    /// Holds back a command that binds pods while heartbeats are delayed. Each bound pod causes several more
    /// writes and work on its node, and nothing that runs depends on it yet.
    async fn pace_bindings(&self, command: Command) -> Command {
        let overload = self.heartbeats.overload();
        let pods = if overload.is_delayed() { count_bindings(&self.replica.local_state(), &command) } else { 0 };
        if pods > 0 {
            overload.pace_pods(pods).await;
        }
        command
    }

    /// Commits an empty command as a barrier, after which every earlier proposal of this term has been applied or never
    /// will be. Returns `false` if the term has ended or the lease has lapsed.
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

    /// Like [`Self::commit_barrier`], but waits for a lapsed lease to return. Returns `false` if the term has ended.
    async fn wait_for_barrier(&self, term: Term) -> bool {
        while self.replica.wait_for_lease(term).await.is_ok() {
            if self.commit_barrier(term).await {
                return true;
            }
            tokio::time::sleep(BARRIER_RETRY_DELAY).await;
        }
        false
    }

    /// Runs `work` while this member holds the lease of `term`. Otherwise drops it, and returns `None`.
    async fn while_leading<F: Future>(&self, term: Term, work: F) -> Option<F::Output> {
        let mut leadership = self.replica.leadership();
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| now.leading != Some(term)) => None,
            output = work => Some(output),
        }
    }
}

/// Maximum number of commands of one plan that are in flight at once.
const MAX_CONCURRENT_PROPOSALS: usize = 256;
/// Delay between attempts to commit the barrier command that resolves proposals with unknown outcomes.
const BARRIER_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

/// Returns the number of pods that a command binds. Only bindings are paced: they cause the work on the nodes, and a
/// controller's plan that waited would keep its share of the work queue's budget from all other controllers.
fn count_bindings(state: &state::State, command: &Command) -> u32 {
    let is_binding = |op: &state::StoreTransactionOp| match &op.kind {
        Some(state::op::OpKind::Put(put)) if Resource::of(&put.key) == PODS => {
            state.get(&put.key).is_some_and(|pod| pod.header.node != put.header.node)
        }
        _ => false,
    };
    command.ops.iter().map(|op| u32::from(is_binding(op))).sum()
}

/// Logs and counts a write of the control plane that admission has rejected.
fn count_rejection(component: &'static str, rejection: &admission::WriteAdmissionRejection) {
    tracing::info!(component, %rejection, "admission rejected a write; will retry");
    metrics::counter!("hactl_controller_rejected_writes_total", "controller" => component).increment(1);
}

#[cfg(test)]
pub(crate) mod tests {
    mod failover;

    use replica::memory;
    use state::State;
    use tokio_util::sync::CancellationToken;

    use super::*;

    pub fn leader(replica: Replica) -> LeaderContext {
        LeaderContext {
            usages: Arc::new(()),
            aggregation: Arc::new(()),
            progress: Default::default(),
            replica,
            settings: watch::channel(Arc::new(Settings::default())).1,
            services: Arc::default(),
            heartbeats: NodeHeartbeats::default(),
            now: Arc::new(|| jiff::Timestamp::UNIX_EPOCH),
            seeds: Arc::new(SeedGenerator::new(1)),
            store_limits: Arc::new(StoreLimits::default),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panics_is_started_again_within_its_term() {
        let starts = std::sync::atomic::AtomicUsize::new(0);
        let run = |_, _, _| async { assert!(starts.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 2, "a bug") };
        let tasks = base::task::Tasks::new(&CancellationToken::new(), &base::health::Registry::<()>::default());
        let replica = memory::start();
        let before = replica.local_state().applied().index;

        leader(replica.clone()).supervise(&tasks, "test", 1, &CancellationToken::new(), run).await;
        assert_eq!(starts.into_inner(), 3);
        assert_eq!(replica.local_state().applied().index, before + 2, "a barrier precedes each restart");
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
