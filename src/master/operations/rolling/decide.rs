//! What the decisions of all rolling operations share: their inputs, the steps that they choose from, the order of the
//! machines, and the checks that protect the quorum. Pure.
//!
//! [`Decision::next_step`] passes on to `upgrade`, `reboot` or `restart`.

use std::time::Duration;

use rpc::machine::{MachineError, MachineErrorKind};
use rpc::pb;

use super::cluster::{ClusterView, MachineView};
use super::reboot::{self, PodWork};
use super::restart;
use crate::storage::rolling::MachineState::{
    self, Done, Restarting, Restored, Restoring, RollbackFailed, Skipped, Staged, UpToDate,
};
use crate::storage::rolling::{MachineRecord, Operation, OperationHeader, OperationPhase, OperationRecord, bounded};

/// Time within which a restarted machine must be healthy. It is shorter than the watchdog's timeout, so that a machine
/// which runs but is unhealthy is reported with its problem.
pub const RESTART_TIMEOUT: Duration = Duration::from_secs(50);
/// Time for which the leader waits for a machine that is unhealthy although it was not restarted.
pub const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which the new process must have run before it counts as healthy.
pub const SETTLING_TIME: Duration = Duration::from_secs(5);
/// The number of most recently restarted nodes that are watched besides the masters. The last check covers all.
const WATCHED_NODES: usize = 3;
/// Maximum number of machines that one step cleans up or writes.
pub(super) const MAX_BATCH_MACHINES: usize = 32;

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

pub(super) fn resumable(record: &OperationRecord) -> impl Iterator<Item = &MachineRecord> {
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
            Operation::Upgrade => self.next_upgrade_step(),
            Operation::Reboot => self.next_reboot_step(),
            Operation::Restart => self.next_restart_step(),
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

    pub(super) fn observed(&self, machine: &MachineRecord) -> Option<&MachineView> {
        self.view.machines.get(&machine.name)
    }

    pub(super) fn description(&self, machine: &MachineRecord) -> Option<&pb::MachineDescription> {
        self.observed(machine)?.described()
    }

    /// Describes why a machine is unhealthy.
    pub(super) fn problem(self, machine: &MachineRecord) -> Option<String> {
        Some(format!("{} {}", machine.name, self.observed(machine)?.problem()?))
    }

    /// Returns the other voters if the machine is a voter, and otherwise none.
    fn other_voters(&self, machine: &MachineRecord) -> Vec<(&String, &MachineView)> {
        let is_voter = self.observed(machine).is_some_and(|observed| observed.voter);
        self.view.voters().filter(|(name, _)| is_voter && **name != machine.name).collect()
    }

    pub(super) fn record_of(&self, name: &str) -> Option<&MachineRecord> {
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
}

pub(super) fn is_transient(error: &MachineError) -> bool {
    matches!(error.kind, MachineErrorKind::Unavailable | MachineErrorKind::StaleLeader)
}
