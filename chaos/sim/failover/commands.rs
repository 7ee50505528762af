//! The operator's commands. An error of a method here is a refusal, not a failure of the simulation.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use daemon::recovery::decide::{self, Facts, KnownState, SnapshotFacts};
use master::RollingOperations;
use master::snapshot::SnapshotFileHeader;
use rpc::pb;
use rpc::pb::upgrade_machine::State as MachineState;
use rpc::pb::upgrade_status::Phase;
use state::State;
use tokio::time::{sleep, timeout};

use super::machines::SimMachine;
use super::{REQUEST_TIMEOUT, SimRunner, agent, applications};
use crate::generator::Command;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for starting an operation, which first asks all machines.
const START_TIMEOUT: Duration = Duration::from_secs(30);

impl SimRunner<'_> {
    pub(super) async fn run_command(&self, command: &Command) -> Result<()> {
        match command {
            Command::Reboot => self.roll(&pb::UpgradeRequest { reboot: true, ..Default::default() }).await,
            Command::Upgrade => self.install(agent::NEXT_BUILD).await,
            Command::Downgrade => self.install(agent::FIRST_BUILD).await,
            Command::SaveSnapshot(name) => self.save_snapshot(self.machines.get(name)?).await,
            Command::Restore { master, is_snapshot_only } => {
                self.restore(self.machines.get(master)?, *is_snapshot_only).await
            }
            Command::Recover(name) => {
                self.start_epoch(self.machines.get(name)?, |first| self.cluster.read_offline_state(first)).await
            }
            Command::Replace(name) => self.replace(self.machines.get(name)?).await,
            Command::Rejoin(name) => self.rejoin(self.machines.get(name)?).await,
        }
    }

    /// Returns the operations as the leader offers them.
    fn operations(&self) -> Result<RollingOperations> {
        let id = self.cluster.leader().context("there is no leader")?;
        let replica = self.cluster.process(id).context("the leader does not run")?.replica;
        let cluster = self.cluster.clone();
        Ok(RollingOperations {
            cluster: self.machines.target(id),
            replica,
            now: Arc::new(move || cluster.wall_clock(id)),
        })
    }

    async fn install(&self, build: u8) -> Result<()> {
        let leader = self.cluster.leader().context("there is no leader")?;
        let binary = self.machines.upload(leader, build);
        self.roll(&pb::UpgradeRequest { binaries: vec![binary], ..Default::default() }).await
    }

    /// Starts a reboot or upgrade, or finds that it runs, and waits for its end.
    async fn roll(&self, request: &pb::UpgradeRequest) -> Result<()> {
        let before = self.operation_status().await.id;
        let operations = self.operations()?;
        let started = async { anyhow::Ok(timeout(START_TIMEOUT, operations.start(request, "someone")).await??) };
        // The start may have taken effect without a response.
        if let Err(error) = started.await
            && self.operation_status().await.id == before
        {
            return Err(error);
        }

        loop {
            let status = self.operation_status().await;
            match status.phase() {
                Phase::Succeeded => {
                    let skipped = status.machines.iter().find(|machine| machine.state() == MachineState::Skipped);
                    return skipped.map_or(Ok(()), |machine| bail!("{} was skipped: {}", machine.name, machine.detail));
                }
                Phase::None | Phase::RolledBack | Phase::Failed => bail!("{}", status.summary),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until a leader reports the running or last operation.
    async fn operation_status(&self) -> pb::UpgradeStatus {
        loop {
            if let Ok(operations) = self.operations()
                && let Ok(Ok(status)) = timeout(REQUEST_TIMEOUT, operations.status()).await
            {
                return status;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn save_snapshot(&self, machine: &SimMachine) -> Result<()> {
        let process = self.machines.member(machine).and_then(|id| self.cluster.process(id));
        let replica = process.context("its master does not run")?.replica;
        let state = timeout(REQUEST_TIMEOUT, replica.read()).await??;
        self.snapshots.lock().insert(machine.name.clone(), state);
        Ok(())
    }

    /// Restores the machine's snapshot, by the decisions of the real command.
    async fn restore(&self, machine: &SimMachine, is_snapshot_only: bool) -> Result<()> {
        let saved = self.snapshots.lock().get(&machine.name).cloned().context("there is no snapshot")?;
        let member = self.machines.member(machine).context("it is no master")?;
        let epoch = self.cluster.epoch(member);
        let now = self.cluster.wall_clock(member);

        let header = SnapshotFileHeader { epoch, revision: saved.revision(), ..Default::default() };
        let facts = Facts { known_epoch: epoch, ..Facts::default() };
        decide::restore(&facts, (&header, &saved), &SnapshotFacts::default(), false, now)?;

        // As in the real command, the leader's state is read first, and then the stopped master's.
        let leader = self.cluster.leader().and_then(|id| self.cluster.process(id));
        let served = leader.map(|process| State::clone(&process.replica.local_state()));
        let restore = |first| {
            let is_latest = served.is_some();
            let states = served.into_iter().chain([self.cluster.read_offline_state(first)?]);
            let known = states.max_by_key(State::revision).map(|state| KnownState { state, epoch, is_latest });
            let known = known.filter(|known| !is_snapshot_only && decide::is_usable(known, &header));
            Ok(decide::restored_state(&saved, known.as_ref(), now))
        };
        self.start_epoch(machine, restore).await
    }

    /// Makes a machine the only master. `read` gets the id of its first member while hactl is stopped.
    async fn start_epoch(&self, machine: &SimMachine, read: impl FnOnce(u64) -> Result<State>) -> Result<()> {
        let first = machine.master.context("it is no master")?;
        self.machines.stop(machine).await;
        let result = read(first).and_then(|state| self.cluster.start_epoch(first, state));
        self.machines.release(machine).await;
        result?;

        let member = self.cluster.member_on(first);
        let leads = || self.cluster.leader() == Some(member);
        self.cluster.wait_until("the new epoch has a leader", START_TIMEOUT, leads).await.map_err(anyhow::Error::msg)
    }

    async fn replace(&self, machine: &SimMachine) -> Result<()> {
        let first = machine.master.context("it is no master")?;
        ensure!(self.cluster.reaches_newest_epoch(self.cluster.member_on(first)), "no other master serves");
        self.machines.stop(machine).await;
        // The node runs again while the master joins, and the old member stays down.
        self.cluster.hold(self.cluster.member_on(first));
        self.machines.release(machine).await;
        self.cluster.replace_in_place(first).await;
        Ok(())
    }

    async fn rejoin(&self, machine: &SimMachine) -> Result<()> {
        let node = machine.node.context("it is no node")?;
        let runtime = self.cluster.rejoin_node(node).await?;
        applications::prepare(&runtime);
        Ok(())
    }
}
