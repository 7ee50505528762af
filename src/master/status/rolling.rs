//! Describes a rolling operation for people and monitoring: its status, its part of `cluster status`, and its gauge.

use std::collections::BTreeMap;

use problem::{Code, Problem, Severity};
use replica::Replica;
use rpc::pb;
use rpc::pb::upgrade_status::Phase as WirePhase;
use state::State;

use crate::storage::rolling::MachineState::{
    self, Done, Pending, Preparing, Restarting, Restored, Restoring, RollbackFailed, Staged,
};
use crate::storage::rolling::{self as record, Operation, OperationHeader, OperationPhase, OperationRecord, label};

/// Maximum number of names in one list of a message.
const MAX_NAMES: usize = 5;
const SKEW_REMEDY: &str = "Upgrade the remaining machines: see `hactl cluster upgrade --help`";

/// Returns the status of an operation, with all its machines.
pub fn status(operation: &OperationRecord) -> pb::UpgradeStatus {
    let header = &operation.header;
    let phase = match header.phase {
        OperationPhase::Staging => WirePhase::Staging,
        OperationPhase::Upgrading | OperationPhase::Rebooting | OperationPhase::Reconfiguring => WirePhase::Upgrading,
        OperationPhase::RollingBack => WirePhase::RollingBack,
        OperationPhase::CleaningUp | OperationPhase::Rebalancing => WirePhase::CleaningUp,
        OperationPhase::Succeeded => WirePhase::Succeeded,
        OperationPhase::RolledBack => WirePhase::RolledBack,
        OperationPhase::Failed => WirePhase::Failed,
        OperationPhase::Dismissed => return pb::UpgradeStatus::default(),
        OperationPhase::Unknown => WirePhase::Unknown,
    };
    let binaries = header.binaries.iter().map(|binary| pb::UpgradeBinary {
        sha256: binary.sha256.clone(),
        size_bytes: binary.size_bytes,
        architecture: binary.architecture.clone(),
        version: binary.version.clone(),
        ..pb::UpgradeBinary::default()
    });
    let kind = match header.operation {
        Operation::Upgrade => pb::RollingOperation::Upgrade,
        Operation::Reboot => pb::RollingOperation::Reboot,
        Operation::Restart => pb::RollingOperation::Restart,
    };
    pb::UpgradeStatus {
        operation: kind.into(),
        id: header.id.clone(),
        phase: phase.into(),
        binaries: binaries.collect(),
        machines: operation.machines.iter().map(Into::into).collect(),
        summary: summary(operation),
        failure: header.failure.clone(),
        user: header.user.clone(),
        started: header.started,
        finished: header.finished,
    }
}

/// Names the build to which an upgrade leads, such as `hactl 0.2.0`.
pub fn target(header: &OperationHeader) -> String {
    let version = header.binaries.iter().map(|binary| &binary.version).find(|version| !version.is_empty());
    version.map_or_else(|| "the new binary".to_owned(), |version| format!("hactl {version}"))
}

/// Names an operation, such as `an upgrade to hactl 0.2.0`.
pub fn title(header: &OperationHeader) -> String {
    match header.operation {
        Operation::Upgrade => format!("an upgrade to {}", target(header)),
        Operation::Reboot => "a reboot of the machines".to_owned(),
        Operation::Restart => {
            let is_changed = |name: &&str| header.settings.get(*name) != header.previous_settings.get(*name);
            let changed = names(::settings::definitions().iter().map(|setting| setting.name).filter(is_changed));
            format!("a restart for {}", if changed.is_empty() { "the cluster's settings" } else { changed.as_str() })
        }
    }
}

/// Describes the current step or the outcome of an operation in one line.
pub fn summary(operation: &OperationRecord) -> String {
    let header = &operation.header;
    let target = target(&operation.header);
    let count =
        |states: &[MachineState]| operation.machines.iter().filter(|machine| states.contains(&machine.state)).count();
    let done = count(&[Done]);
    let total = count(&[Pending, Staged, Preparing, Restarting, Done]);
    let is_reboot = header.operation == Operation::Reboot;
    let is_restart = header.operation == Operation::Restart;
    let step = match header.phase {
        OperationPhase::Rebooting => match operation.in_state(Preparing).chain(operation.in_state(Restarting)).next() {
            Some(machine) if machine.state == Preparing => {
                format!("draining {} ({} of {total})", machine.name, done + 1)
            }
            Some(machine) => format!("rebooting {} ({} of {total})", machine.name, done + 1),
            None => format!("{done} of {total} machines rebooted"),
        },
        OperationPhase::Rebalancing => "rebalancing the pods".to_owned(),
        OperationPhase::Succeeded if is_reboot => format!("{done} of {total} machines rebooted"),
        _ if is_reboot => format!("the reboot stopped after {done} of {total} machines: {}", header.failure),
        OperationPhase::Reconfiguring | OperationPhase::Succeeded if is_restart && total == 0 => {
            "no available machine needed a restart".to_owned()
        }
        OperationPhase::Reconfiguring => format!("{done} of {total} machines restarted"),
        OperationPhase::Succeeded if is_restart => format!("{done} of {total} machines restarted"),
        OperationPhase::RolledBack | OperationPhase::Failed | OperationPhase::Dismissed if is_restart => {
            let undone = if header.settings == header.previous_settings { "" } else { ", and the change was undone" };
            format!("{} failed{undone}: {}", title(header), header.failure)
        }
        OperationPhase::Staging => format!("copying {target} to the machines ({} of {total})", count(&[Staged])),
        OperationPhase::Upgrading => match operation.in_state(Restarting).next() {
            Some(machine) => format!("upgrading {} ({} of {total})", machine.name, done + 1),
            None => format!("{done} of {total} machines upgraded"),
        },
        OperationPhase::RollingBack => match operation.in_state(Restoring).chain(operation.in_state(Restarting)).next()
        {
            Some(machine) => format!("rolling back {}", machine.name),
            None => "rolling back".to_owned(),
        },
        OperationPhase::CleaningUp => "removing the staged files".to_owned(),
        OperationPhase::Succeeded if done == 0 => format!("no machine needed an upgrade to {target}"),
        OperationPhase::Succeeded => format!("upgraded {done} machine{} to {target}", if done == 1 { "" } else { "s" }),
        OperationPhase::RolledBack if count(&[Restored]) == 0 => {
            format!("the upgrade to {target} stopped before any machine was restarted: {}", header.failure)
        }
        OperationPhase::RolledBack => format!("the upgrade to {target} was rolled back: {}", header.failure),
        OperationPhase::Failed | OperationPhase::Dismissed => {
            let mut text = format!("the upgrade to {target} failed: {}", header.failure);
            if count(&[RollbackFailed]) > 0 {
                let names = names(operation.in_state(RollbackFailed).map(|machine| machine.name.as_str()));
                text.push_str(&format!("; {names} may still run the new binary"));
            }
            if operation.in_state(RollbackFailed).any(|machine| machine.resumable) {
                text.push_str("; the rollback continues by itself when the machines are back");
            }
            text
        }
        OperationPhase::Unknown => "a later version of hactl has recorded an upgrade; ask a master that runs it".into(),
    };
    if header.waiting_for.is_empty() { step } else { format!("{step}: {}", header.waiting_for) }
}

pub fn names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.collect();
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

/// Adds a running or failed operation, and differences between the machines' versions, to the status of a cluster.
pub fn add_to_cluster_status(response: &mut pb::ClusterStatusResponse, state: &State) {
    const REMEDY: &str = "Upgrade again, or dismiss this with `hactl cluster upgrade --cancel`";
    let operation = OperationRecord::load(state);
    let mut notices = Vec::new();
    if let Some(operation) = &operation {
        let summary = summary(operation);
        let is_upgrade = operation.header.operation == Operation::Upgrade;
        match operation.header.phase {
            OperationPhase::Failed | OperationPhase::RolledBack if !is_upgrade => {
                let remedy = "Repair the cause, and dismiss this with `hactl cluster reboot --cancel`";
                response.problems.push(Problem::new(Code::RestartFailed, summary, remedy).into());
            }
            OperationPhase::Failed => response.problems.push(Problem::new(Code::UpgradeFailed, summary, REMEDY).into()),
            OperationPhase::RolledBack => {
                notices.push(Problem::new(Code::UpgradeFailed, summary, REMEDY).with_severity(Severity::Notice));
            }
            OperationPhase::Succeeded | OperationPhase::Dismissed => {
                notices.extend(held_state_version(response, operation, state.version()));
            }
            _ => {
                let message = format!("{} is running: {summary}", title(&operation.header));
                let code = if is_upgrade { Code::UpgradeRunning } else { Code::RestartRunning };
                notices.push(Problem::new(code, message, "").since(operation.header.started));
            }
        }
        response.upgrade = Some(pb::UpgradeStatus { machines: Vec::new(), ..status(operation) });
    }
    if !operation.is_some_and(|operation| operation.header.phase.is_running()) {
        notices.extend(version_skew(response));
    }
    response.notices.extend(rpc::problem::encode(notices));
}

/// Explains why the state version is lower than all masters support.
fn held_state_version(
    response: &pb::ClusterStatusResponse,
    operation: &OperationRecord,
    current: u32,
) -> Option<Problem> {
    let supported =
        response.members.iter().filter_map(|member| Some(member.status.as_ref()?.supported_version)).min()?;
    let is_node = |name: &&str| response.nodes.iter().any(|node| node.name == *name);
    let outdated = operation.outdated();
    let skipped = outdated.iter().map(String::as_str);
    let skipped = (supported > current).then(|| names(skipped.filter(is_node))).filter(|names| !names.is_empty())?;
    let message = format!(
        "state version {supported} is not enabled until the machines that the last upgrade skipped are upgraded or \
         deleted: {skipped}"
    );
    Some(Problem::new(Code::VersionSkew, message, SKEW_REMEDY))
}

fn version_skew(response: &pb::ClusterStatusResponse) -> Option<Problem> {
    // A kubelet reports `v1.36.0+hactl.VERSION`.
    let nodes = response.nodes.iter().filter_map(|node| Some((&*node.name, node.version.split_once("+hactl.")?.1)));
    let masters = response.members.iter().filter_map(|member| member.status.as_ref());
    let machines: BTreeMap<&str, &str> = nodes.chain(masters.map(|own| (&*own.name, &*own.version))).collect();
    let mut by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, version) in machines.into_iter().filter(|(_, version)| !version.is_empty()) {
        by_version.entry(version).or_default().push(name);
    }
    let describe =
        |(version, machines): (&str, Vec<&str>)| format!("{} on {}", label(version), names(machines.into_iter()));
    let versions: Vec<String> = by_version.into_iter().take(MAX_NAMES).map(describe).collect();
    (versions.len() > 1).then(|| {
        let message = format!("the machines run different versions of hactl ({})", versions.join("; "));
        Problem::new(Code::VersionSkew, message, SKEW_REMEDY)
    })
}

/// Keeps the gauge `hactl_upgrade_state` current. Every master runs this task.
pub async fn export_gauge(replica: Replica) {
    loop {
        let state = replica.local_state();
        let operation = record::header(&state).filter(|header| header.operation == Operation::Upgrade);
        let value = match operation.map(|header| (header.phase, header.failure.is_empty())) {
            None | Some((OperationPhase::Succeeded | OperationPhase::Dismissed, _)) => 0.0,
            Some((OperationPhase::RolledBack, _)) => 3.0,
            Some((OperationPhase::Failed, _)) => 4.0,
            Some((_, true)) => 1.0,
            Some((_, false)) => 2.0,
        };
        metrics::gauge!("hactl_upgrade_state").set(value);
        let revision = state.revision();
        drop(state);
        record::changed(&replica, revision).await;
    }
}
