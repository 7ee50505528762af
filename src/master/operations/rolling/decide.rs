//! Decides the leader's next step of an upgrade from the record and the observed cluster. Pure.
//!
//! ```text
//!   Staging ─▶ Upgrading ─────────────▶ CleaningUp ─▶ Succeeded
//!      └──────────┴───▶ RollingBack ──▶ CleaningUp ─▶ RolledBack, or Failed ─▶ RollingBack
//! ```
//! **Invariant:** a machine counts as upgraded only when its agent reports the confirmation. The agent alone decides
//! the race between a confirmation and its watchdog's timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use rpc::machine::{MachineError, MachineErrorKind};
use rpc::pb;
use rpc::pb::upgrade_attempt::Phase as AttemptPhase;

use super::cluster::{ClusterView, MachineView};
use super::plan::{incompatibility, version_mismatch};
use super::reboot::{self, PodWork};
use super::restart;
use crate::storage::rolling::MachineState::{
    self, Done, Pending, Restarting, Restored, Restoring, RollbackFailed, Skipped, Staged, UpToDate,
};
use crate::storage::rolling::{
    MachineRecord, Operation, OperationHeader, OperationPhase, OperationRecord, bounded, label,
};

/// Time within which a restarted machine must be healthy. It is shorter than the watchdog's timeout, so that a machine
/// which runs but is unhealthy is reported with its problem.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(50);
/// Time for which the leader waits for a machine that is unhealthy although it was not restarted.
pub const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the leader retries the removal of staged files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the new process must have run before it counts as healthy.
pub const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The settling time of the first machine, where a faulty binary is most likely to show.
const FIRST_SETTLING_TIME: Duration = Duration::from_secs(10);
/// The number of restarts of an upgraded machine at which the upgrade fails. One may be an administrator's.
const MAX_RESTARTS: u32 = 2;
/// The number of most recently restarted nodes that are watched besides the masters. The last check covers all.
const WATCHED_NODES: usize = 3;
/// Maximum number of machines that receive the binary at once.
const MAX_CONCURRENT_TRANSFERS: usize = 8;
/// Maximum number of machines that one step cleans up or writes.
const MAX_BATCH_MACHINES: usize = 32;

/// A write of the operation's record.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordUpdate {
    /// The new header.
    pub header: OperationHeader,
    /// The machines that change.
    pub machines: Vec<MachineRecord>,
}

/// The leader's next step.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Nothing is to be done now.
    Idle,
    /// Observe the cluster again, because of the given condition.
    Wait(String),
    /// Record progress.
    Write(Box<RecordUpdate>),
    /// Send the binary to these machines, and pass the results to [`Decision::after_staging`].
    Stage(Vec<MachineRecord>),
    /// Restart a machine with the staged binary of this checksum.
    Activate { machine: String, sha256: String },
    /// Tell a machine to keep the new binary.
    Confirm(String),
    /// Restart a machine with its previous binary.
    RollBack(String),
    /// Reboot a machine that is still in this boot.
    Reboot { machine: String, boot: String },
    /// Make this call to a machine, and then take the step `then`, if there is one.
    ApplySettings { machine: String, request: pb::ApplySettingsRequest, then: Option<Box<Step>> },
    /// Take one step of this work, and pass its progress to [`Decision::after_pod_work`].
    Pods(PodWork),
    /// Transfer leadership to this member.
    TransferLeadership(u64),
    /// Remove the staged files of these machines, and pass the results to [`Decision::after_cleanup`].
    Discard(Vec<MachineRecord>),
}

/// Returns the machines whose descriptions the next decision needs. Except for the last check, their number does not
/// depend on the size of the cluster.
pub fn machines_to_describe(record: &OperationRecord, leader: &str) -> Vec<String> {
    let machines: Vec<&MachineRecord> = match record.header.phase {
        _ if record.header.operation == Operation::Restart => {
            watched(record).chain(restart::next_machine(record, leader)).collect()
        }
        OperationPhase::Upgrading => match next_to_restart(record, leader) {
            Some(next) => watched(record).chain([next]).collect(),
            None => record.in_state(Done).collect(),
        },
        OperationPhase::Rebooting => watched(record).chain(reboot::next_machine(record, leader)).collect(),
        OperationPhase::RollingBack => next_to_restore(record, leader).into_iter().collect(),
        OperationPhase::Failed => resumable(record).collect(),
        _ => Vec::new(),
    };
    machines.into_iter().map(|machine| machine.name.clone()).collect()
}

/// Returns whether the leader may have to act without a change of the record.
pub fn needs_leader(record: &OperationRecord) -> bool {
    match record.header.phase {
        OperationPhase::Unknown => false,
        OperationPhase::Failed => resumable(record).next().is_some(),
        phase => phase.is_running(),
    }
}

pub(super) fn watched(record: &OperationRecord) -> impl Iterator<Item = &MachineRecord> {
    let nodes = record.in_state(Done).rev().filter(|machine| !machine.master).take(WATCHED_NODES);
    record.in_state(Done).filter(|machine| machine.master).chain(nodes)
}

fn resumable(record: &OperationRecord) -> impl Iterator<Item = &MachineRecord> {
    record.in_state(RollbackFailed).rev().filter(|machine| machine.resumable).take(MAX_BATCH_MACHINES)
}

/// Returns the machine that is restarting, or else the next one. The leader is last, wherever the plan had it.
pub(super) fn next_to_restart<'a>(record: &'a OperationRecord, leader: &str) -> Option<&'a MachineRecord> {
    let next = || record.in_state(Staged).min_by_key(|machine| machine.name == leader);
    record.in_state(Restarting).next().or_else(next)
}

/// Returns the machine that is restarting, or else the next one: followers, the leader, and then nodes.
pub(super) fn next_to_restore<'a>(record: &'a OperationRecord, leader: &str) -> Option<&'a MachineRecord> {
    let next = || record.in_state(Done).rev().min_by_key(|machine| (!machine.master, machine.name == leader));
    record.in_state(Restoring).chain(record.in_state(Restarting)).next().or_else(next)
}

/// The inputs of one decision.
#[derive(Clone, Copy)]
pub struct Decision<'a> {
    /// The record of the operation.
    pub record: &'a OperationRecord,
    /// The cluster, with the descriptions of [`machines_to_describe`].
    pub view: &'a ClusterView,
    /// The time for which this leader has tried to make progress.
    pub waited: Duration,
    /// The error of the last call, if no progress was recorded since.
    pub last_error: Option<&'a MachineError>,
}

impl Decision<'_> {
    /// Returns the next step.
    pub fn next_step(self) -> Step {
        let record = self.record;
        if !needs_leader(record) || record.in_state(MachineState::Unknown).next().is_some() {
            return Step::Idle;
        }
        match record.header.operation {
            Operation::Upgrade => {}
            Operation::Reboot => return self.next_reboot_step(),
            Operation::Restart => return self.next_restart_step(),
        }
        if record.header.epoch != self.view.epoch {
            return self.abandon();
        }
        if let Some(step) = self.drop_departed_machines() {
            return step;
        }
        match record.header.phase {
            OperationPhase::Staging => self.stage(),
            OperationPhase::Upgrading => self.upgrade_next(),
            OperationPhase::RollingBack => self.restore_next(),
            OperationPhase::CleaningUp => self.clean_up(),
            _ => self.resume_rollback(),
        }
    }

    pub(super) fn write(self, phase: OperationPhase, failure: Option<&str>, machines: Vec<MachineRecord>) -> Step {
        let mut header = OperationHeader { phase, waiting_for: String::new(), ..self.record.header.clone() };
        if let Some(failure) = failure {
            header.failure = bounded(failure);
        }
        Step::Write(Box::new(RecordUpdate { header, machines }))
    }

    pub(super) fn update(self, machine: MachineRecord) -> Step {
        self.write(self.record.header.phase, None, vec![machine])
    }

    pub(super) fn fail(self, failure: &str) -> Step {
        self.write(OperationPhase::RollingBack, Some(failure), Vec::new())
    }

    pub(super) fn wait_or_fail(self, timeout: Duration, condition: String) -> Step {
        match self.waited < timeout {
            true => Step::Wait(condition),
            false => self.fail(&format!("{condition} (waited {} s)", timeout.as_secs())),
        }
    }

    /// Returns the error of the last call if repeating the call cannot help.
    pub(super) fn permanent_error(&self) -> Option<&MachineError> {
        self.last_error.filter(|error| !is_transient(error))
    }

    /// Returns a step of the upgrade that calls a machine, unless that call has failed for good or for too long.
    fn call(self, name: &str, step: Step) -> Step {
        match self.last_error {
            Some(error) if !is_transient(error) || self.waited >= RESTART_TIMEOUT => {
                self.fail(&format!("cannot upgrade {name}: {error}"))
            }
            _ if self.waited >= RESTART_TIMEOUT + UNAVAILABLE_TIMEOUT => {
                self.fail(&format!("the upgrade of {name} makes no progress"))
            }
            _ => step,
        }
    }

    /// Ends an upgrade that a restored snapshot contains. The machines have moved on since, so none is restarted.
    fn abandon(self) -> Step {
        let uncertain = self
            .record
            .machines
            .iter()
            .filter(|machine| matches!(machine.state, Restarting | Done | Restoring) || machine.resumable);
        let machines = uncertain.map(|machine| MachineRecord {
            resumable: false,
            ..machine.with_state(RollbackFailed, "it was left as it is")
        });
        let failure = "the cluster was restored or recovered to a state in which this upgrade had not ended";
        self.write(OperationPhase::Failed, Some(failure), machines.collect())
    }

    pub(super) fn drop_departed_machines(self) -> Option<Step> {
        let departed = self.record.machines.iter().filter(|machine| {
            !matches!(machine.state, Skipped | UpToDate | Restored) && !self.view.machines.contains_key(&machine.name)
        });
        let machines: Vec<_> = departed
            .take(MAX_BATCH_MACHINES)
            .map(|machine| machine.with_state(Skipped, "it left the cluster"))
            .collect();
        let phase = match self.record.header.phase {
            OperationPhase::Failed => OperationPhase::RollingBack,
            phase => phase,
        };
        (!machines.is_empty()).then(|| self.write(phase, None, machines))
    }

    fn stage(self) -> Step {
        let machines: Vec<_> = self.record.in_state(Pending).take(MAX_CONCURRENT_TRANSFERS).cloned().collect();
        match machines.is_empty() {
            true => self.write(OperationPhase::Upgrading, None, Vec::new()),
            false => Step::Stage(machines),
        }
    }

    /// Returns the step that follows [`Step::Stage`]. It checks the build that each machine has run.
    pub fn after_staging(self, results: &[(MachineRecord, Result<pb::StagedBinary, MachineError>)]) -> Step {
        let mut header = OperationHeader { waiting_for: String::new(), ..self.record.header.clone() };
        let mut machines = Vec::new();
        let mut condition = String::new();
        for (machine, result) in results {
            let name = &machine.name;
            let build = match result.as_ref().map(|staged| staged.build.as_ref()) {
                Ok(Some(build)) => build,
                Ok(None) => return self.fail(&format!("{name} cannot run the binary for {}", machine.architecture)),
                Err(error) => {
                    condition = format!("cannot copy the binary to {name}: {error}");
                    if !is_transient(error) {
                        return self.fail(&condition);
                    }
                    continue;
                }
            };
            if let Some(reason) = incompatibility(build, self.view.state_version, header.wire) {
                return self.fail(&reason);
            }
            for binary in header.binaries.iter_mut().filter(|binary| binary.architecture == machine.architecture) {
                binary.version = label(&build.version);
            }
            machines.push(machine.with_state(Staged, ""));
        }
        if let Some(reason) = version_mismatch(header.binaries.iter().map(|binary| binary.version.as_str())) {
            return self.fail(&reason);
        }
        match machines.is_empty() {
            true => self.wait_or_fail(UNAVAILABLE_TIMEOUT, condition),
            false => Step::Write(Box::new(RecordUpdate { header, machines })),
        }
    }

    pub(super) fn observed(&self, machine: &MachineRecord) -> Option<&MachineView> {
        self.view.machines.get(&machine.name)
    }

    pub(super) fn description(&self, machine: &MachineRecord) -> Option<&pb::MachineDescription> {
        self.observed(machine)?.described()
    }

    /// Returns a machine's attempt, if it belongs to this upgrade.
    fn attempt(&self, machine: &MachineRecord) -> Option<&pb::UpgradeAttempt> {
        self.description(machine)?.attempt.as_ref().filter(|attempt| attempt.upgrade_id == self.record.header.id)
    }

    fn target_checksum(&self, machine: &MachineRecord) -> &str {
        self.record.binary_for(machine).map_or("", |binary| binary.sha256.as_str())
    }

    /// Describes why a machine is unhealthy.
    pub(super) fn problem(self, machine: &MachineRecord) -> Option<String> {
        Some(format!("{} {}", machine.name, self.observed(machine)?.problem()?))
    }

    /// Describes in which way a machine is worse than before its restart.
    fn regression(self, machine: &MachineRecord) -> Option<String> {
        Some(format!("{} {}", machine.name, self.observed(machine)?.regression(machine)?))
    }

    /// Describes why a restarted machine does not pass the health check.
    fn health_check(self, machine: &MachineRecord, settling_time: Duration) -> Option<String> {
        let name = &machine.name;
        match self.description(machine) {
            None => Some(format!("{name} is not back after its restart")),
            Some(own) if own.sha256 != self.target_checksum(machine) => {
                Some(format!("{name} has not started the new binary"))
            }
            Some(own) if Duration::from_millis(own.uptime_ms) < settling_time => {
                self.regression(machine).or(Some(format!("{name} must stay up for {} s", settling_time.as_secs())))
            }
            Some(_) => self.regression(machine),
        }
    }

    fn upgrade_next(self) -> Step {
        if let Some(step) = self.record.in_state(Done).find_map(|machine| self.detect_restart(machine)) {
            return step;
        }
        let Some(machine) = next_to_restart(self.record, &self.view.leader) else { return self.finish_upgrading() };
        if machine.state == Restarting && (self.description(machine).is_none() || self.attempt(machine).is_some()) {
            return self.check_restarted(machine);
        }
        // These checks run again before the activation, which a later leader may make.
        if let Some(problem) = watched(self.record).find_map(|upgraded| self.health_check(upgraded, SETTLING_TIME)) {
            return self.wait_or_fail(UNAVAILABLE_TIMEOUT, problem);
        }
        let Some(observed) = self.observed(machine).filter(|observed| observed.described().is_some()) else {
            return self.wait_or_fail(UNAVAILABLE_TIMEOUT, self.problem(machine).unwrap_or_default());
        };
        let is_overdue = self.waited >= UNAVAILABLE_TIMEOUT;
        if let Some(risk) = self.quorum_risk(machine) {
            // The binary is not at fault, and a rollback would undo the repair of the other machines.
            if is_overdue && machine.state == Staged && self.has_unrepaired_voter() {
                return self.update(machine.with_state(Skipped, &risk));
            }
            return self.wait_or_fail(UNAVAILABLE_TIMEOUT, risk);
        }
        if let Some(problem) = observed.unsettled()
            && machine.state == Staged
            && !is_overdue
        {
            return Step::Wait(format!("{} {problem}", machine.name));
        }

        let step = match self.successor(machine, Done) {
            Some(successor) => Step::TransferLeadership(successor),
            None if machine.state == Staged => {
                return self.update(observed.with_problems(machine.with_state(Restarting, "")));
            }
            None => Step::Activate { machine: machine.name.clone(), sha256: self.target_checksum(machine).into() },
        };
        self.call(&machine.name, step)
    }

    /// Returns whether a voter is unhealthy after its upgrade, as it was before.
    fn has_unrepaired_voter(self) -> bool {
        let mut unhealthy_before = self.record.in_state(Done).filter(|machine| !machine.master_problem.is_empty());
        unhealthy_before
            .any(|machine| self.observed(machine).is_some_and(|now| now.voter && now.master_problem.is_some()))
    }

    /// Returns the step that records a restart of an upgraded machine, which its watchdog tolerates for longer.
    fn detect_restart(self, machine: &MachineRecord) -> Option<Step> {
        let own = self.description(machine)?;
        let name = &machine.name;
        if own.sha256 != self.target_checksum(machine) {
            let reason = self.attempt(machine).map(|attempt| &attempt.failure).filter(|failure| !failure.is_empty());
            let reason = reason.map(|failure| format!(": {failure}")).unwrap_or_default();
            Some(self.fail(&format!("{name} no longer runs the new binary{reason}")))
        } else if own.instance == machine.instance {
            None
        } else if machine.restarts + 1 >= MAX_RESTARTS {
            Some(self.fail(&format!("the new binary keeps restarting on {name}; see `journalctl -u hactl` there")))
        } else {
            let restarts = machine.restarts + 1;
            Some(self.update(MachineRecord { instance: own.instance, restarts, ..machine.clone() }))
        }
    }

    fn check_restarted(self, machine: &MachineRecord) -> Step {
        let name = &machine.name;
        match self.attempt(machine).map(|attempt| (attempt.phase(), attempt)) {
            Some((AttemptPhase::RollingBack | AttemptPhase::RolledBack, attempt)) => {
                let log = attempt.log.last().map(|line| format!("; its last log line: {line}")).unwrap_or_default();
                self.fail(&format!("the new binary failed on {name}: {}{log}", attempt.failure))
            }
            Some((AttemptPhase::Confirmed, _)) => {
                let instance = self.description(machine).map_or(0, |own| own.instance);
                self.update(MachineRecord { instance, ..machine.with_state(Done, "") })
            }
            _ => {
                let is_first = self.record.in_state(Done).next().is_none();
                let has_failed = machine.node_problem.is_empty()
                    && self.description(machine).is_some_and(|own| own.sha256 == self.target_checksum(machine))
                    && self.observed(machine).is_some_and(MachineView::has_failed_pod_test);
                match self.health_check(machine, if is_first { FIRST_SETTLING_TIME } else { SETTLING_TIME }) {
                    Some(problem) if has_failed => self.fail(&problem),
                    Some(problem) => self.wait_or_fail(RESTART_TIMEOUT, problem),
                    None => self.call(name, Step::Confirm(name.clone())),
                }
            }
        }
    }

    /// Checks all upgraded machines once more, and records those that have joined meanwhile.
    fn finish_upgrading(self) -> Step {
        if let Some(problem) = self.record.in_state(Done).find_map(|one| self.health_check(one, SETTLING_TIME)) {
            return self.wait_or_fail(UNAVAILABLE_TIMEOUT, problem);
        }
        let known: BTreeSet<&String> = self.record.machines.iter().map(|machine| &machine.name).collect();
        let joined = self.view.machines.iter().filter(|(name, _)| !known.contains(name));
        let joined = joined.zip(known.len()..).map(|((name, machine), position)| MachineRecord {
            name: name.clone(),
            position,
            master: machine.member_id.is_some(),
            node: machine.node,
            state: Skipped,
            detail: "it joined during the upgrade; run the command again to include it".to_owned(),
            ..MachineRecord::default()
        });
        self.write(OperationPhase::CleaningUp, None, joined.collect())
    }

    /// Returns the other voters if the machine is a voter, and otherwise none.
    fn other_voters(&self, machine: &MachineRecord) -> Vec<(&String, &MachineView)> {
        let is_voter = self.observed(machine).is_some_and(|observed| observed.voter);
        self.view.voters().filter(|(name, _)| is_voter && **name != machine.name).collect()
    }

    fn record_of(&self, name: &str) -> Option<&MachineRecord> {
        self.record.machines.iter().find(|machine| machine.name == name)
    }

    /// Describes an unhealthy voter that forbids a reboot or a restart for settings. Those named with `--skip` do not.
    pub(super) fn unhealthy_voter(self, machine: &MachineRecord) -> Option<String> {
        self.other_voters(machine).into_iter().find_map(|(name, voter)| {
            let problem =
                voter.master_problem.filter(|_| !self.record_of(name).is_some_and(|own| own.skip_requested))?;
            Some(format!("{name} {problem}, so {} cannot be restarted", machine.name))
        })
    }

    /// Describes why restarting this master would lose the quorum. A single voter may restart.
    pub(super) fn quorum_risk(self, machine: &MachineRecord) -> Option<String> {
        let others = self.other_voters(machine);
        let healthy = others.iter().filter(|(_, voter)| voter.master_problem.is_none()).count();
        (!others.is_empty() && healthy <= self.view.voters().count() / 2)
            .then(|| format!("restarting {} would lose the quorum, because too few masters are healthy", machine.name))
    }

    /// Returns the member that should lead while this machine restarts, if it leads now. One in the `preferred` state
    /// will not be restarted again.
    pub(super) fn successor(self, machine: &MachineRecord, preferred: MachineState) -> Option<u64> {
        if machine.name != self.view.leader {
            return None;
        }
        let healthy = self.other_voters(machine).into_iter().filter(|(_, voter)| voter.master_problem.is_none());
        let rank = |name: &str| match self.record_of(name).map(|record| record.state) {
            Some(state) if state == preferred => 0,
            Some(Skipped) | None => 2,
            Some(_) => 1,
        };
        healthy.min_by_key(|(name, _)| rank(name))?.1.member_id
    }

    /// Returns whether a machine's agent has restored and started the previous binary, or never replaced it.
    fn runs_previous_binary(self, machine: &MachineRecord) -> bool {
        self.attempt(machine).zip(self.description(machine)).is_some_and(|(attempt, own)| {
            attempt.phase() == AttemptPhase::RolledBack
                && (attempt.previous_sha256.is_empty() || attempt.previous_sha256 == own.sha256)
        })
    }

    /// Describes why the rollback of a machine cannot begin, or has yet to end.
    fn rollback_obstacle(self, machine: &MachineRecord) -> Option<String> {
        match self.attempt(machine).map(pb::UpgradeAttempt::phase) {
            _ if self.description(machine).is_none() => Some(format!("{} does not respond", machine.name)),
            Some(AttemptPhase::RollingBack | AttemptPhase::RolledBack) => {
                Some(format!("{} has not started its previous binary", machine.name))
            }
            // The watchdog restarts an unconfirmed machine in any case, and one without an attempt does not restart.
            Some(AttemptPhase::Activating) | None => None,
            Some(_) => self.quorum_risk(machine),
        }
    }

    fn restore_next(self) -> Step {
        let Some(machine) = next_to_restore(self.record, &self.view.leader) else {
            return self.write(OperationPhase::CleaningUp, None, Vec::new());
        };
        let give_up = |detail: &str, resumable| {
            self.update(MachineRecord { resumable, ..machine.with_state(RollbackFailed, detail) })
        };
        // A machine whose new binary hangs returns only after its watchdog's timeout.
        let is_overdue = self.waited >= if machine.state == Done { UNAVAILABLE_TIMEOUT } else { RESTART_TIMEOUT };
        if self.runs_previous_binary(machine) {
            return match self.regression(machine) {
                Some(problem) if !is_overdue => Step::Wait(problem),
                problem => self.update(machine.with_state(Restored, &problem.unwrap_or_default())),
            };
        }
        if let Some(error) = self.permanent_error() {
            return give_up(&error.message, false);
        }
        match self.rollback_obstacle(machine) {
            Some(obstacle) if is_overdue => give_up(&obstacle, true),
            Some(obstacle) => Step::Wait(obstacle),
            None if machine.state != Restoring => self.update(machine.with_state(Restoring, "")),
            None if is_overdue => give_up(self.last_error.map_or("timed out", |error| &error.message), true),
            None => match self.successor(machine, Restored).filter(|_| self.attempt(machine).is_some()) {
                // If the transfer fails, the leader tries again as it shuts down, or else an election follows.
                Some(successor) if self.last_error.is_none() => Step::TransferLeadership(successor),
                _ => Step::RollBack(machine.name.clone()),
            },
        }
    }

    /// Returns the step that follows [`Step::RollBack`] if the machine never activated the binary. Only the
    /// response says so; its description has no attempt of this upgrade.
    pub fn after_rollback(self, name: &str, attempt: &pb::UpgradeAttempt) -> Option<Step> {
        let is_unchanged = attempt.phase() == AttemptPhase::RolledBack && attempt.sha256.is_empty();
        Some(self.update(self.record_of(name).filter(|_| is_unchanged)?.with_state(Restored, "")))
    }

    fn resume_rollback(self) -> Step {
        let is_ready =
            |machine: &&MachineRecord| self.runs_previous_binary(machine) || self.rollback_obstacle(machine).is_none();
        let Some(machine) = resumable(self.record).find(is_ready) else { return Step::Idle };
        let machine = MachineRecord { resumable: false, ..machine.with_state(Restoring, "") };
        self.write(OperationPhase::RollingBack, None, vec![machine])
    }

    fn clean_up(self) -> Step {
        let has_files = |machine: &&MachineRecord| match machine.state {
            // It still needs its previous binary.
            RollbackFailed => false,
            // A master may hold the upload.
            Skipped | UpToDate => machine.master,
            _ => true,
        };
        let remaining = self.record.machines.iter().filter(|machine| !machine.cleaned).filter(has_files);
        let machines: Vec<_> = remaining.take(MAX_BATCH_MACHINES).cloned().collect();
        if !machines.is_empty() {
            return Step::Discard(machines);
        }
        let phase = match self.record.in_state(RollbackFailed).next() {
            _ if self.record.header.failure.is_empty() => OperationPhase::Succeeded,
            Some(_) => OperationPhase::Failed,
            None => OperationPhase::RolledBack,
        };
        self.write(phase, None, Vec::new())
    }

    /// Returns the step that follows [`Step::Discard`]. Files that remain are removed by the next upgrade.
    pub fn after_cleanup(self, results: &[(MachineRecord, Result<(), MachineError>)]) -> Step {
        let mut machines = Vec::new();
        for (machine, result) in results {
            let mut machine = MachineRecord { cleaned: true, ..machine.clone() };
            match result {
                Err(_) if machine.state == Skipped => {}
                Err(error) if is_transient(error) && self.waited < CLEANUP_TIMEOUT => continue,
                Err(error) => machine.detail = bounded(&format!("its staged files were not removed: {error}")),
                Ok(()) => {}
            }
            machines.push(machine);
        }
        match machines.is_empty() {
            true => Step::Wait("a machine does not respond".to_owned()),
            false => self.write(OperationPhase::CleaningUp, None, machines),
        }
    }
}

fn is_transient(error: &MachineError) -> bool {
    matches!(error.kind, MachineErrorKind::Unavailable | MachineErrorKind::StaleLeader)
}
