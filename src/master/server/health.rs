//! The master's checks for `/livez` and `/readyz`.

use std::sync::Arc;

use apiserver::{HealthCheckResult, HealthChecker};
use consensus::RaftMemberHandle;
use replica::Replica;
use rpc::peer::PeerPool;

use crate::config::Config;
use crate::health::Verdict;

/// Provides the API server with this master's liveness and readiness checks.
#[derive(Clone)]
pub struct HealthChecks {
    pub config: Arc<Config>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub peers: PeerPool,
}

const READINESS_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

impl HealthChecks {
    /// Publishes this master's readiness to [`crate::Config::ready`] until the future is dropped.
    pub async fn publish(self) {
        loop {
            self.config.ready.send_replace(self.readiness().iter().all(|check| check.failure.is_none()));
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
    }
}

impl HealthChecker for HealthChecks {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Verdict::current(&self.consensus, &self.config.health).liveness
    }

    fn no_leader_diagnosis(&self) -> String {
        let leadership = self.replica.leadership().borrow().clone();
        super::no_leader::no_leader_message(&self.config, &leadership, &self.consensus, &self.peers)
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        Verdict::current(&self.consensus, &self.config.health).readiness
    }
}
