//! Collects the status of this member and of the whole cluster for `hactl cluster status` and the cluster API.
//!
//! ```text
//! masters, ports, test write, stored objects, diagnosis ─▶ problems ─▶ `grouping` ─▶ `summary`: lists and verdict
//! ```
//!
//! **Invariant:** a check that fails or takes too long is itself a problem.

mod address_problems;
pub(crate) mod cluster_api;
pub(crate) mod diagnosis;
pub(crate) mod gauges;
mod grouping;
mod history;
pub mod json;
mod masters;
mod member;
mod node_summary;
mod nodes;
mod ports;
mod redundancy;
pub(crate) mod rolling;
pub(crate) mod salvage;
pub(crate) mod snapshots;
mod store;
mod summary;
mod write_probe;
mod writers;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use base::health::Registry;
use base::task;
use consensus::RaftMemberHandle;
use control::diagnosis::{Entry, FirstSeen, FullMessages, full_messages};
use control::network::addresses;
use parking_lot::Mutex;
use problem::{Code, Problem, Severity};
use replica::Replica;
use rpc::pb;
use rpc::pki::unix_now;
use rpc::problem::{decode, encode};

use self::grouping::Effect;
use self::masters::{Survey, has_reachable_quorum};
pub use self::nodes::node_summaries;
use crate::check::Check;
use crate::config::Config;
use crate::membership::former;
use crate::oidc::Authenticator;
use crate::peers::members::{Members, STATUS_TIMEOUT};
use crate::pki::keyring::EncryptionKeyring;
use crate::pki::trust::CertificateManager;
use crate::server::webhook_monitor::AdmissionWebhookTracker;
use crate::sessions::{self, SessionManager};

/// Time for which the status waits for the diagnosis of the applications. The test write may take as long.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(5);

base::thread_safe! {
    /// Collects the status of this member and of the cluster.
    pub struct Reporter {
        pub config: Arc<Config>,
        /// The random ID of this process.
        pub incarnation: u64,
        pub consensus: Arc<RaftMemberHandle>,
        pub replica: Replica,
        pub members: Members,
        pub sessions: SessionManager,
        pub diagnosis: Arc<diagnosis::DiagnosisCache>,
        pub trust: Arc<CertificateManager>,
        pub keys: Arc<EncryptionKeyring>,
        pub webhooks: Arc<AdmissionWebhookTracker>,
        pub write_probe: write_probe::WriteProbe,
        pub redundancy: redundancy::RedundancyCheck,
        pub first_seen: Mutex<FirstSeen>,
        pub problem_series: Mutex<gauges::ProblemSeries>,
        pub oidc: Arc<Authenticator>,
        pub health: Registry<Check>,
    }
}

/// The results of the checks that need a leader. Without one, a write would only wait, and no status of a pod changes.
#[derive(Default)]
struct LeaderChecks {
    failed_write: Option<Problem>,
    applications: Arc<[Entry]>,
    problems: Vec<Problem>,
}

impl Reporter {
    /// Returns the status of the cluster, querying all members concurrently.
    ///
    /// Its list of problems is empty only if a write was just committed. Every wait for a disk or a peer has a timeout.
    pub async fn cluster_status(&self) -> pb::ClusterStatusResponse {
        self.collect_status().await.0
    }

    /// Returns the status, and the messages that its redaction needs.
    async fn collect_status(&self) -> (pb::ClusterStatusResponse, FullMessages) {
        let survey = self.survey().await;
        let has_leader = survey.leader.is_some();
        let checks = async { if has_leader { self.leader_checks().await } else { LeaderChecks::default() } };
        let (checks, closed_ports, blocked_peers) =
            tokio::join!(checks, self.api_port_problems(&survey.members), self.blocked_peers(&survey.members));
        let LeaderChecks { failed_write, applications, problems: other_problems } = checks;
        let write_committed = has_leader && failed_write.is_none();

        // A node's problem heads the entry of its machine, because it says more than that of the master.
        let (nodes, mut problems) = self.check_objects(survey.members.len()).await;
        problems.extend(survey.problems(&blocked_peers));
        problems.extend(self.trust.clocks.skewed_nodes(&nodes));
        ports::merge(&mut problems, closed_ports);
        // Another problem may explain it, and the sessions of a master that does not respond are unknown.
        if write_committed && problems.iter().all(|problem| problem.severity == Severity::Notice) {
            problems.extend(nodes::disconnected(&survey.members, &nodes));
        }
        problems.extend(other_problems);
        let effects = survey.effects(failed_write, &self.config.name);

        let state = self.replica.local_state();
        let mut status = pb::ClusterStatusResponse {
            cluster_id: self.config.cluster_id.clone(),
            epoch: self.config.epoch,
            leader: survey.leader.unwrap_or_default(),
            write_committed,
            members: survey.members,
            nodes,
            removed_masters: former::removed_names(&state),
            awaited_masters: former::awaited(&state).into_iter().map(|(_, master)| master.name).collect(),
            automatic_snapshots: Some(crate::status::snapshots::status(&self.config, &state)),
            ..Default::default()
        };
        crate::status::rolling::add_to_cluster_status(&mut status, &state);

        let finish = move || (conclude(status, problems, effects, &applications), full_messages(&applications));
        let (mut status, messages) = task::blocking(finish).await;
        self.stamp(&mut status);
        (status, messages)
    }

    /// Sets `since` in the problems and notices that lack it.
    fn stamp(&self, status: &mut pb::ClusterStatusResponse) {
        let mut first_seen = self.first_seen.lock();
        first_seen.begin_round(unix_now());
        for list in [&mut status.problems, &mut status.notices] {
            let mut problems = decode(list);
            first_seen.stamp(&mut problems);
            *list = encode(problems);
        }
    }

    /// Asks all masters, and finds out why those that run do not answer.
    async fn survey(&self) -> Survey {
        let (mut members, rejection) = self.query_members().await;
        let mut isolation = Vec::from_iter(rejection);
        let mut clocks = self.trust.clocks.skewed_masters(&self.config.name, &members);
        if !has_reachable_quorum(&members) {
            if self.trust.clocks.has_quorum() && isolation.is_empty() {
                // The masters run but may reject each other's certificates, which is no reason for disaster recovery.
                isolation = self.trust.clocks.skewed_masters(&self.config.name, &[]);
                clocks.clear();
            }

            // A leader that was just partitioned still believes that it leads until its lease expires.
            tokio::time::sleep(self.consensus.timing().election_timeout.min(2 * STATUS_TIMEOUT) / 2).await;
            let own_id = self.members.own_id();
            let own = members.iter_mut().filter_map(|member| member.status.as_mut()).find(|own| own.id == own_id);
            if let Some(own) = own {
                *own = self.own_status().await;
            }
        }

        let newest = members.iter().filter_map(|member| member.status.as_ref()).map(|own| own.last_log_index).max();
        let newest = newest.unwrap_or_default();
        for member in &mut members {
            member.lag = member.status.as_ref().map_or(0, |status| newest.saturating_sub(status.applied_index));
        }

        // The last known leader may have died since, so rely on each member's own report.
        let leads = |member: &&pb::MemberStatus| member.status.as_ref().is_some_and(|status| status.role == "leader");
        let leader = members.iter().find(leads).and_then(|member| member.member.as_ref()).map(|info| info.id);
        if leader.is_none() && isolation.is_empty() {
            isolation = self.closed_ports(&members).await;
        }
        Survey { members, leader, isolation, clocks }
    }

    /// Returns the status of each member, and the first rejection of this master by another.
    async fn query_members(&self) -> (Vec<pb::MemberStatus>, Option<Problem>) {
        let known = self.consensus.members();
        let queries = self.members.current().into_iter().map(|member| async move {
            let answer = match member.id == self.members.own_id() {
                true => Ok(self.own_status().await),
                false => self.members.try_status(&member, 0).await,
            };
            (member, answer)
        });
        let answers = futures::future::join_all(queries).await;

        let mut members = Vec::new();
        let mut rejection = None;
        for (member, answer) in answers {
            rejection = rejection.or_else(|| masters::rejection(&self.config.name, &member.name, &answer));
            let voter = known.iter().any(|known| known.member.id == member.id && known.voter);
            let status = answer.ok();
            members.push(pb::MemberStatus { voter, reachable: status.is_some(), status, member: Some(member), lag: 0 });
        }
        (members, rejection)
    }

    async fn leader_checks(&self) -> LeaderChecks {
        let (failed_write, diagnosis, problems) = tokio::join!(
            self.write_problem(),
            await_diagnosis(self.diagnosis.get()),
            self.redundancy.notices(self.replica.local_state())
        );

        let mut checks = LeaderChecks { failed_write, problems, ..Default::default() };
        match diagnosis {
            Ok((entries, _)) => checks.applications = entries,
            Err(problem) => checks.problems.push(*problem),
        }
        checks
    }

    /// Commits a test write, and describes its failure.
    async fn write_problem(&self) -> Option<Problem> {
        let cause = self.write_probe.failure(&self.replica).await?;
        let message = format!("writes through master {} fail: {cause}", self.config.name);
        let remedy = "Check the masters' disks and the network between them: run `hactl doctor` on each";
        Some(Problem::new(Code::WritesFailing, message, remedy))
    }

    /// Returns the nodes, and the problems that the stored objects show in a cluster with this many masters.
    async fn check_objects(&self, masters: usize) -> (Vec<pb::NodeSummary>, Vec<Problem>) {
        let state = self.replica.local_state();
        let epoch = self.config.epoch;
        let api_address = self.config.member().api_address;
        let changed_at = if masters == 1 { self.config.address.borrow().changed_at } else { None };
        let now = unix_now();
        let settings = self.sessions.settings();
        let cluster_settings = self.config.cluster_settings.current();
        let check = task::blocking(move || {
            let nodes = node_summaries(&state);
            let mut problems = control::failover::outage::problems(&state);
            problems.extend(nodes.iter().filter_map(|node| nodes::certificate_problem(node, now)));
            problems.extend(address_problems::describe(&state, changed_at.map(|at| (api_address.as_str(), at))));
            problems.extend(addresses::notices(addresses::in_use(&state), &settings.network));
            problems.extend(store::problems(&state, &cluster_settings));
            problems.extend(crate::quarantine::problems(&state));
            problems.extend(writers::problems(&state, epoch));
            problems.extend(former::problems(&state));
            problems.extend(sessions::volume_folders::problems(&state));
            problems.extend(sessions::rollback::problem(&state, epoch));
            problems.extend(control::aggregation::availability::problems(&state));
            problems.extend(control::diagnosis::replacements(&state, &settings));
            (nodes, problems)
        });
        let checked = task::catch_panic("status", "objects", check).await;
        checked.unwrap_or_else(|error| (Vec::new(), vec![check_failed("the nodes", &error)]))
    }
}

/// Returns the verdict on the stored nodes and applications alone, such as `Nothing is wrong`, for masters without a
/// `Reporter`. `now_ms` is Unix time. Pure; its cost grows with the cluster.
pub fn describe_objects(state: &state::State, now_ms: i64) -> String {
    let applications = control::diagnosis::diagnose(state, &Default::default(), now_ms);
    let problems = control::failover::outage::problems(state);
    summary::describe_health(&conclude(Default::default(), problems, Vec::new(), &applications))
}

/// Returns `status` with its own problems and all the others grouped, limited and counted. Pure; its cost grows with
/// the cluster.
fn conclude(
    mut status: pb::ClusterStatusResponse,
    mut problems: Vec<Problem>,
    mut effects: Vec<Effect>,
    applications: &[Entry],
) -> pb::ClusterStatusResponse {
    problems.extend(decode(&status.problems));
    problems.extend(decode(&status.notices));
    effects.extend(control::diagnosis::problems(applications).into_iter().map(Effect::from));

    let (notices, problems): (Vec<_>, Vec<_>) = problems.into_iter().partition(|one| one.severity == Severity::Notice);
    let mut all = grouping::group(problems, effects);
    all.extend(notices);
    all.extend(applications.iter().filter_map(starting));
    all.extend(control::diagnosis::site_notices(applications));
    summary::fill(&mut status, all);
    status
}

/// Returns the notice of a workload that waits for pods although nothing has failed.
fn starting(entry: &Entry) -> Option<Problem> {
    let problem = &entry.cause.as_ref()?.problem;
    let delays_start = matches!(problem.code, Code::Starting | Code::StartOrder | Code::UnboundClaim);
    let is_waiting = problem.severity == Severity::Notice && delays_start;
    (entry.is_workload() && is_waiting).then(|| Problem { code: Code::Starting, ..problem.clone() })
}

/// Waits for the diagnosis of the applications.
///
/// # Errors
/// Returns the problem to report if it panics or takes longer than [`DIAGNOSIS_TIMEOUT`].
async fn await_diagnosis<T>(diagnosis: impl Future<Output = T>) -> Result<T, Box<Problem>> {
    let diagnosis = task::catch_panic("status", "applications", diagnosis);
    match tokio::time::timeout(DIAGNOSIS_TIMEOUT, diagnosis).await {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(check_failed("the applications", &error).into()),
        Err(error) => Err(check_failed("the applications", &error).into()),
    }
}

fn check_failed(what: &str, error: &dyn Display) -> Problem {
    let message = format!("failed to check {what}: {error}");
    Problem::new(Code::StatusIncomplete, message, "Try again. If this lasts, see `journalctl -u hactl` on the masters")
}

#[cfg(test)]
mod tests {
    use problem::Subject;

    use super::*;

    #[test]
    fn only_a_notice_that_delays_pods_is_a_start() {
        for (code, expected) in [
            (Code::Starting, true),
            (Code::StartOrder, true),
            (Code::UnboundClaim, true),
            (Code::DeploymentPaused, false),
            (Code::Unknown, false),
        ] {
            let cause = Some(Problem::new(code, "message", "remedy").with_severity(Severity::Notice).into());
            let entry = Entry { resource: "deployments".into(), cause, ..Entry::default() };
            assert_eq!(starting(&entry).is_some(), expected, "{code}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_diagnosis_that_hangs_or_panics_makes_the_status_incomplete() {
        assert_eq!(await_diagnosis(tokio::time::sleep(DIAGNOSIS_TIMEOUT / 2)).await, Ok(()));

        let hung = await_diagnosis(std::future::pending::<()>()).await;
        let panicked = await_diagnosis::<()>(async { panic!("an injected panic") }).await;
        for result in [hung, panicked] {
            let problem = result.expect_err("a problem");
            assert_eq!((problem.code, &problem.subject), (Code::StatusIncomplete, &Subject::cluster()));
            assert!(problem.message.starts_with("failed to check the applications"), "{problem:?}");
        }
    }
}
