//! Decides the steps of the rolling restart with which the leader applies the settings that need one. Pure.
//!
//! ```text
//!   the cluster    Reconfiguring ─▶ Succeeded
//!                        └────────▶ RollingBack ─▶ RolledBack or Failed
//!   each machine   Staged ─▶ Restarting ─▶ Done ─▶ Restoring ─▶ Restored
//! ```
//! **Invariant:** a machine counts as restarted only when it is healthy and reports the values as in effect. Until it
//! is told so, it returns to its previous values by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use rpc::pb;
use rpc::pb::apply_settings_request::Action;

use super::cluster::ClusterView;
use super::decide::{
    Decision, RESTART_TIMEOUT, SETTLING_TIME, Step, UNAVAILABLE_TIMEOUT, next_to_restart, next_to_restore, watched,
};
use crate::storage::rolling::MachineState::{
    Done, Restarting, Restored, Restoring, RollbackFailed, Skipped, Staged, UpToDate,
};
use crate::storage::rolling::{MachineRecord, OperationPhase, OperationRecord};

/// Time for which a rollback waits for a machine. It covers the machine's own return to its previous values.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns whether a restart with the cluster's `values` would change a setting of the machine.
fn differs(machine: &pb::MachineDescription, values: &BTreeMap<String, String>) -> bool {
    machine.settings.iter().any(|entry| {
        let Some(setting) = ::settings::find(&entry.name) else { return false };
        let follows_cluster = entry.source() != pb::setting_report::Source::Machine && entry.failure.is_empty();
        let wanted = values.get(&entry.name).map(String::as_str).or(setting.default).unwrap_or_default();
        setting.needs_restart && follows_cluster && !setting.is_same(Some(entry.value.as_str()), Some(wanted))
    })
}

/// Returns the described machines that need a restart for `values` and can have one now, nodes first.
pub fn plan(view: &ClusterView, values: &BTreeMap<String, String>) -> Vec<MachineRecord> {
    let may_restart_voter = view.voters().count() != 2 && view.voters().all(|(_, one)| one.master_problem.is_none());
    let mut machines = Vec::from_iter(view.machines.iter().filter(|(_, machine)| {
        let is_possible = machine.problem().is_none() && (may_restart_voter || !machine.voter);
        is_possible && machine.described().is_some_and(|own| differs(own, values))
    }));
    machines.sort_by_key(|(_, machine)| machine.member_id.is_some());

    let records = machines.into_iter().enumerate().map(|(position, (name, machine))| MachineRecord {
        name: name.clone(),
        position,
        master: machine.member_id.is_some(),
        node: machine.node,
        state: Staged,
        ..MachineRecord::default()
    });
    records.collect()
}

/// Returns the machine whose turn it is, in either direction.
pub fn next_machine<'a>(restart: &'a OperationRecord, leader: &str) -> Option<&'a MachineRecord> {
    if restart.header.failure.is_empty() { next_to_restart(restart, leader) } else { next_to_restore(restart, leader) }
}

impl Decision<'_> {
    /// Returns the next step of a running restart.
    pub(super) fn next_restart_step(self) -> Step {
        if let Some(step) = self.drop_departed_machines() {
            return step;
        }
        let next = next_machine(self.record, &self.view.leader);
        if !self.record.header.failure.is_empty() {
            let is_complete = self.record.in_state(RollbackFailed).next().is_none();
            let end = if is_complete { OperationPhase::RolledBack } else { OperationPhase::Failed };
            return next.map_or_else(|| self.write(end, None, Vec::new()), |machine| self.restore_settings(machine));
        }

        if let Some(problem) = watched(self.record).find_map(|machine| self.problem(machine)) {
            return self.wait_or_fail(RESTART_TIMEOUT, problem);
        }
        next.map_or_else(
            || self.write(OperationPhase::Succeeded, None, Vec::new()),
            |machine| self.try_settings(machine),
        )
    }

    fn apply(self, name: &str, instance: u64, action: Action, then: Option<Step>) -> Step {
        let values = self.record.header.final_settings().iter().map(|(name, text)| format!("{name}={text}"));
        let request = pb::ApplySettingsRequest { action: action.into(), instance, values: values.collect() };
        Step::ApplySettings { machine: name.to_owned(), request, then: then.map(Box::new) }
    }

    /// Describes why a restarted machine does not yet count as healthy with the wanted values.
    fn unsettled(self, machine: &MachineRecord) -> Option<String> {
        let name = &machine.name;
        match self.description(machine) {
            None => Some(format!("{name} is not back after its restart")),
            Some(own) if own.settings.is_empty() || differs(own, self.record.header.final_settings()) => {
                Some(format!("{name} does not run with the values"))
            }
            Some(own) if Duration::from_millis(own.uptime_ms) < SETTLING_TIME => {
                Some(format!("{name} must stay up for {} s", SETTLING_TIME.as_secs()))
            }
            Some(_) => self.problem(machine),
        }
    }

    fn try_settings(self, machine: &MachineRecord) -> Step {
        let name = &machine.name;
        if let Some(error) = self.permanent_error() {
            return self.fail(&format!("cannot restart {name}: {error}"));
        }
        if self.waited >= RESTART_TIMEOUT + UNAVAILABLE_TIMEOUT {
            return self.fail(&format!("the restart of {name} makes no progress"));
        }
        let own = self.description(machine);
        let instance = own.map_or(machine.instance, |own| own.instance);
        if machine.state == Restarting && (own.is_none() || instance != machine.instance) {
            return match self.unsettled(machine) {
                Some(problem) => self.wait_or_fail(RESTART_TIMEOUT, problem),
                None => self.apply(name, instance, Action::Keep, Some(self.update(machine.with_state(Done, "")))),
            };
        }

        let obstacle =
            self.problem(machine).or_else(|| self.unhealthy_voter(machine)).or_else(|| self.quorum_risk(machine));
        if let Some(obstacle) = obstacle {
            // The values are not at fault, and a later restart includes the machine.
            if machine.state == Staged && self.waited >= UNAVAILABLE_TIMEOUT {
                return self.update(machine.with_state(Skipped, &obstacle));
            }
            return self.wait_or_fail(RESTART_TIMEOUT, obstacle);
        }
        if machine.state == Staged && own.is_some_and(|own| !differs(own, &self.record.header.settings)) {
            return self.update(machine.with_state(UpToDate, ""));
        }
        match self.successor(machine, Done) {
            Some(successor) => Step::TransferLeadership(successor),
            None if machine.state == Staged => {
                self.update(MachineRecord { instance, ..machine.with_state(Restarting, "") })
            }
            None => self.apply(name, instance, Action::Try, None),
        }
    }

    fn restore_settings(self, machine: &MachineRecord) -> Step {
        let header = &self.record.header;
        if header.settings == header.previous_settings {
            let detail = "the cluster had these values before";
            return self.update(machine.with_state(RollbackFailed, detail));
        }
        let Some(problem) = self.unsettled(machine) else { return self.update(machine.with_state(Restored, "")) };
        if self.waited >= RESTORE_TIMEOUT {
            return self.update(machine.with_state(RollbackFailed, &problem));
        }
        let Some(own) = self.description(machine).filter(|own| differs(own, &header.previous_settings)) else {
            return Step::Wait(problem);
        };
        if let Some(risk) = self.quorum_risk(machine) {
            return Step::Wait(risk);
        }

        if machine.state != Restoring {
            return self.update(MachineRecord { instance: own.instance, ..machine.with_state(Restoring, "") });
        }
        match self.successor(machine, Restored) {
            _ if own.instance != machine.instance => Step::Wait(problem),
            Some(successor) if self.last_error.is_none() => Step::TransferLeadership(successor),
            _ => self.apply(&machine.name, own.instance, Action::Restore, None),
        }
    }
}
