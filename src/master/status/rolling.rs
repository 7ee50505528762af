//! Describes an upgrade for people and for monitoring: its status, its part of `cluster status`, and its gauge.

use std::collections::BTreeMap;

use problem::{Code, Problem, Severity};
use replica::Replica;
use rpc::pb;
use rpc::pb::upgrade_status::Phase as WirePhase;
use state::State;

use crate::storage::rolling::MachineUpgradeState::{
    self, Draining, Pending, Restarting, Restored, Restoring, RollbackFailed, Staged, Upgraded,
};
use crate::storage::rolling::{self as record, Operation, UpgradeHeader, UpgradePhase, UpgradeRecord, label};

/// Maximum number of names in one list of a message.
const MAX_NAMES: usize = 5;
const SKEW_REMEDY: &str = "Upgrade the remaining machines: see `hactl cluster upgrade --help`";

/// Returns the status of an upgrade, with all its machines.
pub fn status(upgrade: &UpgradeRecord) -> pb::UpgradeStatus {
    let header = &upgrade.header;
    let phase = match header.phase {
        UpgradePhase::Staging => WirePhase::Staging,
        UpgradePhase::Upgrading | UpgradePhase::Rebooting | UpgradePhase::Reconfiguring => WirePhase::Upgrading,
        UpgradePhase::RollingBack => WirePhase::RollingBack,
        UpgradePhase::CleaningUp | UpgradePhase::Rebalancing => WirePhase::CleaningUp,
        UpgradePhase::Succeeded => WirePhase::Succeeded,
        UpgradePhase::RolledBack => WirePhase::RolledBack,
        UpgradePhase::Failed => WirePhase::Failed,
        UpgradePhase::Dismissed => return pb::UpgradeStatus::default(),
        UpgradePhase::Unknown => WirePhase::Unknown,
    };
    let binaries = header.binaries.iter().map(|binary| pb::UpgradeBinary {
        sha256: binary.sha256.clone(),
        size_bytes: binary.size_bytes,
        architecture: binary.architecture.clone(),
        version: binary.version.clone(),
        ..pb::UpgradeBinary::default()
    });
    let operation = match header.operation {
        Operation::Upgrade => pb::RollingOperation::Upgrade,
        Operation::Reboot => pb::RollingOperation::Reboot,
        Operation::Restart => pb::RollingOperation::Restart,
    };
    pb::UpgradeStatus {
        operation: operation.into(),
        id: header.id.clone(),
        phase: phase.into(),
        binaries: binaries.collect(),
        machines: upgrade.machines.iter().map(Into::into).collect(),
        summary: summary(upgrade),
        failure: header.failure.clone(),
        user: header.user.clone(),
        started: header.started,
        finished: header.finished,
    }
}

/// Names the build to which an upgrade leads, such as `hactl 0.2.0`.
pub fn target(header: &UpgradeHeader) -> String {
    let version = header.binaries.iter().map(|binary| &binary.version).find(|version| !version.is_empty());
    version.map_or_else(|| "the new binary".to_owned(), |version| format!("hactl {version}"))
}

/// Names an operation, such as `an upgrade to hactl 0.2.0`.
pub fn title(header: &UpgradeHeader) -> String {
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

/// Describes the current step or the outcome of an upgrade in one line.
pub fn summary(upgrade: &UpgradeRecord) -> String {
    let header = &upgrade.header;
    let target = target(&upgrade.header);
    let count = |states: &[MachineUpgradeState]| {
        upgrade.machines.iter().filter(|machine| states.contains(&machine.state)).count()
    };
    let done = count(&[Upgraded]);
    let total = count(&[Pending, Staged, Draining, Restarting, Upgraded]);
    let is_reboot = header.operation == Operation::Reboot;
    let is_restart = header.operation == Operation::Restart;
    let step = match header.phase {
        UpgradePhase::Rebooting => match upgrade.in_state(Draining).chain(upgrade.in_state(Restarting)).next() {
            Some(machine) if machine.state == Draining => {
                format!("draining {} ({} of {total})", machine.name, done + 1)
            }
            Some(machine) => format!("rebooting {} ({} of {total})", machine.name, done + 1),
            None => format!("{done} of {total} machines rebooted"),
        },
        UpgradePhase::Rebalancing => "rebalancing the pods".to_owned(),
        UpgradePhase::Succeeded if is_reboot => format!("{done} of {total} machines rebooted"),
        _ if is_reboot => format!("the reboot stopped after {done} of {total} machines: {}", header.failure),
        UpgradePhase::Reconfiguring | UpgradePhase::Succeeded if is_restart && total == 0 => {
            "no available machine needed a restart".to_owned()
        }
        UpgradePhase::Reconfiguring => format!("{done} of {total} machines restarted"),
        UpgradePhase::Succeeded if is_restart => format!("{done} of {total} machines restarted"),
        UpgradePhase::RolledBack | UpgradePhase::Failed | UpgradePhase::Dismissed if is_restart => {
            let undone = if header.settings == header.previous_settings { "" } else { ", and the change was undone" };
            format!("{} failed{undone}: {}", title(header), header.failure)
        }
        UpgradePhase::Staging => format!("copying {target} to the machines ({} of {total})", count(&[Staged])),
        UpgradePhase::Upgrading => match upgrade.in_state(Restarting).next() {
            Some(machine) => format!("upgrading {} ({} of {total})", machine.name, done + 1),
            None => format!("{done} of {total} machines upgraded"),
        },
        UpgradePhase::RollingBack => match upgrade.in_state(Restoring).chain(upgrade.in_state(Restarting)).next() {
            Some(machine) => format!("rolling back {}", machine.name),
            None => "rolling back".to_owned(),
        },
        UpgradePhase::CleaningUp => "removing the staged files".to_owned(),
        UpgradePhase::Succeeded if done == 0 => format!("no machine needed an upgrade to {target}"),
        UpgradePhase::Succeeded => format!("upgraded {done} machine{} to {target}", if done == 1 { "" } else { "s" }),
        UpgradePhase::RolledBack if count(&[Restored]) == 0 => {
            format!("the upgrade to {target} stopped before any machine was restarted: {}", header.failure)
        }
        UpgradePhase::RolledBack => format!("the upgrade to {target} was rolled back: {}", header.failure),
        UpgradePhase::Failed | UpgradePhase::Dismissed => {
            let mut text = format!("the upgrade to {target} failed: {}", header.failure);
            if count(&[RollbackFailed]) > 0 {
                let names = names(upgrade.in_state(RollbackFailed).map(|machine| machine.name.as_str()));
                text.push_str(&format!("; {names} may still run the new binary"));
            }
            if upgrade.in_state(RollbackFailed).any(|machine| machine.resumable) {
                text.push_str("; the rollback continues by itself when the machines are back");
            }
            text
        }
        UpgradePhase::Unknown => "a later version of hactl has recorded an upgrade; ask a master that runs it".into(),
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

/// Adds a running or failed upgrade, and differences between the machines' versions, to the status of a cluster.
pub fn add_to_cluster_status(response: &mut pb::ClusterStatusResponse, state: &State) {
    const REMEDY: &str = "Upgrade again, or dismiss this with `hactl cluster upgrade --cancel`";
    let upgrade = UpgradeRecord::load(state);
    let mut notices = Vec::new();
    if let Some(upgrade) = &upgrade {
        let summary = summary(upgrade);
        let is_upgrade = upgrade.header.operation == Operation::Upgrade;
        match upgrade.header.phase {
            UpgradePhase::Failed | UpgradePhase::RolledBack if !is_upgrade => {
                let remedy = "Repair the cause, and dismiss this with `hactl cluster reboot --cancel`";
                response.problems.push(Problem::new(Code::RestartFailed, summary, remedy).into());
            }
            UpgradePhase::Failed => response.problems.push(Problem::new(Code::UpgradeFailed, summary, REMEDY).into()),
            UpgradePhase::RolledBack => {
                notices.push(Problem::new(Code::UpgradeFailed, summary, REMEDY).with_severity(Severity::Notice));
            }
            UpgradePhase::Succeeded | UpgradePhase::Dismissed => {
                notices.extend(held_state_version(response, upgrade, state.version()));
            }
            _ => {
                let message = format!("{} is running: {summary}", title(&upgrade.header));
                let code = if is_upgrade { Code::UpgradeRunning } else { Code::RestartRunning };
                notices.push(Problem::new(code, message, "").since(upgrade.header.started));
            }
        }
        response.upgrade = Some(pb::UpgradeStatus { machines: Vec::new(), ..status(upgrade) });
    }
    if !upgrade.is_some_and(|upgrade| upgrade.header.phase.is_running()) {
        notices.extend(version_skew(response));
    }
    response.notices.extend(rpc::problem::encode(notices));
}

/// Explains why the state version is lower than all masters support.
fn held_state_version(response: &pb::ClusterStatusResponse, upgrade: &UpgradeRecord, current: u32) -> Option<Problem> {
    let supported =
        response.members.iter().filter_map(|member| Some(member.status.as_ref()?.supported_version)).min()?;
    let is_node = |name: &&str| response.nodes.iter().any(|node| node.name == *name);
    let outdated = upgrade.outdated();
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
        let upgrade = record::header(&state).filter(|header| header.operation == Operation::Upgrade);
        let value = match upgrade.map(|header| (header.phase, header.failure.is_empty())) {
            None | Some((UpgradePhase::Succeeded | UpgradePhase::Dismissed, _)) => 0.0,
            Some((UpgradePhase::RolledBack, _)) => 3.0,
            Some((UpgradePhase::Failed, _)) => 4.0,
            Some((_, true)) => 1.0,
            Some((_, false)) => 2.0,
        };
        metrics::gauge!("hactl_upgrade_state").set(value);
        let revision = state.revision();
        drop(state);
        record::changed(&replica, revision).await;
    }
}
