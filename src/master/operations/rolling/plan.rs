//! Plans an upgrade or a reboot: which machines are restarted in which order, and the preconditions. Pure.

use std::collections::BTreeSet;

use rpc::machine::MAX_BINARY_BYTES;
use rpc::pb;
use rpc::pb::upgrade_attempt::Phase as AttemptPhase;

use super::cluster::{ClusterView, MachineView};
use crate::storage::rolling::{MachineRecord, MachineState, WireRequirement, bounded, label};

/// Maximum number of errors, and of warnings, in a plan. The plan lists every machine nevertheless.
const MAX_MESSAGES: usize = 20;
const NO_REBOOT: &str = "hactl does not run from its systemd unit there, or has `remote-upgrade: false`";

/// The machines of an upgrade, and the reasons against it.
#[derive(Debug, Default)]
pub struct OperationPlan {
    /// All machines, in the order of the upgrade.
    pub machines: Vec<MachineRecord>,
    /// The wire protocol versions of the machines.
    pub wire: WireRequirement,
    /// The reasons why the upgrade cannot start, each with its remedy.
    pub errors: Vec<String>,
    /// The consequences that the administrator should know.
    pub warnings: Vec<String>,
    /// The reasons why the drain of a reboot would not end, each with its remedy. They do not prevent the start.
    pub drain_errors: Vec<String>,
}

/// Plans an upgrade of a cluster whose machines have been asked for their descriptions.
pub fn plan(request: &pb::UpgradeRequest, view: &ClusterView) -> OperationPlan {
    let mut plan = OperationPlan { wire: wire_requirement(view), ..OperationPlan::default() };
    if !request.reboot {
        plan.check_binaries(&request.binaries, view.state_version);
    } else if !request.binaries.is_empty() {
        plan.errors.push("a reboot takes no binary".to_owned());
    }
    if view.is_cloud && !request.reboot {
        let warning = "machines that the cloud controller creates later still install the earlier binary, until you \
                       change `install.url` and `install.sha256`; see docs/guides/cloud.md#upgrading";
        plan.warnings.push(warning.to_owned());
    }
    let skip: BTreeSet<&str> = request.skip.iter().map(String::as_str).collect();
    for name in skip.iter().filter(|name| !view.machines.contains_key(**name)) {
        plan.errors.push(format!("--skip: there is no machine {:?}; `hactl cluster status` lists them", label(name)));
    }
    let mut machines: Vec<_> = view.machines.iter().collect();
    // An unhealthy master is the one whose restart the quorum can afford, and a node is the first to show a fault.
    machines.sort_by_key(|(name, machine)| {
        let is_healthy_master = machine.member_id.is_some() && machine.master_problem.is_none();
        (machine.member_id.is_some(), **name == view.leader, is_healthy_master, !machine.node)
    });
    for (name, machine) in machines {
        plan.add_machine(name, machine, skip.contains(name.as_str()), request);
    }
    plan.check_quorum(view, request.reboot);
    if plan.errors.is_empty() && plan.machines.iter().all(|machine| machine.state == MachineState::Skipped) {
        let reason = plan.machines.first().map(|first| format!(" ({}: {})", first.name, first.detail));
        plan.errors.push(format!("no machine can be {}{}", participle(request), reason.unwrap_or_default()));
    }
    truncate(&mut plan.errors);
    truncate(&mut plan.warnings);
    plan
}

/// Replaces the messages of a plan that exceed the limit by their number.
pub fn truncate(messages: &mut Vec<String>) {
    if let Some(more @ 1..) = messages.len().checked_sub(MAX_MESSAGES) {
        messages.truncate(MAX_MESSAGES);
        messages.push(format!("and {more} more"));
    }
}

impl OperationPlan {
    fn check_binaries(&mut self, binaries: &[pb::UpgradeBinary], state_version: u32) {
        if binaries.is_empty() {
            self.errors.push("no binary was given; name one with --to".to_owned());
        }
        let mut architectures = BTreeSet::new();
        for binary in binaries {
            let architecture = label(&binary.architecture);
            if !matches!(architecture.as_str(), "amd64" | "arm64") {
                self.errors.push(format!("--to: the architecture must be amd64 or arm64, not {architecture:?}"));
            } else if !architectures.insert(architecture.clone()) {
                self.errors.push(format!("--to: there are two binaries for {architecture}; give one"));
            } else if !is_checksum(&binary.sha256) || !(1..=MAX_BINARY_BYTES).contains(&binary.size_bytes) {
                self.errors.push(format!("--to: the binary for {architecture} has an invalid checksum or size"));
            } else if binary.state_version != 0 {
                let build = pb::BinaryBuild {
                    version: binary.version.clone(),
                    state_version: binary.state_version,
                    wire_version: binary.wire_version,
                    oldest_wire_version: binary.oldest_wire_version,
                    ..pb::BinaryBuild::default()
                };
                self.errors.extend(incompatibility(&build, state_version, self.wire));
            }
        }
        self.errors.extend(version_mismatch(binaries.iter().map(|binary| binary.version.as_str())));
    }

    fn add_machine(&mut self, name: &str, machine: &MachineView, skip: bool, request: &pb::UpgradeRequest) {
        let build = machine.described().and_then(|description| description.build.as_ref());
        let architecture = build.map(|build| label(&build.architecture)).unwrap_or_default();
        let binary = request.binaries.iter().find(|binary| binary.architecture == architecture);
        let mut record = MachineRecord {
            name: name.to_owned(),
            position: self.machines.len(),
            master: machine.member_id.is_some(),
            node: machine.node,
            from_version: build.map(|build| label(&build.version)).unwrap_or_default(),
            architecture,
            state: MachineState::Pending,
            skip_requested: skip,
            ..MachineRecord::default()
        };
        let is_current =
            |binary: &pb::UpgradeBinary| machine.described().is_some_and(|own| own.sha256 == binary.sha256);
        if !skip && binary.is_some_and(is_current) && !is_busy(machine) {
            record.state = MachineState::UpToDate;
        } else if let Some(reason) = skip_reason(machine, binary, skip, request.reboot) {
            record = record.with_state(MachineState::Skipped, &reason);
            self.warnings.push(format!("{name} is not {}: {}", participle(request), record.detail));
        } else if let Some(obstacle) = obstacle(machine, &record.architecture, binary, request.reboot) {
            record.detail = bounded(&obstacle);
            self.errors.push(format!("{name} {}, or leave it out with --skip {name}", record.detail));
        } else if let Some(problem) = machine.problem() {
            self.warnings.push(format!("{name} {problem}, so it need not be healthy after its restart"));
        }
        self.machines.push(record);
    }

    /// Checks that every voter to be upgraded can restart without the loss of the quorum.
    fn check_quorum(&mut self, view: &ClusterView, reboot: bool) {
        let pending = self.machines.iter().filter(|record| record.state == MachineState::Pending);
        let pending = pending.filter_map(|record| view.machines.get(&record.name));
        let restarted = Vec::from_iter(pending.filter(|machine| machine.voter));
        if restarted.is_empty() {
            return;
        }
        // An upgrade begins with the unhealthy masters, and may repair them.
        let repairable = if reboot { 0 } else { restarted.iter().filter(|one| one.master_problem.is_some()).count() };
        let voters = view.voters().count();
        let healthy = view.voters().filter(|(_, machine)| machine.master_problem.is_none()).count();
        if voters == 1 {
            let warning = "there is only one master, so the API pauses while it restarts; pods on other machines keep \
                           running, but at-most-once pods there stop if their fencing lease ends meanwhile";
            self.warnings.insert(0, warning.to_owned());
        } else if healthy + repairable <= voters / 2 + 1 {
            let remedy = if healthy == voters { "add a third master" } else { "repair or replace the others" };
            let by_hand = if reboot { "" } else { ", or leave the masters out with --skip and upgrade them by hand" };
            self.errors.push(format!(
                "{healthy} of {voters} masters are healthy, so restarting one would lose the quorum; {remedy} \
                 first{by_hand}"
            ));
        }
        if !reboot {
            return;
        }
        // The leader waits for these, although it does not reboot them.
        for record in self.machines.iter().filter(|record| record.state != MachineState::Pending) {
            let machine = view.machines.get(&record.name).filter(|machine| machine.voter && !record.skip_requested);
            if let Some(problem) = machine.and_then(|machine| machine.master_problem) {
                let name = &record.name;
                self.errors.push(format!("{name} {problem}; repair it, or leave it out with --skip {name}"));
            }
        }
    }
}

fn participle(request: &pb::UpgradeRequest) -> &'static str {
    if request.reboot { "rebooted" } else { "upgraded" }
}

fn skip_reason(
    machine: &MachineView,
    binary: Option<&pb::UpgradeBinary>,
    skip_requested: bool,
    reboot: bool,
) -> Option<String> {
    match &machine.description {
        _ if skip_requested => Some("it was named with --skip".to_owned()),
        Some(Ok(description)) if reboot => description.boot.is_empty().then(|| NO_REBOOT.to_owned()),
        _ if reboot => None,
        Some(Ok(description)) if !description.upgrade_blocker.is_empty() => Some(description.upgrade_blocker.clone()),
        Some(Ok(description)) => lack_of_space(description, binary?),
        _ => Some(format!("it {}", machine.problem()?)),
    }
}

fn lack_of_space(machine: &pb::MachineDescription, binary: &pb::UpgradeBinary) -> Option<String> {
    if machine.free_bytes >= binary.size_bytes || machine.staged.contains(&binary.sha256) {
        return None;
    }
    Some(format!(
        "it has {} MiB of disk space for a binary of {} MiB, not counting its disk-reserve; free some space",
        machine.free_bytes >> 20,
        binary.size_bytes.div_ceil(1 << 20)
    ))
}

/// Returns whether the watchdog of an earlier upgrade is still at work on a machine.
fn is_busy(machine: &MachineView) -> bool {
    let attempt = machine.described().and_then(|description| description.attempt.as_ref());
    attempt.is_some_and(|attempt| matches!(attempt.phase(), AttemptPhase::Activating | AttemptPhase::RollingBack))
}

/// Returns the reason why a machine cannot be upgraded now, and the remedy, as a phrase that follows its name.
fn obstacle(
    machine: &MachineView,
    architecture: &str,
    binary: Option<&pb::UpgradeBinary>,
    reboot: bool,
) -> Option<String> {
    if reboot && let Some(problem) = machine.problem() {
        return Some(format!("{problem}; repair it"));
    }
    if is_busy(machine) {
        return Some("is still finishing an earlier upgrade; try again in two minutes".to_owned());
    }
    if !reboot && binary.is_none() {
        return Some(format!("needs a binary for the architecture {architecture}; add one with --to"));
    }
    None
}

fn wire_requirement(view: &ClusterView) -> WireRequirement {
    let builds = || view.machines.values().filter_map(|machine| machine.described()?.build.as_ref());
    WireRequirement {
        lowest_spoken: builds().map(|build| build.wire_version).min().unwrap_or(rpc::version::WIRE),
        highest_needed: builds().map(|build| build.oldest_wire_version).max().unwrap_or(rpc::version::OLDEST),
    }
}

/// Returns the reason why a build cannot run in a cluster with the given state version and wire protocol versions.
pub fn incompatibility(build: &pb::BinaryBuild, state_version: u32, wire: WireRequirement) -> Option<String> {
    let version = label(&build.version);
    if build.state_version < state_version {
        Some(format!(
            "hactl {version} supports state version {}, but the cluster already uses version {state_version}; a \
             downgrade past a change of the stored format is not possible. Choose a newer binary, or restore a \
             snapshot that was saved before the change",
            build.state_version
        ))
    } else if build.wire_version < wire.highest_needed {
        Some(format!(
            "hactl {version} speaks wire protocol version {}, but machines of this cluster need at least version {}; \
             choose a newer binary",
            build.wire_version, wire.highest_needed
        ))
    } else if build.oldest_wire_version > wire.lowest_spoken {
        Some(format!(
            "hactl {version} needs at least wire protocol version {}, but machines of this cluster speak version {}; \
             upgrade all machines to a release in between first",
            build.oldest_wire_version, wire.lowest_spoken
        ))
    } else {
        None
    }
}

/// Returns an error if the binaries of an upgrade state different versions. An empty version is unknown.
pub fn version_mismatch<'a>(versions: impl Iterator<Item = &'a str>) -> Option<String> {
    let versions = Vec::from_iter(versions.filter(|version| !version.is_empty()).map(label).collect::<BTreeSet<_>>());
    (versions.len() > 1)
        .then(|| format!("the binaries have different versions ({}); give those of one release", versions.join(", ")))
}

/// Returns whether a text is a SHA-256 checksum in lowercase hexadecimal.
pub fn is_checksum(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}
