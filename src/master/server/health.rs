//! The master's checks for `/livez` and `/readyz`.

use std::sync::Arc;

use apiserver::{HealthCheckResult, MasterHealthCheckProvider};

use crate::context::MasterContext;

/// Provides the API server with this master's liveness and readiness checks.
pub struct MasterLivezReadyzChecks {
    /// The components of the running master that the checks inspect.
    pub shared: Arc<MasterContext>,
}

const READINESS_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

impl MasterLivezReadyzChecks {
    /// Publishes this master's readiness to [`crate::Config::ready`] until the future is dropped.
    pub async fn publish(self) {
        loop {
            self.shared.config.ready.send_replace(self.readiness().iter().all(|check| check.failure.is_none()));
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
    }
}

impl MasterHealthCheckProvider for MasterLivezReadyzChecks {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Vec::new()
    }

    fn no_leader_diagnosis(&self) -> String {
        crate::server::no_leader::no_leader_message(&self.shared)
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        let now = self.shared.replica.leadership().borrow().clone();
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
                failure: self.shared.consensus.quarantined().map(|reason| format!("this master {reason}")),
            },
            HealthCheckResult {
                name: "disk",
                failure: self.shared.consensus.disk_problem().map(|reason| format!("this master {reason}")),
            },
        ]
    }
}
