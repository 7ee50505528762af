//! The cluster as an operation sees it: the machines, their health and their agents. Tests replace it with a fake.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use consensus::RaftMemberHandle;
use control::object::header::NodeHeader;
use futures::StreamExt as _;
use replica::Replica;
use rpc::machine::{MachineAgent, MachineError, MachineErrorKind};
use rpc::pb;
use state::{Key, State};

use crate::config::Config;
use crate::machines::Machines;
use crate::peers::members::Members;
use crate::status::Reporter;
use crate::storage::rolling::{self as record, OperationRecord};

/// The label of the simulated nodes of `hactl-bench nodes`, which are not machines.
const HOLLOW_LABEL: &str = "hactl.io/hollow";
/// Maximum number of machines that are asked for their description at once.
const MAX_CONCURRENT_DESCRIPTIONS: usize = 64;
/// Maximum number of revisions by which a master that has caught up may be behind.
const MAX_LAG_REVISIONS: u64 = 1000;
/// Timeout for a machine's description outside the leader's loop.
pub const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(15);

/// The problem of a node that no master hears from, which is worse than any other.
pub const NO_SESSION: &str = "has no node session with a master";
/// The problem of a node whose Node still records an announced restart.
pub const RESTART_PENDING: &str = "has not finished restarting";

/// A machine's response to a request for its description.
pub type DescriptionResult = Result<pb::MachineDescription, MachineError>;

/// The observed state of one machine.
#[derive(Clone, Debug, Default)]
pub struct MachineView {
    /// The Raft member ID, if the machine is a master.
    pub member_id: Option<u64>,
    /// Whether the machine is a voting master.
    pub voter: bool,
    /// Whether the machine is a node.
    pub node: bool,
    /// The reason why the machine's master is unhealthy, as a phrase that follows the machine's name.
    pub master_problem: Option<&'static str>,
    /// The reason why the machine's node is unhealthy, likewise.
    pub node_problem: Option<&'static str>,
    /// Whether the Node records an announced restart. With fenced pods it does until the new binary is confirmed.
    pub restart_pending: bool,
    /// The agent's response; `None` if it was not asked.
    pub description: Option<DescriptionResult>,
}

impl MachineView {
    /// Returns the machine's description if its agent has responded.
    pub fn described(&self) -> Option<&pb::MachineDescription> {
        self.description.as_ref()?.as_ref().ok()
    }

    /// Returns the reason why the machine is unhealthy, as a phrase that follows its name.
    pub fn problem(&self) -> Option<String> {
        let restart = self.restart_pending.then_some(RESTART_PENDING);
        match &self.description {
            Some(Ok(_)) => self.master_problem.or(self.node_problem).or(restart).map(str::to_owned),
            Some(Err(error)) if error.kind != MachineErrorKind::Unavailable => Some(format!("reports: {error}")),
            _ => Some("does not respond".to_owned()),
        }
    }
}

/// The observed state of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The cluster epoch.
    pub epoch: u64,
    /// The version of the replicated state.
    pub state_version: u32,
    /// The name of the leader; empty if there is none.
    pub leader: String,
    /// Whether the cloud controller creates the cluster's machines.
    pub is_cloud: bool,
    /// All machines by name, without hollow nodes.
    pub machines: BTreeMap<String, MachineView>,
}

impl ClusterView {
    /// Returns the voting masters.
    pub fn voters(&self) -> impl Iterator<Item = (&String, &MachineView)> {
        self.machines.iter().filter(|(_, machine)| machine.voter)
    }

    /// Asks the named machines for their descriptions, and adds the responses.
    pub async fn describe(&mut self, cluster: &dyn RollingTarget, mut names: Vec<String>, timeout: Duration) {
        names.retain(|name| self.machines.contains_key(name));
        for (name, description) in describe_all(cluster, names, timeout).await {
            if let Some(machine) = self.machines.get_mut(&name) {
                machine.description = Some(description);
            }
        }
    }
}

async fn describe_all(
    cluster: &dyn RollingTarget,
    names: Vec<String>,
    timeout: Duration,
) -> Vec<(String, DescriptionResult)> {
    let agents: Vec<_> = names.into_iter().map(|name| describe_one(cluster.agent(&name), name, timeout)).collect();
    futures::stream::iter(agents).buffer_unordered(MAX_CONCURRENT_DESCRIPTIONS).collect().await
}

async fn describe_one(agent: Arc<dyn MachineAgent>, name: String, timeout: Duration) -> (String, DescriptionResult) {
    let response = tokio::time::timeout(timeout, agent.describe()).await;
    (name, response.unwrap_or_else(|_| Err(MachineError::unavailable("timed out"))))
}

/// The cluster that is upgraded, as one master reaches it.
#[async_trait::async_trait]
pub trait RollingTarget: Send + Sync {
    /// Returns all machines and the health of their roles, without descriptions.
    async fn survey(&self) -> ClusterView;

    /// Returns the agent of a machine.
    fn agent(&self, name: &str) -> Arc<dyn MachineAgent>;

    /// Transfers leadership from this master to another member.
    async fn transfer_leadership(&self, to: u64) -> Result<(), MachineError>;
}

/// The real cluster of a running master.
pub struct LiveCluster {
    pub config: Arc<Config>,
    pub consensus: Arc<RaftMemberHandle>,
    pub replica: Replica,
    pub members: Members,
    pub reporter: Arc<Reporter>,
    pub machines: Machines,
}

impl LiveCluster {
    /// Asks the machines that the last upgrade skipped for the newest state version that they support. `None` stands
    /// for a machine that does not say. The state version must not pass them, because nodes are upgraded before it is
    /// raised.
    pub async fn query_skipped_machines(&self) -> Vec<Option<u32>> {
        let Some(upgrade) = OperationRecord::load(&self.replica.local_state()) else { return Vec::new() };
        let present: BTreeSet<String> = self.machines.list().into_iter().map(|machine| machine.name).collect();
        skipped_state_versions(self, &upgrade, &present).await
    }

    /// Returns the status of every master that responds, by member ID.
    async fn member_statuses(&self) -> BTreeMap<u64, pb::MemberStatusResponse> {
        let queries = self.members.current().into_iter().map(|member| async move {
            let status = match member.id == self.members.own_id() {
                true => self.reporter.local_status().await,
                false => self.members.status(&member).await?,
            };
            Some((member.id, status))
        });
        futures::future::join_all(queries).await.into_iter().flatten().collect()
    }
}

#[async_trait::async_trait]
impl RollingTarget for LiveCluster {
    async fn survey(&self) -> ClusterView {
        let before = self.replica.local_state();
        // An idle cluster has few revisions, so a master must also have applied the upgrade's last write.
        let caught_up = before.revision().saturating_sub(MAX_LAG_REVISIONS).max(record::revision(&before));
        let statuses = self.member_statuses().await;
        let sessions: BTreeSet<&str> = statuses.values().flat_map(|status| &status.nodes).map(String::as_str).collect();
        let state = self.replica.local_state();
        let members = self.consensus.members();
        let leadership = self.replica.leadership().borrow().clone();
        let mut view = ClusterView {
            epoch: self.config.epoch,
            state_version: state.version(),
            is_cloud: control::cluster_settings::cloud(&self.config.cluster_settings.current()).is_some(),
            ..ClusterView::default()
        };
        for machine in self.machines.list() {
            let member_id = machine.member_id;
            if member_id.is_none() && is_hollow(&state, &machine.name) {
                continue;
            }
            if member_id.is_some() && member_id == leadership.leader {
                view.leader.clone_from(&machine.name);
            }
            let observed = MachineView {
                member_id,
                voter: members.iter().any(|known| known.voter && Some(known.member.id) == member_id),
                node: machine.is_node,
                master_problem: member_id.and_then(|id| master_problem(statuses.get(&id), leadership.term, caught_up)),
                node_problem: node_problem(&state, &machine.name, &sessions).filter(|_| machine.is_node),
                restart_pending: state
                    .get(&Key::node(&machine.name))
                    .is_some_and(|node| NodeHeader::new(node).restarting_instance().is_some()),
                description: None,
            };
            view.machines.insert(machine.name, observed);
        }
        view
    }

    fn agent(&self, name: &str) -> Arc<dyn MachineAgent> {
        self.machines.agent(name)
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), MachineError> {
        self.consensus.transfer_leader(to).await.map_err(|error| MachineError::unavailable(error.to_string()))
    }
}

fn is_hollow(state: &State, name: &str) -> bool {
    state.get(&Key::node(name)).is_some_and(|node| node.header.labels.contains_key(HOLLOW_LABEL))
}

fn master_problem(status: Option<&pb::MemberStatusResponse>, term: u64, revision: u64) -> Option<&'static str> {
    match status {
        None => Some("does not respond as a master"),
        Some(status) if status.role == "stopped" => Some("has stopped replicating"),
        Some(status) if status.disk.is_some_and(|disk| disk.full) => Some("has a full disk"),
        Some(status) if status.term != term || status.revision < revision => Some("has not caught up with the leader"),
        Some(_) => None,
    }
}

fn node_problem(state: &State, name: &str, sessions: &BTreeSet<&str>) -> Option<&'static str> {
    let node = NodeHeader::new(state.get(&Key::node(name))?);
    if !sessions.contains(name) {
        Some(NO_SESSION)
    } else if !node.is_ready() {
        Some("is not Ready")
    } else {
        None
    }
}

/// Returns the state versions of the skipped machines that are among `present`.
pub async fn skipped_state_versions(
    cluster: &dyn RollingTarget,
    upgrade: &OperationRecord,
    present: &BTreeSet<String>,
) -> Vec<Option<u32>> {
    let mut names = upgrade.outdated();
    names.retain(|name| present.contains(name));
    let responses = describe_all(cluster, names, DESCRIBE_TIMEOUT).await;
    responses.into_iter().map(|(_, response)| Some(response.ok()?.build?.state_version)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_master_is_healthy_once_it_has_caught_up_in_the_current_term() {
        let status = |role: &str, term, revision, full| pb::MemberStatusResponse {
            role: role.into(),
            term,
            revision,
            disk: Some(pb::DiskStatus { full, ..Default::default() }),
            ..Default::default()
        };
        for (status, want) in [
            (Some(status("follower", 3, 10, false)), None),
            (Some(status("follower", 3, 9, false)), Some("has not caught up with the leader")),
            (Some(status("follower", 2, 10, false)), Some("has not caught up with the leader")),
            (Some(status("follower", 3, 10, true)), Some("has a full disk")),
            (Some(status("stopped", 0, 0, false)), Some("has stopped replicating")),
            (None, Some("does not respond as a master")),
        ] {
            assert_eq!(master_problem(status.as_ref(), 3, 10), want, "{status:?}");
        }
    }
}
