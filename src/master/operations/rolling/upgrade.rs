//! Decides the leader's next step of `hactl cluster upgrade`. Pure.
//!
//! ```text
//!   the cluster    Staging ─▶ Upgrading ─────────────▶ CleaningUp ─▶ Succeeded
//!                     └──────────┴───▶ RollingBack ──▶ CleaningUp ─▶ RolledBack, or Failed ─▶ RollingBack
//!   each machine   Pending ─▶ Staged ─▶ Restarting ─▶ Done ─▶ Restoring ─▶ Restored or RollbackFailed
//! ```
//! **Invariant:** a machine counts as upgraded only when its agent reports the confirmation. The agent alone decides
//! the race between a confirmation and its watchdog's timeout.

use std::collections::BTreeSet;
use std::time::Duration;

use rpc::machine::MachineError;
use rpc::pb;
use rpc::pb::upgrade_attempt::Phase as AttemptPhase;

use super::cluster::MachineView;
use super::decide::{
    Decision, MAX_BATCH_MACHINES, RESTART_TIMEOUT, RecordUpdate, SETTLING_TIME, Step, UNAVAILABLE_TIMEOUT,
    is_transient, next_to_restart, next_to_restore, resumable, watched,
};
use super::plan::{incompatibility, version_mismatch};
use crate::storage::rolling::MachineState::{
    Done, Pending, Restarting, Restored, Restoring, RollbackFailed, Skipped, Staged, UpToDate,
};
use crate::storage::rolling::{MachineRecord, OperationHeader, OperationPhase, bounded, label};

/// Time for which the leader retries the removal of staged files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The settling time of the first machine, where a faulty binary is most likely to show.
const FIRST_SETTLING_TIME: Duration = Duration::from_secs(10);
/// The number of restarts of an upgraded machine at which the upgrade fails. One may be an administrator's.
const MAX_RESTARTS: u32 = 2;
/// Maximum number of machines that receive the binary at once.
const MAX_CONCURRENT_TRANSFERS: usize = 8;

impl Decision<'_> {
    /// Returns the next step of an upgrade that runs, or whose rollback can be resumed.
    pub(super) fn next_upgrade_step(self) -> Step {
        if self.record.header.epoch != self.view.epoch {
            return self.abandon();
        }
        if let Some(step) = self.drop_departed_machines() {
            return step;
        }
        match self.record.header.phase {
            OperationPhase::Staging => self.stage(),
            OperationPhase::Upgrading => self.upgrade_next(),
            OperationPhase::RollingBack => self.restore_next(),
            OperationPhase::CleaningUp => self.clean_up(),
            _ => self.resume_rollback(),
        }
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

    /// Returns a machine's attempt, if it belongs to this upgrade.
    fn attempt(&self, machine: &MachineRecord) -> Option<&pb::UpgradeAttempt> {
        self.description(machine)?.attempt.as_ref().filter(|attempt| attempt.upgrade_id == self.record.header.id)
    }

    fn target_checksum(&self, machine: &MachineRecord) -> &str {
        self.record.binary_for(machine).map_or("", |binary| binary.sha256.as_str())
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
