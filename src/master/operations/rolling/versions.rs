//! Raises the state machine version during a rolling upgrade, like etcd's cluster version. New apply rules take effect
//! only when the leader has confirmed that every member supports them.
//!
//! **Invariant:** the version is never raised while any member does not respond, while `cluster upgrade` may still
//! roll a master back, or beyond what a machine supports that the last upgrade skipped.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use replica::Replica;
use state::{Command, RaiseVersionOp, StoreTransactionOp, op};

use super::LiveCluster;
use crate::storage::{records, rolling};

/// Delay before the leader checks the state version again after an attempt to raise it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The leader's task that raises the state machine version to the newest one that all members support.
pub struct StateVersionUpgrader {
    /// The replica whose state version is raised.
    pub replica: Replica,
    /// The newest state version that this member supports.
    pub newest: u32,
    /// Asks every other member, and every machine that the last upgrade skipped, for the newest state version that it
    /// supports. `None` stands for one that does not respond.
    pub query_members: Box<dyn Fn() -> BoxFuture<'static, Vec<Option<u32>>> + Send + Sync>,
    /// The wall clock.
    pub now: Arc<dyn Fn() -> jiff::Timestamp + Send + Sync>,
}

impl StateVersionUpgrader {
    /// Creates the upgrader of a running master.
    pub(crate) fn new(cluster: Arc<LiveCluster>) -> Self {
        let replica = cluster.replica.clone();
        let query_members = Box::new(move || query_supported_versions(cluster.clone()).boxed());
        Self { replica, newest: state::VERSION, query_members, now: Arc::new(jiff::Timestamp::now) }
    }

    /// Raises the state version whenever all members support a newer one. A leader task. The first check is immediate,
    /// so that a new cluster uses the newest version from its first object.
    pub async fn run(self: Arc<Self>) {
        loop {
            let delay = self.reconcile().await;
            tokio::time::sleep(delay).await;
        }
    }

    /// Raises the state version if possible, and returns the delay until the next check.
    async fn reconcile(&self) -> Duration {
        let state = self.replica.local_state();
        let current = state.version();
        if current >= self.newest || rolling::holds_state_version(&state) {
            return IDLE_INTERVAL;
        }
        let Some(target) = common_version(&(self.query_members)().await, self.newest)
            .filter(|target| *target > current && *target >= state::OLDEST_VERSION)
        else {
            return IDLE_INTERVAL;
        };
        let command = Command {
            // An upgrade that has started meanwhile was checked against the current version.
            preconditions: vec![rolling::unchanged(&state)],
            ops: vec![StoreTransactionOp { kind: Some(op::OpKind::RaiseVersion(RaiseVersionOp { version: target })) }],
            time_ms: (self.now)().as_millisecond(),
            ..Command::default()
        };
        match records::propose(&self.replica, command).await {
            Ok(outcome) if outcome.rejection.is_some() => {
                tracing::debug!("the state version was not raised; will retry")
            }
            Ok(_) => tracing::info!(from = current, to = target, "raised the state version"),
            Err(status) => tracing::debug!(message = status.message(), "failed to raise the state version; will retry"),
        }
        RETRY_INTERVAL
    }
}

async fn query_supported_versions(cluster: Arc<LiveCluster>) -> Vec<Option<u32>> {
    let members = &cluster.members;
    let others = members.cached().into_iter().filter(|member| member.id != members.own_id());
    let responses = others.map(|member| async move { Some(members.status(&member).await?.supported_version) });
    let mut versions = futures::future::join_all(responses).await;
    // The skipped machines are asked only if they alone could prevent a change.
    if common_version(&versions, state::VERSION) > Some(cluster.replica.local_state().version()) {
        versions.extend(cluster.query_skipped_machines().await);
    }
    versions
}

/// Returns the newest version that every member supports, or `None` if any member did not respond.
fn common_version(responses: &[Option<u32>], own: u32) -> Option<u32> {
    if state::mutants::is_chosen("hasty-raise") {
        return Some(own);
    }
    responses.iter().copied().chain([Some(own)]).min().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_member_decides_and_an_unresponsive_one_blocks_the_upgrade() {
        for (responses, want) in [
            (vec![], Some(2)),
            (vec![Some(3), Some(2)], Some(2)),
            (vec![Some(1), Some(2)], Some(1)),
            (vec![Some(2), None], None),
        ] {
            assert_eq!(common_version(&responses, 2), want, "{responses:?}");
        }
    }
}
