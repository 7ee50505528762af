//! The replicated record of the running or last rolling operation: one header, and one record per machine, so that the
//! size of a step's write does not depend on the number of machines.
//!
//! Leadership passes between builds during an upgrade. Every field therefore has a default, unknown fields are written
//! back unchanged, and a leader leaves a record with an unknown phase or state alone.
//!
//! **Invariant:** every write includes the header and is conditional on the header's revision.

use std::collections::BTreeMap;

use replica::Replica;
use replica::watch::WatchFilter;
use rpc::pb;
use serde::{Deserialize, Serialize};
use state::{Command, Key, Precondition, Resource, Revision, State, StoreTransactionOp};

use crate::storage::records::{self, GROUP};

/// Maximum length of a version or an architecture, in bytes.
const MAX_LABEL_BYTES: usize = 64;

const HEADERS: Resource<'static> = Resource::new(GROUP, "upgrades");
const MACHINES: Resource<'static> = Resource::new(GROUP, "upgrademachines");
/// Maximum length of a stored message, in bytes. Messages include text from machines.
const MAX_MESSAGE_BYTES: usize = 1024;

type UnknownFields = serde_json::Map<String, serde_json::Value>;

/// What is done to each machine in turn. `RollingOperation` in `upgrade.proto` describes the values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    #[default]
    Upgrade,
    Reboot,
    Restart,
}

/// The phase of an operation. `UpgradeStatus.Phase` in `upgrade.proto` describes the values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationPhase {
    Staging,
    Upgrading,
    /// The machines are drained and rebooted.
    Rebooting,
    /// All machines have rebooted, and the pods are spread again.
    Rebalancing,
    /// hactl is restarted with changed settings.
    Reconfiguring,
    RollingBack,
    CleaningUp,
    Succeeded,
    RolledBack,
    Failed,
    /// An administrator has acknowledged a failed operation.
    Dismissed,
    #[default]
    #[serde(other)]
    Unknown,
}

impl OperationPhase {
    /// Returns whether the operation has yet to end.
    pub fn is_running(self) -> bool {
        !matches!(self, Self::Succeeded | Self::RolledBack | Self::Failed | Self::Dismissed)
    }
}

/// The state of one machine in an operation. `UpgradeMachine.State` in `upgrade.proto` describes the values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MachineState {
    Pending,
    /// The machine has all that its restart needs, such as the new binary.
    Staged,
    /// The pods leave the machine before its reboot.
    #[serde(rename = "Draining")]
    Preparing,
    Restarting,
    /// The machine is back from its restart, and healthy.
    #[serde(rename = "Upgraded")]
    Done,
    UpToDate,
    Skipped,
    Restoring,
    Restored,
    RollbackFailed,
    #[default]
    #[serde(other)]
    Unknown,
}

/// The binary to which the machines of one architecture are upgraded.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TargetBinary {
    /// The SHA-256 checksum, in hexadecimal.
    pub sha256: String,
    /// The size of the file.
    pub size_bytes: u64,
    /// `amd64` or `arm64`.
    pub architecture: String,
    /// The version that the binary states; empty until the caller or a machine has run it.
    pub version: String,
    /// The fields that a later build wrote.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// The wire protocol versions that a binary must support to communicate with a set of machines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WireRequirement {
    /// The lowest version that any of the machines speaks.
    pub lowest_spoken: u32,
    /// The highest version that any of the machines needs.
    pub highest_needed: u32,
}

/// The part of an operation's record that concerns the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationHeader {
    /// A random ID, which the agents store with their attempts.
    pub id: String,
    /// The cluster epoch in which the operation started. It differs after a restore or recovery.
    pub epoch: u64,
    /// The number of writes of the record. It makes each write change the header, and therefore its revision.
    pub sequence: u64,
    /// What is done to the machines.
    pub operation: Operation,
    /// For another operation than an upgrade, the machines that the last upgrade skipped.
    pub outdated: Vec<String>,
    /// The cluster's settings that need a restart, as they are or were last rolled out: their texts by name.
    pub settings: BTreeMap<String, String>,
    /// The values to which a failed restart returns.
    pub previous_settings: BTreeMap<String, String>,
    /// The current phase.
    pub phase: OperationPhase,
    /// One binary per architecture.
    pub binaries: Vec<TargetBinary>,
    /// The wire protocol versions of the machines when the upgrade started.
    pub wire: WireRequirement,
    /// The condition for which the leader is waiting; empty if there is none.
    pub waiting_for: String,
    /// The reason for the rollback; empty if there is none.
    pub failure: String,
    /// The user who started the operation.
    pub user: String,
    /// The start time, in Unix seconds.
    pub started: i64,
    /// The end time, in Unix seconds; 0 while the operation runs.
    pub finished: i64,
    /// The fields that a later build wrote.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

impl OperationHeader {
    /// Returns the settings that need a restart, as the machines should have them when this operation ends.
    pub fn final_settings(&self) -> &BTreeMap<String, String> {
        let is_undone = self.operation == Operation::Restart && !self.failure.is_empty();
        if is_undone { &self.previous_settings } else { &self.settings }
    }
}

/// One machine's part in an operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineRecord {
    /// The machine's name, which is also the name of the record.
    pub name: String,
    /// The machine's position in the order of the operation.
    pub position: usize,
    /// Whether the machine is a master.
    pub master: bool,
    /// Whether the machine is a node.
    pub node: bool,
    /// `amd64` or `arm64`; empty if the machine did not respond.
    pub architecture: String,
    /// The version that the machine ran before the upgrade.
    pub from_version: String,
    /// The machine's progress.
    pub state: MachineState,
    /// The reason why the machine is skipped or was not rolled back.
    pub detail: String,
    /// Whether the administrator named the machine with `--skip`. Such a master may be down while others reboot.
    pub skip_requested: bool,
    /// What was wrong with the machine's master before the upgrade restarted it; empty if nothing was.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub master_problem: String,
    /// The same for its node, which includes a test pod that did not pass.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node_problem: String,
    /// The ID of the upgraded process that the leader saw last.
    pub instance: u64,
    /// The ID of the boot that a reboot ends.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub boot: String,
    /// The time that the machine's pods may take to stop before its reboot.
    #[serde(skip_serializing_if = "is_zero")]
    pub stop_seconds: u64,
    /// The number of restarts that the leader has seen since it confirmed the new binary.
    pub restarts: u32,
    /// Whether a failed rollback is resumed when it becomes possible.
    pub resumable: bool,
    /// Whether the leader has finished removing the machine's staged files, or its cordon.
    pub cleaned: bool,
    /// The fields that a later build wrote.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl MachineRecord {
    /// Returns a copy of this record with another state and detail.
    pub fn with_state(&self, state: MachineState, detail: &str) -> Self {
        Self { state, detail: bounded(detail), ..self.clone() }
    }
}

/// The complete record of an operation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OperationRecord {
    /// The part that concerns the whole cluster.
    pub header: OperationHeader,
    /// The machines, in the order of the operation.
    pub machines: Vec<MachineRecord>,
}

impl OperationRecord {
    /// Reads the running or last rolling operation, if there is one.
    pub fn load(state: &State) -> Option<Self> {
        let header = header(state)?;
        let mut machines = Vec::new();
        for (key, record) in state.list(MACHINES, None) {
            machines.push(MachineRecord { name: key.name.clone(), ..records::spec(record).unwrap_or_default() });
        }
        machines.sort_by_key(|machine| machine.position);
        Some(Self { header, machines })
    }

    /// Returns the machines that are in a state, in the order of the operation.
    pub fn in_state(&self, state: MachineState) -> impl DoubleEndedIterator<Item = &MachineRecord> {
        self.machines.iter().filter(move |machine| machine.state == state)
    }

    /// Returns the names of the machines that the last upgrade skipped.
    pub fn outdated(&self) -> Vec<String> {
        if self.header.operation != Operation::Upgrade {
            return self.header.outdated.clone();
        }
        self.in_state(MachineState::Skipped).map(|machine| machine.name.clone()).collect()
    }

    /// Returns the binary to which a machine is upgraded.
    pub fn binary_for(&self, machine: &MachineRecord) -> Option<&TargetBinary> {
        self.header.binaries.iter().find(|binary| binary.architecture == machine.architecture)
    }

    /// Returns the command that replaces the record of an earlier operation in `state` with this one.
    pub fn start_command(&self, state: &State, now: jiff::Timestamp) -> Command {
        let names: std::collections::BTreeSet<&str> = self.machines.iter().map(|machine| &*machine.name).collect();
        let mut command = update_command(state, &self.header, &self.machines, now);
        let stale = state.list(MACHINES, None).filter(|(key, _)| !names.contains(key.name.as_str()));
        command.ops.extend(stale.map(|(key, _)| StoreTransactionOp::delete(key.clone())));
        command
    }
}

fn header_key() -> Key {
    HEADERS.key("", "current")
}

/// Reads the header of the running or last rolling operation. One that cannot be parsed has the phase `Unknown`.
pub fn header(state: &State) -> Option<OperationHeader> {
    state.get(&header_key()).map(|record| records::spec(record).unwrap_or_default())
}

/// Returns the revision of the last write of the record, or 0 if there has been no operation.
pub fn revision(state: &State) -> Revision {
    state.get(&header_key()).map_or(0, |record| record.revision)
}

/// Returns the precondition that the record is still as it is in `state`.
pub fn unchanged(state: &State) -> Precondition {
    match revision(state) {
        0 => Precondition::absent(header_key()),
        revision => Precondition::revision(header_key(), revision),
    }
}

/// Returns whether an upgrade forbids raising the state version, because masters may return to their previous binary.
pub fn holds_state_version(state: &State) -> bool {
    header(state).is_some_and(|header| {
        header.operation == Operation::Upgrade
            && !matches!(header.phase, OperationPhase::Succeeded | OperationPhase::Dismissed)
    })
}

/// Returns the command that writes the header and some machines, unless the record has changed since `state`.
pub fn update_command(
    state: &State,
    header: &OperationHeader,
    machines: &[MachineRecord],
    now: jiff::Timestamp,
) -> Command {
    let header = OperationHeader { sequence: header.sequence.wrapping_add(1), ..header.clone() };
    let mut command = records::command(vec![unchanged(state)], records::put(header_key(), &header, false, now), now);
    command.ops.extend(
        machines
            .iter()
            .map(|machine| StoreTransactionOp::put(records::put(MACHINES.key("", &machine.name), machine, false, now))),
    );
    command
}

/// Waits until the record is written after the revision `after`. It may return early.
pub async fn changed(replica: &Replica, after: Revision) {
    replica.changed(WatchFilter::resource(HEADERS), after).await;
}

/// Returns a message as one line of limited length.
pub fn bounded(message: &str) -> String {
    message[..message.floor_char_boundary(MAX_MESSAGE_BYTES)].replace(char::is_control, " ")
}

impl From<&MachineRecord> for pb::UpgradeMachine {
    fn from(machine: &MachineRecord) -> Self {
        use pb::upgrade_machine::State as Wire;
        let state = match machine.state {
            MachineState::Pending => Wire::Pending,
            MachineState::Staged => Wire::Staged,
            MachineState::Preparing => Wire::Draining,
            MachineState::Restarting => Wire::Restarting,
            MachineState::Done => Wire::Upgraded,
            MachineState::UpToDate => Wire::UpToDate,
            MachineState::Skipped => Wire::Skipped,
            MachineState::Restoring => Wire::Restoring,
            MachineState::Restored => Wire::Restored,
            MachineState::RollbackFailed => Wire::RollbackFailed,
            MachineState::Unknown => Wire::Unknown,
        };
        Self {
            name: machine.name.clone(),
            master: machine.master,
            node: machine.node,
            architecture: machine.architecture.clone(),
            from_version: machine.from_version.clone(),
            state: state.into(),
            detail: machine.detail.clone(),
        }
    }
}

/// Returns a version or an architecture from outside as one short line.
pub fn label(text: &str) -> String {
    bounded(&text[..text.floor_char_boundary(MAX_LABEL_BYTES)])
}
