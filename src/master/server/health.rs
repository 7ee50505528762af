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
    pub shedding: Arc<super::shedding::State>,
}

impl HealthChecker for HealthChecks {
    fn liveness(&self) -> Vec<HealthCheckResult> {
        Verdict::current(&self.consensus, &self.config.health).liveness
    }

    fn no_leader_diagnosis(&self) -> String {
        let leadership = self.replica.leadership().borrow().clone();
        super::no_leader::no_leader_message(&self.config, &leadership, &self.consensus, &self.peers)
    }

    fn shedding_reason(&self) -> Option<String> {
        let is_shedding = *self.shedding.is_shedding.borrow();
        if !is_shedding {
            return None;
        }
        // A master that only avoids an object still answers the clients that know no other master.
        let problems = Verdict::current(&self.consensus, &self.config.health).problems;
        let only_avoids_object = matches!(problems.as_slice(), [only] if only.code == problem::Code::ObjectQuarantined);
        if only_avoids_object { None } else { self.unready_reason() }
    }

    fn readiness(&self) -> Vec<HealthCheckResult> {
        Verdict::current(&self.consensus, &self.config.health).readiness
    }
}
