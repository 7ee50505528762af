//! The machines as the real upgrade driver sees them. Their agents imitate `daemon::upgrade`, without files.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use control::object::header::NodeHeader;
use futures::StreamExt as _;
use master::{ClusterView, MachineView, RollingTarget};
use rpc::machine::{ByteStream, FileStream, MachineAgent, MachineError};
use rpc::pb;
use rpc::pb::upgrade_attempt::Phase;
use state::Key;
use tokio::time::{sleep, timeout};

use super::machines::{SimMachine, SimMachines};

pub const FIRST_BUILD: u8 = 0;
pub const NEXT_BUILD: u8 = 1;
const ARCHITECTURE: &str = "amd64";
/// Timeout for a call to reach a machine and for its response to return.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of revisions by which a master that has caught up may be behind.
const MAX_LAG_REVISIONS: u64 = 10;
/// The time for which a machine is off in a reboot.
const BOOT_DURATION: Duration = Duration::from_secs(15);
/// The time after which the watchdog restores the previous binary, unless the new one is confirmed.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// What a machine's agent keeps on its disk.
pub struct Installation {
    sha256: String,
    staged: BTreeSet<String>,
    attempt: Option<pb::UpgradeAttempt>,
}

impl Default for Installation {
    fn default() -> Self {
        Self { sha256: checksum(FIRST_BUILD), staged: BTreeSet::new(), attempt: None }
    }
}

impl Installation {
    fn attempt(&mut self, fence: &pb::UpgradeFence) -> Option<&mut pb::UpgradeAttempt> {
        self.attempt.as_mut().filter(|attempt| attempt.upgrade_id == fence.upgrade_id)
    }
}

fn checksum(build: u8) -> String {
    format!("{build:064x}")
}

fn build() -> pb::BinaryBuild {
    pb::BinaryBuild {
        version: "0".to_owned(),
        architecture: ARCHITECTURE.to_owned(),
        state_version: state::VERSION,
        wire_version: rpc::version::WIRE,
        oldest_wire_version: rpc::version::OLDEST,
        ..Default::default()
    }
}

impl SimMachines {
    /// Returns the cluster as this member reaches it.
    pub fn target(self: &Arc<Self>, member: u64) -> Arc<dyn RollingTarget> {
        Arc::new(SimTarget { machines: self.clone(), member })
    }

    /// Puts a build on a member's machine, and returns its description.
    pub(super) fn upload(&self, member: u64, build: u8) -> pb::UpgradeBinary {
        let sha256 = checksum(build);
        for machine in self.all.values().filter(|machine| self.member(machine) == Some(member)) {
            machine.state.lock().installation.staged.insert(sha256.clone());
        }
        pb::UpgradeBinary { sha256, size_bytes: 1, architecture: ARCHITECTURE.to_owned(), ..Default::default() }
    }

    /// Returns whether a call from a member reaches a machine, and its response returns.
    async fn reaches(&self, member: u64, machine: &SimMachine) -> bool {
        let net = &self.cluster.net;
        let round_trip = async {
            net.deliver(member, machine.id(), "machine call", 0).await?;
            net.deliver(machine.id(), member, "machine response", 0).await
        };
        matches!(timeout(CALL_TIMEOUT, round_trip).await, Ok(Ok(()))) && machine.state.lock().started.is_some()
    }
}

struct SimTarget {
    machines: Arc<SimMachines>,
    member: u64,
}

#[async_trait]
impl RollingTarget for SimTarget {
    async fn survey(&self) -> ClusterView {
        let Self { machines, member } = self;
        let cluster = &machines.cluster;
        let Some(own) = cluster.process(*member) else { return ClusterView::default() };
        let revision = own.replica.local_state().revision();
        let queries = machines.all.values().filter_map(|machine| {
            let id = machines.member(machine)?;
            Some(async move {
                if machines.reaches(*member, machine).await { Some((id, cluster.process(id)?)) } else { None }
            })
        });
        let responding = futures::future::join_all(Vec::from_iter(queries)).await;
        let responding = Vec::from_iter(responding.into_iter().flatten());
        let sessions = BTreeSet::from_iter(responding.iter().flat_map(|(_, one)| one.control_plane.sessions.nodes()));

        let state = own.replica.local_state();
        let leadership = own.replica.leadership().borrow().clone();
        let members = own.consensus.members();
        let mut view =
            ClusterView { epoch: cluster.epoch(*member), state_version: state.version(), ..Default::default() };
        for (name, machine) in &machines.all {
            let member_id = machines.member(machine);
            let mut observed = MachineView { member_id, node: machine.node.is_some(), ..Default::default() };
            if let Some(id) = member_id {
                if leadership.leader == Some(id) {
                    view.leader.clone_from(name);
                }
                observed.voter = members.iter().any(|known| known.voter && known.member.id == id);
                observed.master_problem = match responding.iter().find(|(other, _)| *other == id) {
                    None => Some("does not respond as a master"),
                    Some((_, other))
                        if other.replica.leadership().borrow().term != leadership.term
                            || other.replica.local_state().revision() + MAX_LAG_REVISIONS < revision =>
                    {
                        Some("has not caught up with the leader")
                    }
                    Some(_) => None,
                };
            }
            if let Some(node) = state.get(&Key::node(name)).map(|node| NodeHeader::new(node)) {
                observed.restart_pending = node.restarting_instance().is_some();
                if !sessions.contains(name) {
                    observed.node_problem = Some("has no node session with a master");
                } else if !node.is_ready() {
                    observed.node_problem = Some("is not Ready");
                }
            }
            view.machines.insert(name.clone(), observed);
        }
        view
    }

    fn agent(&self, name: &str) -> Arc<dyn MachineAgent> {
        Arc::new(SimAgent { machines: self.machines.clone(), caller: self.member, name: name.to_owned() })
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), MachineError> {
        let own =
            self.machines.cluster.process(self.member).ok_or_else(|| MachineError::unavailable("it has ended"))?;
        own.consensus.transfer_leader(to).await.map_err(|error| MachineError::unavailable(error.to_string()))
    }
}

/// The agent of a machine, as one member reaches it.
#[derive(Clone)]
struct SimAgent {
    machines: Arc<SimMachines>,
    caller: u64,
    name: String,
}

impl fmt::Debug for SimAgent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the agent of {}", self.name)
    }
}

impl SimAgent {
    fn machine(&self) -> &SimMachine {
        &self.machines.all[&self.name]
    }

    async fn connect(&self) -> Result<&SimMachine, MachineError> {
        if self.machines.reaches(self.caller, self.machine()).await {
            Ok(self.machine())
        } else {
            Err(MachineError::unavailable("it does not respond"))
        }
    }

    async fn restart_with(&self, sha256: String) {
        self.machines.stop(self.machine()).await;
        self.machine().state.lock().installation.sha256 = sha256;
        self.machines.release(self.machine()).await;
    }

    /// Installs a binary, and restores the previous one unless it is confirmed in time.
    async fn run_watchdog(self, fence: pb::UpgradeFence, sha256: String) {
        self.restart_with(sha256).await;
        sleep(CONFIRMATION_TIMEOUT).await;
        let mut state = self.machine().state.lock();
        if let Some(attempt) = state.installation.attempt(&fence)
            && attempt.phase() == Phase::Activating
        {
            attempt.failure = "the leader did not confirm it".to_owned();
            self.begin_rollback(attempt);
        }
    }

    fn begin_rollback(&self, attempt: &mut pb::UpgradeAttempt) {
        attempt.set_phase(Phase::RollingBack);
        let previous = attempt.previous_sha256.clone();
        let agent = self.clone();
        tokio::spawn(async move {
            agent.restart_with(previous).await;
            if let Some(attempt) = &mut agent.machine().state.lock().installation.attempt {
                attempt.set_phase(Phase::RolledBack);
            }
        });
    }

    async fn run_reboot(self) {
        let rebooted = async {
            self.machines.shut_down(self.machine()).await?;
            sleep(BOOT_DURATION).await;
            self.machines.power_on(self.machine()).await
        };
        rebooted.await.expect("the loss of power names no other machine");
    }
}

fn unsupported<T>() -> Result<T, MachineError> {
    Err(MachineError::rejected("a simulated machine cannot do that"))
}

#[async_trait]
impl MachineAgent for SimAgent {
    async fn describe(&self) -> Result<pb::MachineDescription, MachineError> {
        let state = self.connect().await?.state.lock();
        if state.is_rebooting() {
            return Err(MachineError::unavailable("it is shutting down"));
        }
        let installation = &state.installation;
        Ok(pb::MachineDescription {
            build: Some(build()),
            sha256: installation.sha256.clone(),
            free_bytes: u64::MAX,
            staged: installation.staged.iter().cloned().collect(),
            attempt: installation.attempt.clone(),
            uptime_ms: state.started.map_or(0, |started| started.elapsed().as_millis() as u64),
            instance: state.instance,
            boot: state.boot.to_string(),
            ..Default::default()
        })
    }

    async fn stage(&self, request: pb::StageBinaryRequest, _: ByteStream) -> Result<pb::StagedBinary, MachineError> {
        self.connect().await?.state.lock().installation.staged.insert(request.sha256.clone());
        let architecture = ARCHITECTURE.to_owned();
        Ok(pb::StagedBinary { sha256: request.sha256, size: request.size, architecture, build: Some(build()) })
    }

    async fn read_binary(&self, _: String) -> Result<ByteStream, MachineError> {
        self.connect().await?;
        Ok(futures::stream::empty().boxed())
    }

    async fn activate(&self, fence: pb::UpgradeFence, sha256: String) -> Result<pb::UpgradeAttempt, MachineError> {
        let installation = &mut self.connect().await?.state.lock().installation;
        if let Some(attempt) = installation.attempt(&fence) {
            return Ok(attempt.clone());
        }
        let attempt = pb::UpgradeAttempt {
            upgrade_id: fence.upgrade_id.clone(),
            phase: Phase::Activating.into(),
            sha256: sha256.clone(),
            previous_sha256: installation.sha256.clone(),
            ..Default::default()
        };
        tokio::spawn(self.clone().run_watchdog(fence, sha256));
        Ok(installation.attempt.insert(attempt).clone())
    }

    async fn confirm(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        let installation = &mut self.connect().await?.state.lock().installation;
        let running = installation.sha256.clone();
        let attempt = installation.attempt(&fence).ok_or_else(|| MachineError::rejected("it has no such attempt"))?;
        if attempt.phase() == Phase::Activating {
            if attempt.sha256 != running {
                return Err(MachineError::unavailable("the new binary does not run yet"));
            }
            attempt.set_phase(Phase::Confirmed);
        }
        Ok(attempt.clone())
    }

    async fn roll_back(&self, fence: pb::UpgradeFence) -> Result<pb::UpgradeAttempt, MachineError> {
        let installation = &mut self.connect().await?.state.lock().installation;
        let Some(attempt) = installation.attempt(&fence) else {
            let phase = Phase::RolledBack.into();
            let attempt = pb::UpgradeAttempt { upgrade_id: fence.upgrade_id, phase, ..Default::default() };
            return Ok(installation.attempt.insert(attempt).clone());
        };
        if matches!(attempt.phase(), Phase::Activating | Phase::Confirmed) {
            self.begin_rollback(attempt);
        }
        Ok(attempt.clone())
    }

    async fn discard(&self, _: pb::UpgradeFence) -> Result<(), MachineError> {
        self.connect().await?.state.lock().installation.staged.clear();
        Ok(())
    }

    async fn reboot(&self, boot: String) -> Result<(), MachineError> {
        let machine = self.connect().await?;
        let mut state = machine.state.lock();
        if boot != state.boot.to_string() || state.is_rebooting() {
            return Ok(());
        }
        if machine.node.is_none_or(|node| self.machines.cluster.request_planned_stop(node)) {
            state.ending_boot = Some(state.boot);
            tokio::spawn(self.clone().run_reboot());
        }
        Ok(())
    }

    async fn settings(&self) -> Result<Vec<pb::SettingReport>, MachineError> {
        unsupported()
    }

    async fn apply_settings(&self, _: pb::ApplySettingsRequest) -> Result<(), MachineError> {
        unsupported()
    }

    async fn import_images(&self, _: u64, _: ByteStream) -> Result<pb::ImportedImages, MachineError> {
        unsupported()
    }

    async fn collect(&self, _: pb::CollectDiagnosticsRequest) -> Result<FileStream, MachineError> {
        unsupported()
    }
}
