//! Exports the health of the members and the nodes as gauges, for the alert rules in `deploy/monitoring`.
//!
//! **Invariant:** the series are bounded, and those that only the leader knows are 0 on the other masters. The
//! recorder never forgets a series, so a removed machine or a former leader would otherwise be reported forever.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::task;
use consensus::{MemberProgress, RaftMemberHandle};
use control::object::header::NodeHeader;
use problem::Severity;
use replica::Replica;
use rpc::pb;
use state::State;
use state::resource::NODES;

use super::Reporter;

/// Interval at which the gauges are updated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(15);
/// Interval at which the leader collects the status of the cluster, which costs one write.
const STATUS_INTERVAL: Duration = Duration::from_secs(30);
/// A member counts as reachable if it has responded to the leader within this time.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// The exported numbers of problems, by code and severity.
pub type ProblemSeries = BTreeMap<(String, String), u64>;

/// Exports the gauges of the members and the nodes.
#[derive(Clone)]
pub struct Exporter {
    pub member_id: u64,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
}

impl Exporter {
    /// Keeps the gauges up to date. Runs until the future is dropped.
    pub async fn run(self) {
        loop {
            let is_leader = self.replica.leadership().borrow().leading.is_some();
            export_members(&self.consensus.members(), is_leader.then_some(self.member_id));
            let state = is_leader.then(|| self.replica.local_state());
            let export = task::blocking(move || export_nodes(state.as_deref()));
            if let Err(error) = task::catch_panic("status", "node gauges", export).await {
                tracing::warn!(%error, "failed to update the metrics of nodes");
            }
            tokio::time::sleep(UPDATE_INTERVAL).await;
        }
    }
}

/// Keeps the gauges of the cluster's status up to date. Runs until the future is dropped.
pub async fn export_status(reporter: Arc<Reporter>) {
    loop {
        let is_leader = reporter.replica.leadership().borrow().leading.is_some();
        let counts = if is_leader { reporter.cluster_status().await.counts } else { Vec::new() };
        export_problems(&mut reporter.problem_series.lock(), counts);
        let expiry = if is_leader { reporter.diagnosis.earliest_expiry() } else { None };
        metrics::gauge!("hactl_site_certificate_end_seconds").set(expiry.unwrap_or(0) as f64);

        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

/// Exports the numbers of problems by code and severity. A series begins with its first problem, and is 0 without one.
fn export_problems(series: &mut ProblemSeries, counts: Vec<pb::ProblemCount>) {
    series.values_mut().for_each(|total| *total = 0);
    for count in counts.into_iter().filter(|count| count.severity != Severity::Notice.as_str()) {
        series.insert((count.code, count.severity), count.total);
    }
    for ((code, severity), total) in series.iter() {
        let gauge = metrics::gauge!("hactl_status_problems", "code" => code.clone(), "severity" => severity.clone());
        gauge.set(*total as f64);
    }
}

/// Exports the gauges of Raft's members. `leader` is this master's id, if it leads.
fn export_members(members: &[MemberProgress], leader: Option<u64>) {
    let responds = |member: &&MemberProgress| {
        let is_recent = member.last_contact.is_some_and(|age| age < CONTACT_TIMEOUT);
        leader.is_some_and(|leader| member.member.id == leader || is_recent)
    };
    let voters = || members.iter().filter(|member| member.voter);
    metrics::gauge!("hactl_raft_voters").set(voters().count() as f64);
    metrics::gauge!("hactl_raft_voters_reachable").set(voters().filter(responds).count() as f64);
    let lag = members.iter().filter(responds).filter_map(|member| member.lag).max();
    metrics::gauge!("hactl_raft_max_lag_entries").set(lag.unwrap_or(0) as f64);
}

/// Exports the gauges of the nodes. `state` is `None` unless this master leads. Blocks.
fn export_nodes(state: Option<&State>) {
    let mut readiness = [("true", 0), ("false", 0), ("unknown", 0)];
    for (_, record) in state.into_iter().flat_map(|state| state.list(NODES, None)) {
        let header = NodeHeader::new(record);
        for (ready, count) in &mut readiness {
            *count += u32::from(*ready == header.readiness().as_str());
        }
    }
    for (ready, count) in readiness {
        metrics::gauge!("hactl_nodes", "ready" => ready).set(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_begins_with_its_problem_and_returns_to_zero() {
        let count = |severity: &str| pb::ProblemCount {
            code: "DiskFull".into(),
            severity: severity.into(),
            total: 2,
            omitted: 0,
        };
        let mut series = BTreeMap::new();
        for (counts, expected) in
            [(vec![count("Notice")], vec![]), (vec![count("Degraded")], vec![2]), (vec![], vec![0_u64])]
        {
            export_problems(&mut series, counts);
            assert_eq!(Vec::from_iter(series.values().copied()), expected);
        }
    }
}
