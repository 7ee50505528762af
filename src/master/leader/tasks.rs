//! Starts and stops a task with this member's leadership.
//!
//! Unlike the loops in `term.rs`, these tasks need the components of a running master, and each of their steps is
//! idempotent, so they start without waiting for earlier proposals. A task is stopped by dropping its future.
//!
//! **Invariant:** a task that panics or returns is reported and restarted, and affects no other task.

use base::task::{Outcome, Supervisor};
use futures::FutureExt as _;
use replica::{Replica, Term};

/// A background task that runs only while this member leads.
pub struct Task<S> {
    /// The name of the task in log lines, metrics and the status.
    name: &'static str,
    /// Whether the task continues while the leader lease has lapsed, and stops only when the Raft term changes.
    survives_lease_lapses: bool,
    start: S,
}

impl<S, F> Task<S>
where
    S: Fn(Term) -> F + Send + Sync + 'static,
    F: Future<Output: Outcome> + Send + 'static,
{
    /// Creates a task that calls `start` whenever this member begins to lead, and after a failure.
    pub fn new(name: &'static str, start: S) -> Self {
        Self { name, survives_lease_lapses: false, start }
    }

    /// Keeps the task running until the term changes. For work that takes minutes and fences its own effects.
    pub fn surviving_lease_lapses(self) -> Self {
        Self { survives_lease_lapses: true, ..self }
    }

    /// Runs the task in `tasks` whenever the member of `replica` leads.
    pub fn spawn(self, tasks: &Supervisor, replica: &Replica) {
        tasks.once(self.name, self.follow_leadership(tasks.clone(), replica.clone()));
    }

    /// Returns when the replica or `tasks` stop.
    async fn follow_leadership(self, tasks: Supervisor, replica: Replica) {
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
                () = tasks.run_restarting(self.name, || (self.start)(term)) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use base::health::Registry;
    use base::task::Tasks;
    use parking_lot::Mutex;
    use replica::memory;
    use state::State;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_runs_only_while_leading_and_is_restarted_after_a_panic() {
        let (replica, controls) = memory::start_controlled(State::default());
        let starts = Arc::new(Mutex::new(Vec::new()));
        let run = |starts: Arc<Mutex<Vec<Term>>>, term| async move {
            starts.lock().push(term);
            let count = starts.lock().len();
            assert!(count > 1, "a bug");
            std::future::pending::<()>().await;
        };
        let health = Registry::<()>::default();
        let tasks = Tasks::new(&CancellationToken::new(), &health);
        let recorded = starts.clone();
        Task::new("test", move |term| run(recorded.clone(), term)).spawn(&tasks, &replica);

        // Each running instance holds a reference, in addition to the test and the task.
        let observe = async || {
            tokio::time::sleep(Duration::from_secs(2)).await;
            (starts.lock().clone(), Arc::strong_count(&starts) - 2)
        };
        assert_eq!(observe().await, (vec![1, 1], 1));
        assert!(!health.current().is_empty(), "the panic is reported");
        controls.depose();
        assert_eq!(observe().await, (vec![1, 1], 0));
        assert!(health.current().is_empty(), "only the leader reports it");
        controls.lead(2);
        assert_eq!(observe().await, (vec![1, 1, 2], 1));
    }
}
