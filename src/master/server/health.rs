//! The master's checks for `/livez` and `/readyz`.

use std::sync::Arc;

use apiserver::{HealthCheckResult, HealthChecker};
use consensus::RaftMemberHandle;
use replica::Replica;
use rpc::peer::PeerPool;

use crate::config::Config;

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
        Vec::new()
    }

    fn no_leader_diagnosis(&self) -> String {
        let leadership = self.replica.leadership().borrow().clone();
        super::no_leader::no_leader_message(&self.config, &leadership, &self.consensus, &self.peers)
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        let now = self.replica.leadership().borrow().clone();
        let leader = match now.leader {
            Some(_) => None,
            None => Some("no leader: too few masters are running or can reach each other".to_owned()),
        };
        let serving = if now.serving {
            None
        } else {
            Some("no leader was confirmed within the last 10 s, or what was committed before the start is still being applied"
                .to_owned())
        };
        vec![
            HealthCheckResult { name: "leader", failure: leader },
            HealthCheckResult { name: "caught-up", failure: serving },
            HealthCheckResult {
                name: "state",
                failure: self.consensus.quarantined().map(|reason| format!("this master {reason}")),
            },
            HealthCheckResult {
                name: "disk",
                failure: self.consensus.disk_problem().map(|reason| format!("this master {reason}")),
            },
        ]
    }
}
