//! The leader's task that carries out the steps of a rolling operation, which `decide` chooses.
//!
//! The task keeps only timers and the last error in memory. A new leader starts them afresh, so it never gives up on
//! a machine early, and no clocks are compared. The machine's watchdog bounds the time regardless of who leads.
//!
//! **Invariant:** writes carry the leader's term and calls carry a fence, so a deposed leader changes nothing.
//! The fence of a reboot or a restart is the recorded boot or process, which can end only once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use control::cluster_settings;
use control::maintenance::drain::Progress;
use control::object::event::{EventSpec, EventType, record_event};
use replica::Term;
use rpc::machine::{MachineAgent, MachineError};
use rpc::pb;
use serde_json::json;
use state::{Command, State};
use tokio::time::Instant;

use super::cluster::{ClusterView, DESCRIBE_TIMEOUT, RollingTarget};
use super::decide::{self, Decision, RecordUpdate, Step};
use super::reboot::PodWork;
use super::restart;
use crate::error::Error;
use crate::leader::{LeaderContext, offload};
use crate::status::rolling as report;
use crate::storage::rolling::{
    self as record, MachineRecord, MachineState, Operation, OperationHeader, OperationPhase, OperationRecord,
    TargetBinary,
};

/// The source of the operation's Events.
const COMPONENT: &str = "cluster-upgrade";
/// Interval at which the cluster is observed while the leader waits for a machine.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum time after a write of the record before the awaited condition is written. A master counts as caught up only
/// when it has applied the last write, so without it slow masters might never all do so at once.
const CONDITION_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which the leader checks whether a failed rollback can be resumed.
const RESUME_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for a description or a cleanup. A machine that restarts may leave a call unanswered.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which an idle leader looks for changed settings.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which it also looks for machines that have missed a restart, because they were down or joined later.
const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum number of machines that one such sweep asks.
const MAX_SWEPT_MACHINES: usize = 64;

/// The state of the leader's task in one term.
pub struct RollingDriver {
    cluster: Arc<dyn RollingTarget>,
    leader: LeaderContext,
    term: Term,
    /// The time at which the first step without progress ended.
    stalled_since: Option<Instant>,
    last_error: Option<MachineError>,
    /// The time at which this task saw the last write of the record.
    written_at: Instant,
    swept_at: Instant,
    /// The number of sweeps, which selects the machines of the next.
    sweeps: usize,
}

impl RollingDriver {
    /// Creates the task of the leader of `term`.
    pub fn new(cluster: Arc<dyn RollingTarget>, leader: LeaderContext, term: Term) -> Self {
        Self {
            cluster,
            leader,
            term,
            stalled_since: None,
            last_error: None,
            written_at: Instant::now(),
            swept_at: Instant::now(),
            sweeps: 0,
        }
    }

    /// Carries out every operation that is or will be recorded. Drop the future to stop it.
    pub async fn run(mut self) {
        let replica = self.leader.replica.clone();
        let mut loaded_revision = 0;
        let mut loaded = None::<OperationRecord>;
        loop {
            let state = replica.local_state();
            if record::revision(&state) != loaded_revision {
                self.written_at = Instant::now();
                let previous = loaded.take().map(|operation| (operation.header.id, operation.header.phase));
                (loaded_revision, loaded) = (record::revision(&state), OperationRecord::load(&state));
                if previous != loaded.as_ref().map(|operation| (operation.header.id.clone(), operation.header.phase)) {
                    (self.stalled_since, self.last_error) = (None, None);
                }
            }
            let revision = state.revision();
            let Some(operation) = loaded.as_ref().filter(|operation| decide::needs_leader(operation)) else {
                drop(state);
                if tokio::time::timeout(SETTINGS_INTERVAL, record::changed(&replica, revision)).await.is_err() {
                    self.start_restart().await;
                }
                continue;
            };
            if let Err(error) = self.undo_settings(&state, &operation.header).await {
                tracing::warn!(%error, "failed to restore the previous settings; will retry");
                tokio::time::sleep(RESUME_INTERVAL).await;
                continue;
            }
            match self.reconcile(&state, operation).await {
                Some(delay) => tokio::time::sleep(delay).await,
                None => tokio::select! {
                    () = record::changed(&replica, revision) => {}
                    () = tokio::time::sleep(RESUME_INTERVAL) => {}
                },
            }
        }
    }

    /// Starts a rolling restart if a setting that needs one has changed, or if a machine has missed the last change.
    async fn start_restart(&mut self) {
        let state = self.leader.replica.local_state();
        let last = record::header(&state);
        if record::holds_state_version(&state) || last.as_ref().is_some_and(|last| last.phase.is_running()) {
            return;
        }
        let Some(settings) = crate::settings::read(&state).map(|stored| stored.restart_texts()) else { return };
        let last = last.unwrap_or_default();
        let has_changed = settings != *last.final_settings();
        // A sweep must neither repeat a failure nor replace its report.
        let may_sweep = self.swept_at.elapsed() >= SWEEP_INTERVAL
            && !matches!(last.phase, OperationPhase::RolledBack | OperationPhase::Failed)
            && (!settings.is_empty() || !last.previous_settings.is_empty() || last.operation == Operation::Restart);
        if !has_changed && !may_sweep {
            return;
        }

        let mut view = self.cluster.survey().await;
        let mut names = Vec::from_iter(view.machines.keys().cloned());
        if !has_changed {
            let batches = names.len().div_ceil(MAX_SWEPT_MACHINES).max(1);
            names = names.into_iter().skip(self.sweeps % batches).step_by(batches).collect();
            self.sweeps += 1;
        }
        view.describe(&*self.cluster, names, CALL_TIMEOUT).await;
        self.swept_at = Instant::now();
        let machines = restart::plan(&view, &settings);
        if !has_changed && machines.is_empty() {
            return;
        }

        let now = (self.leader.now)();
        if machines.is_empty() && last.operation == Operation::Reboot {
            // The reboot has applied the values, and its report stays. A sweep finds the machines that it missed.
            let header = OperationHeader { settings, previous_settings: last.settings.clone(), ..last };
            self.propose(record::update_command(&state, &header, &[], now)).await;
            return;
        }
        let header = OperationHeader {
            id: uuid::Uuid::new_v4().to_string(),
            epoch: view.epoch,
            operation: Operation::Restart,
            phase: OperationPhase::Reconfiguring,
            outdated: OperationRecord::load(&state).unwrap_or_default().outdated(),
            settings,
            previous_settings: last.final_settings().clone(),
            started: now.as_second(),
            ..OperationHeader::default()
        };
        self.propose(OperationRecord { header, machines }.start_command(&state, now)).await;
    }

    /// Writes the previous values into the ConfigMap if a restart has failed, unless somebody has changed them again.
    async fn undo_settings(&self, state: &State, header: &OperationHeader) -> Result<(), Error> {
        if *header.final_settings() == header.settings
            || crate::settings::read(state).is_none_or(|stored| stored.restart_texts() != header.settings)
        {
            return Ok(());
        }
        let Some(stored) = state.get(&cluster_settings::key()) else { return Ok(()) };
        let object = control::object::record::parse(stored).map_err(|error| Error::Invalid(error.to_string()))?;
        let texts = ::settings::with_restart_texts(cluster_settings::texts(&object), &header.previous_settings);
        let command = crate::settings::seed::command(state, &texts, (self.leader.now)())?;

        tracing::warn!(failure = header.failure, "restoring the previous values of the settings that need a restart");
        if self.propose(command).await { Ok(()) } else { Err(Error::Invalid("the write was not applied".to_owned())) }
    }

    /// Carries out one step, and returns the delay until the next, or `None` if there is nothing to do now.
    async fn reconcile(&mut self, state: &State, operation: &OperationRecord) -> Option<Duration> {
        let mut view = self.cluster.survey().await;
        let names = decide::machines_to_describe(operation, &view.leader);
        view.describe(&*self.cluster, names, CALL_TIMEOUT).await;
        if record::revision(&self.leader.replica.local_state()) != record::revision(state) {
            // The operation was cancelled meanwhile.
            return Some(Duration::ZERO);
        }
        let waited = self.stalled_since.map_or(Duration::ZERO, |since| since.elapsed());
        let decision = Decision { record: operation, view: &view, waited, last_error: self.last_error.as_ref() };
        let fence = pb::UpgradeFence { upgrade_id: operation.header.id.clone(), epoch: view.epoch, term: self.term };
        let step = match decision.next_step() {
            Step::Stage(machines) => tokio::select! {
                results = self.stage(operation, &view, machines) => decision.after_staging(&results),
                () = record::changed(&self.leader.replica, state.revision()) => return Some(Duration::ZERO),
            },
            Step::Discard(machines) => decision.after_cleanup(&self.discard(&fence, machines).await),
            Step::Pods(work) => {
                let progress = self.work_on_pods(work.clone(), operation.header.started).await;
                if progress.is_within_grace {
                    self.stalled_since = None;
                }
                decision.after_pod_work(work, progress)
            }
            step => step,
        };
        let result = match step {
            Step::Idle | Step::Stage(_) | Step::Discard(_) | Step::Pods(_) => return None,
            Step::Write(update) => {
                self.record_progress(state, operation, *update).await;
                // The other masters must apply this write before they count as caught up.
                return Some(POLL_INTERVAL);
            }
            Step::Wait(condition) => {
                let header = OperationHeader { waiting_for: record::bounded(&condition), ..operation.header.clone() };
                if header != operation.header && self.written_at.elapsed() >= CONDITION_INTERVAL {
                    self.write(state, &header, &[]).await;
                }
                Ok(())
            }
            Step::Activate { machine, sha256 } => {
                tracing::info!(machine, sha256, "upgrade: restarting a machine with the new binary");
                self.cluster.agent(&machine).activate(fence, sha256).await.map(drop)
            }
            Step::Reboot { machine, boot } => {
                tracing::debug!(machine, "requesting the reboot of a machine");
                self.cluster.agent(&machine).reboot(boot).await
            }
            Step::ApplySettings { machine, request, then } => {
                let result = self.cluster.agent(&machine).apply_settings(request).await;
                if result.is_ok()
                    && let Some(Step::Write(update)) = then.map(|step| *step)
                {
                    self.record_progress(state, operation, *update).await;
                    return Some(POLL_INTERVAL);
                }
                result
            }
            Step::Confirm(machine) => self.cluster.agent(&machine).confirm(fence).await.map(drop),
            Step::RollBack(machine) => {
                tracing::info!(machine, "upgrade: restoring the previous binary");
                let result = self.cluster.agent(&machine).roll_back(fence).await;
                if let Some(Step::Write(update)) =
                    result.as_ref().ok().and_then(|attempt| decision.after_rollback(&machine, attempt))
                {
                    self.record_progress(state, operation, *update).await;
                    return Some(POLL_INTERVAL);
                }
                result.map(drop)
            }
            Step::TransferLeadership(to) => {
                tracing::info!(to, "upgrade: transferring leadership before this master restarts");
                self.cluster.transfer_leadership(to).await
            }
        };
        if let Err(error) = result {
            tracing::warn!(%error, "upgrade: a step failed");
            self.last_error = Some(error);
        }
        self.stalled_since.get_or_insert_with(Instant::now);
        Some(POLL_INTERVAL)
    }

    /// Takes one step of the work, and proposes its writes. `started` is in Unix seconds.
    async fn work_on_pods(&self, work: PodWork, started: i64) -> Progress {
        let state = self.leader.replica.local_state();
        let mut cx = self.leader.context();
        let began = Instant::now();
        let started_ms = started.saturating_mul(1000);
        let mut progress = offload(move || work.step(&state, started_ms, &mut cx)).await;
        let cost = began.elapsed();

        // The next step plans a failed write again.
        self.leader.write_all(self.term, COMPONENT, std::mem::take(&mut progress.writes)).await;
        if progress.waiting_for.is_some() {
            // A step reads all pods, so a large cluster gets fewer steps.
            tokio::time::sleep(POLL_INTERVAL + cost).await;
        }
        progress
    }

    /// Writes the record, and returns whether the write was applied. If not, the next step decides again.
    async fn write(&self, state: &State, header: &OperationHeader, machines: &[MachineRecord]) -> bool {
        self.propose(record::update_command(state, header, machines, (self.leader.now)())).await
    }

    async fn propose(&self, command: Command) -> bool {
        match self.leader.replica.propose_as_leader(self.term, command).await.map(|outcome| outcome.rejection) {
            Ok(None) => return true,
            Ok(Some(rejection)) => tracing::info!(?rejection, "failed to write the upgrade record; will retry"),
            Err(error) => tracing::info!(%error, "failed to write the upgrade record; will retry"),
        }
        false
    }

    async fn record_progress(&mut self, state: &State, before: &OperationRecord, mut update: RecordUpdate) {
        update.header.finished = if update.header.phase.is_running() { 0 } else { (self.leader.now)().as_second() };
        if self.write(state, &update.header, &update.machines).await {
            (self.stalled_since, self.last_error) = (None, None);
            self.record_events(before, update).await;
        }
    }

    /// Logs a change of the record and records its Events: on the Node for a machine, otherwise on `kube-system`.
    async fn record_events(&self, before: &OperationRecord, update: RecordUpdate) {
        let after = OperationRecord { header: update.header, machines: before.machines.clone() };
        let target = report::target(&after.header);
        let is_upgrade = after.header.operation == Operation::Upgrade;
        let cluster_event = match after.header.phase {
            phase if phase == before.header.phase => None,
            phase if !is_upgrade && phase.is_running() => None,
            OperationPhase::Succeeded if !is_upgrade => {
                Some((EventType::Normal, "RestartSucceeded", report::summary(&after)))
            }
            _ if !is_upgrade => Some((EventType::Warning, "RestartFailed", report::summary(&after))),
            OperationPhase::Upgrading => Some((
                EventType::Normal,
                "UpgradeStarted",
                format!("{} started an upgrade to {target}", after.header.user),
            )),
            OperationPhase::Succeeded => Some((EventType::Normal, "UpgradeSucceeded", report::summary(&after))),
            OperationPhase::RolledBack => Some((EventType::Warning, "UpgradeRolledBack", report::summary(&after))),
            OperationPhase::Failed => Some((EventType::Warning, "UpgradeFailed", report::summary(&after))),
            _ => None,
        };
        let mut events = Vec::from_iter(cluster_event.map(|event| (None, event)));
        for machine in &update.machines {
            let name = &machine.name;
            let event = match machine.state {
                state if before.in_state(state).any(|earlier| earlier.name == *name) => continue,
                MachineState::Done if !is_upgrade => (EventType::Normal, "MachineRestarted", format!("{name} is back")),
                _ if !is_upgrade => continue,
                MachineState::Done => (EventType::Normal, "MachineUpgraded", format!("{name} runs {target}")),
                MachineState::Restored => (
                    EventType::Warning,
                    "MachineRolledBack",
                    format!("{name} runs hactl {} again", machine.from_version),
                ),
                MachineState::RollbackFailed => (
                    EventType::Warning,
                    "MachineRollbackFailed",
                    format!("{name} was not rolled back: {}", machine.detail),
                ),
                _ => continue,
            };
            events.push((machine.node.then_some(name), event));
        }
        let mut intents = Vec::new();
        for (node, (event_type, reason, message)) in events {
            tracing::info!(reason, "upgrade: {message}");
            let (kind, name) = node.map_or(("Namespace", "kube-system"), |name| ("Node", name.as_str()));
            let object = json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": name } });
            let spec = EventSpec { component: COMPONENT, event_type, reason, message: &message };
            intents.extend(record_event(
                &self.leader.replica.local_state(),
                &object,
                &spec,
                &mut self.leader.context(),
            ));
        }
        // An Event that cannot be written is not retried: the record and the log hold the same information.
        self.leader.write_all(self.term, COMPONENT, intents).await;
    }

    /// Sends each machine its binary from this master's copy.
    async fn stage(
        &self,
        operation: &OperationRecord,
        view: &ClusterView,
        machines: Vec<MachineRecord>,
    ) -> Vec<(MachineRecord, Result<pb::StagedBinary, MachineError>)> {
        let mut sources = BTreeMap::new();
        for binary in &operation.header.binaries {
            if machines.iter().any(|machine| machine.architecture == binary.architecture) {
                sources.insert(binary.architecture.clone(), self.fetch(view, binary).await.map(|()| binary));
            }
        }
        let sources = &sources;
        let own = &self.cluster.agent(&view.leader);
        let transfers = machines.into_iter().map(|machine| async move {
            let result = match sources.get(&machine.architecture) {
                Some(Ok(binary)) => copy(&**own, &*self.cluster.agent(&machine.name), binary, false).await,
                Some(Err(error)) => Err(error.clone()),
                None => Err(MachineError::rejected("there is no binary for its architecture")),
            };
            (machine, result)
        });
        futures::future::join_all(transfers).await
    }

    /// Copies a binary to this master from another one, unless it is here already.
    async fn fetch(&self, view: &ClusterView, binary: &TargetBinary) -> Result<(), MachineError> {
        let holds = |description: &pb::MachineDescription| description.staged.contains(&binary.sha256);
        let on_leader = |error: MachineError| MachineError {
            message: format!("the leader, {}, cannot get it: {error}", view.leader),
            kind: error.kind,
        };
        let own: Arc<dyn MachineAgent> = self.cluster.agent(&view.leader);
        if holds(&own.describe().await.map_err(on_leader)?) {
            return Ok(());
        }
        for (name, master) in &view.machines {
            // An unhealthy master may still have taken the upload.
            if master.member_id.is_none() {
                continue;
            }
            let source = self.cluster.agent(name);
            let described = tokio::time::timeout(DESCRIBE_TIMEOUT, source.describe()).await;
            if matches!(described, Ok(Ok(description)) if holds(&description)) {
                return copy(&*source, &*own, binary, true).await.map(drop).map_err(on_leader);
            }
        }
        Err(MachineError::unavailable("the master that holds the upload does not respond"))
    }

    async fn discard(
        &self,
        fence: &pb::UpgradeFence,
        machines: Vec<MachineRecord>,
    ) -> Vec<(MachineRecord, Result<(), MachineError>)> {
        let calls = machines.into_iter().map(|machine| async move {
            let agent = self.cluster.agent(&machine.name);
            let result = tokio::time::timeout(CALL_TIMEOUT, agent.discard(fence.clone())).await;
            (machine, result.unwrap_or_else(|_| Err(MachineError::unavailable("timed out"))))
        });
        futures::future::join_all(calls).await
    }
}

async fn copy(
    from: &dyn MachineAgent,
    to: &dyn MachineAgent,
    binary: &TargetBinary,
    for_distribution: bool,
) -> Result<pb::StagedBinary, MachineError> {
    let content = from.read_binary(binary.sha256.clone()).await?;
    let request = pb::StageBinaryRequest { sha256: binary.sha256.clone(), size: binary.size_bytes, for_distribution };
    to.stage(request, content).await
}
