//! The table of a master's leader-only tasks, and the one loop that starts and stops each with leadership.
//!
//! Unlike the loops in `term.rs`, these tasks need the components of a running master, and each of their steps is
//! idempotent, so they start without waiting for earlier proposals. A task is stopped by dropping its future.
//!
//! **Invariant:** a task that panics is logged, counted and restarted, and affects no other task.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use base::task::report_panic;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use replica::{ReplicatedStoreHandle, Term};

use super::panic_isolation::RESTART_DELAY;
use super::{LeaderContext, cloud_controller};
use crate::aggregation::{availability, front_proxy};
use crate::context::MasterContext;
use crate::membership::versions::StateVersionUpgrader;
use crate::pki::token_signing::MasterServiceAccountSigner;
use crate::pki::{ca_rotation, encryption_keys, token_secrets, token_signing};
use crate::snapshot;

/// Returns the leader-only tasks of a master. To add a task, add it here.
pub(crate) fn all_tasks(
    shared: &Arc<MasterContext>,
    signer: Arc<MasterServiceAccountSigner>,
    leader: LeaderContext,
) -> Vec<LeaderOnlyBackgroundTask> {
    let upgrade =
        LeaderOnlyBackgroundTask::new("upgrade", &Arc::new((shared.clone(), leader.clone())), |both, term| {
            crate::upgrade::run(both.0.clone(), both.1.clone(), term)
        });
    let mut tasks = vec![
        upgrade.surviving_lease_lapses(),
        LeaderOnlyBackgroundTask::state_version(StateVersionUpgrader::new(shared.clone())),
        LeaderOnlyBackgroundTask::new("encryption-keys", shared, |shared, _| encryption_keys::run(shared)),
        LeaderOnlyBackgroundTask::new("token-signing-keys", shared, |shared, _| token_signing::run(shared)),
        LeaderOnlyBackgroundTask::new("token-secrets", shared, move |shared, term| {
            token_secrets::run(shared, signer.clone(), term)
        }),
        LeaderOnlyBackgroundTask::new("certificate-authorities", shared, |shared, _| ca_rotation::run(shared)),
        LeaderOnlyBackgroundTask::new("front-proxy-certificates", shared, |shared, _| front_proxy::run(shared)),
        LeaderOnlyBackgroundTask::new("apiservice-availability", &Arc::new(leader), availability::run),
    ];
    if let Some(cloud) = shared.config.settings.cloud.clone() {
        let task = LeaderOnlyBackgroundTask::new("cloud", shared, move |shared, term| {
            cloud_controller::run(shared, cloud.clone(), term)
        });
        tasks.push(task.surviving_lease_lapses());
    }
    if let Some(config) = shared.config.automatic_snapshots.clone() {
        let task = LeaderOnlyBackgroundTask::new("snapshots", shared, move |shared, term| {
            snapshot::auto::run(shared, config.clone(), term)
        });
        tasks.push(task.surviving_lease_lapses());
    }
    tasks
}

/// A background task that runs only while this member leads.
pub struct LeaderOnlyBackgroundTask {
    /// The name of the task in log lines.
    name: &'static str,
    /// Whether the task continues while the leader lease has lapsed, and stops only when the Raft term changes.
    survives_lease_lapses: bool,
    start: Box<dyn Fn(Term) -> BoxFuture<'static, ()> + Send + Sync>,
}

impl LeaderOnlyBackgroundTask {
    fn new<C: Send + Sync + 'static, F: Future<Output = ()> + Send + 'static>(
        name: &'static str,
        context: &Arc<C>,
        start: impl Fn(Arc<C>, Term) -> F + Send + Sync + 'static,
    ) -> Self {
        let context = context.clone();
        Self { name, survives_lease_lapses: false, start: Box::new(move |term| start(context.clone(), term).boxed()) }
    }

    /// Creates the task that raises the state machine version.
    pub fn state_version(upgrader: StateVersionUpgrader) -> Self {
        Self::new("state-version", &Arc::new(upgrader), |upgrader, _| upgrader.run())
    }

    /// Keeps the task running until the term changes. For work that takes minutes and fences its own effects.
    fn surviving_lease_lapses(self) -> Self {
        Self { survives_lease_lapses: true, ..self }
    }

    /// Runs the task whenever this member leads. Returns when the replica stops; drop the future to stop earlier.
    pub async fn run(self, replica: ReplicatedStoreHandle) {
        let mut leadership = replica.leadership();
        loop {
            let leading = leadership.wait_for(|now| now.leading.is_some()).await.map(|now| now.leading);
            let Ok(Some(term)) = leading else { return };
            let lost = leadership
                .wait_for(|now| if self.survives_lease_lapses { now.term != term } else { now.leading != Some(term) })
                .map(|lost| lost.is_ok());
            tokio::select! {
                biased;
                replica_runs = lost => if !replica_runs { return },
                never = self.supervise(term) => match never {},
            }
        }
    }

    /// Runs the task and restarts it after a panic. A task that returns is not started again in this term.
    async fn supervise(&self, term: Term) -> std::convert::Infallible {
        while AssertUnwindSafe((self.start)(term)).catch_unwind().await.is_err() {
            report_panic("leader", self.name);
            tokio::time::sleep(RESTART_DELAY).await;
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use replica::memory;
    use state::State;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_runs_only_while_leading_and_is_restarted_after_a_panic() {
        let (replica, controls) = memory::start_controlled(State::default());
        let starts = Arc::new(Mutex::new(Vec::new()));
        let task = LeaderOnlyBackgroundTask::new("test", &starts, |starts: Arc<Mutex<Vec<Term>>>, term| async move {
            starts.lock().push(term);
            let count = starts.lock().len();
            assert!(count > 1, "a bug");
            std::future::pending::<()>().await;
        });
        tokio::spawn(task.run(replica));
        // Each running instance holds a reference, in addition to the test and the task.
        let observe = async || {
            tokio::time::sleep(RESTART_DELAY * 2).await;
            (starts.lock().clone(), Arc::strong_count(&starts) - 2)
        };
        assert_eq!(observe().await, (vec![1, 1], 1));
        controls.depose();
        assert_eq!(observe().await, (vec![1, 1], 0));
        controls.lead(2);
        assert_eq!(observe().await, (vec![1, 1, 2], 1));
    }
}
