//! Decides the steps of the rolling restart with which the leader applies the settings that need one. Pure.
//!
//! ```text
//!   the cluster    Reconfiguring ─▶ Succeeded
//!                        └────────▶ RollingBack ─▶ RolledBack or Failed
//!   each machine   Staged ─▶ Restarting ─▶ Upgraded ─▶ Restoring ─▶ Restored
//! ```
//! **Invariant:** a machine counts as restarted only when it is healthy and reports the values as in effect. Until it
//! is told so, it returns to its previous values by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use rpc::pb;
use rpc::pb::apply_settings_request::Action;

use super::cluster::ClusterView;
use super::decide::{
    RESTART_TIMEOUT, SETTLING_TIME, UNAVAILABLE_TIMEOUT, UpgradeDecision, UpgradeStep, next_to_restore,
    next_to_upgrade, watched,
};
use crate::storage::rolling::MachineUpgradeState::{
    Restarting, Restored, Restoring, RollbackFailed, Skipped, Staged, UpToDate, Upgraded,
};
use crate::storage::rolling::{MachineUpgradeRecord, UpgradePhase, UpgradeRecord};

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
pub fn plan(view: &ClusterView, values: &BTreeMap<String, String>) -> Vec<MachineUpgradeRecord> {
    let may_restart_voter = view.voters().count() != 2 && view.voters().all(|(_, one)| one.master_problem.is_none());
    let mut machines = Vec::from_iter(view.machines.iter().filter(|(_, machine)| {
        let is_possible = machine.problem().is_none() && (may_restart_voter || !machine.voter);
        is_possible && machine.described().is_some_and(|own| differs(own, values))
    }));
    machines.sort_by_key(|(_, machine)| machine.member_id.is_some());

    let records = machines.into_iter().enumerate().map(|(position, (name, machine))| MachineUpgradeRecord {
        name: name.clone(),
        position,
        master: machine.member_id.is_some(),
        node: machine.node,
        state: Staged,
        ..MachineUpgradeRecord::default()
    });
    records.collect()
}

/// Returns the machine whose turn it is, in either direction.
pub fn next_machine<'a>(restart: &'a UpgradeRecord, leader: &str) -> Option<&'a MachineUpgradeRecord> {
    if restart.header.failure.is_empty() { next_to_upgrade(restart, leader) } else { next_to_restore(restart, leader) }
}

impl UpgradeDecision<'_> {
    /// Returns the next step of a running restart.
    pub(super) fn next_restart_step(self) -> UpgradeStep {
        if let Some(step) = self.drop_departed_machines() {
            return step;
        }
        let next = next_machine(self.upgrade, &self.view.leader);
        if !self.upgrade.header.failure.is_empty() {
            let is_complete = self.upgrade.in_state(RollbackFailed).next().is_none();
            let end = if is_complete { UpgradePhase::RolledBack } else { UpgradePhase::Failed };
            return next.map_or_else(|| self.write(end, None, Vec::new()), |machine| self.restore_settings(machine));
        }

        if let Some(problem) = watched(self.upgrade).find_map(|machine| self.problem(machine)) {
            return self.wait_or_fail(RESTART_TIMEOUT, problem);
        }
        next.map_or_else(|| self.write(UpgradePhase::Succeeded, None, Vec::new()), |machine| self.try_settings(machine))
    }

    fn apply(self, name: &str, instance: u64, action: Action, then: Option<UpgradeStep>) -> UpgradeStep {
        let values = self.upgrade.header.final_settings().iter().map(|(name, text)| format!("{name}={text}"));
        let request = pb::ApplySettingsRequest { action: action.into(), instance, values: values.collect() };
        UpgradeStep::ApplySettings { machine: name.to_owned(), request, then: then.map(Box::new) }
    }

    /// Describes why a restarted machine does not yet count as healthy with the wanted values.
    fn unsettled(self, machine: &MachineUpgradeRecord) -> Option<String> {
        let name = &machine.name;
        match self.description(machine) {
            None => Some(format!("{name} is not back after its restart")),
            Some(own) if own.settings.is_empty() || differs(own, self.upgrade.header.final_settings()) => {
                Some(format!("{name} does not run with the values"))
            }
            Some(own) if Duration::from_millis(own.uptime_ms) < SETTLING_TIME => {
                Some(format!("{name} must stay up for {} s", SETTLING_TIME.as_secs()))
            }
            Some(_) => self.problem(machine),
        }
    }

    fn try_settings(self, machine: &MachineUpgradeRecord) -> UpgradeStep {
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
                None => self.apply(name, instance, Action::Keep, Some(self.update(machine.with_state(Upgraded, "")))),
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
        if machine.state == Staged && own.is_some_and(|own| !differs(own, &self.upgrade.header.settings)) {
            return self.update(machine.with_state(UpToDate, ""));
        }
        match self.successor(machine, Upgraded) {
            Some(successor) => UpgradeStep::TransferLeadership(successor),
            None if machine.state == Staged => {
                self.update(MachineUpgradeRecord { instance, ..machine.with_state(Restarting, "") })
            }
            None => self.apply(name, instance, Action::Try, None),
        }
    }

    fn restore_settings(self, machine: &MachineUpgradeRecord) -> UpgradeStep {
        let header = &self.upgrade.header;
        if header.settings == header.previous_settings {
            let detail = "the cluster had these values before";
            return self.update(machine.with_state(RollbackFailed, detail));
        }
        let Some(problem) = self.unsettled(machine) else { return self.update(machine.with_state(Restored, "")) };
        if self.waited >= RESTORE_TIMEOUT {
            return self.update(machine.with_state(RollbackFailed, &problem));
        }
        let Some(own) = self.description(machine).filter(|own| differs(own, &header.previous_settings)) else {
            return UpgradeStep::Wait(problem);
        };
        if let Some(risk) = self.quorum_risk(machine) {
            return UpgradeStep::Wait(risk);
        }

        if machine.state != Restoring {
            return self.update(MachineUpgradeRecord { instance: own.instance, ..machine.with_state(Restoring, "") });
        }
        match self.successor(machine, Restored) {
            _ if own.instance != machine.instance => UpgradeStep::Wait(problem),
            Some(successor) if self.last_error.is_none() => UpgradeStep::TransferLeadership(successor),
            _ => self.apply(&machine.name, own.instance, Action::Restore, None),
        }
    }
}
