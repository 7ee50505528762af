//! The tables and messages of `hactl cluster upgrade`.

use anyhow::{Result, bail};
use rpc::pb;
use rpc::pb::upgrade_machine::State;
use rpc::pb::upgrade_status::Phase;

use super::is_running;
use crate::cli::output::{failure, pluralize, print_all, print_warning, printable, success, table, warning};

/// Number of digits with which a checksum is shown.
const SHORT_CHECKSUM_DIGITS: usize = 12;

/// Formats the plan: one row for each machine, in the order of the upgrade.
pub fn plan_table(plan: &pb::UpgradePlan, binaries: &[pb::UpgradeBinary]) -> String {
    machine_table(&plan.machines, "ACTION", &|machine| match machine.state() {
        State::Pending => match binaries.iter().find(|binary| binary.architecture == machine.architecture) {
            Some(binary) if machine.detail.is_empty() => format!("upgrade to {}", describe_binary(binary)),
            _ => "cannot be upgraded".to_owned(),
        },
        State::UpToDate => "none: it runs this binary".to_owned(),
        State::Skipped => with_detail("skip", machine),
        _ => describe_state(machine),
    })
}

fn machine_table(
    machines: &[pb::UpgradeMachine],
    last_column: &str,
    last_cell: &dyn Fn(&pb::UpgradeMachine) -> String,
) -> String {
    let or_unknown = |text: &str| if text.is_empty() { "<unknown>" } else { text }.to_owned();
    let mut rows = vec![["MACHINE", "ROLES", "ARCH", "FROM", last_column].map(str::to_owned).to_vec()];
    for machine in machines {
        let roles = match (machine.master, machine.node) {
            (true, true) => "master,node",
            (true, false) => "master",
            (false, _) => "node",
        };
        let architecture = or_unknown(&machine.architecture);
        let version = or_unknown(&machine.from_version);
        rows.push(vec![machine.name.clone(), roles.to_owned(), architecture, version, last_cell(machine)]);
    }
    table(&rows)
}

fn with_detail(text: &str, machine: &pb::UpgradeMachine) -> String {
    if machine.detail.is_empty() { text.to_owned() } else { format!("{text}: {}", printable(&machine.detail)) }
}

/// Describes the progress of one machine.
pub fn describe_state(machine: &pb::UpgradeMachine) -> String {
    let state = match State::try_from(machine.state).unwrap_or(State::Unknown) {
        State::Pending | State::Staged => "not restarted",
        State::Draining => "draining",
        State::Restarting => "restarting",
        State::Upgraded => "upgraded",
        State::UpToDate => "up to date",
        State::Skipped => "skipped",
        State::Restoring => "rolling back",
        State::Restored => "rolled back",
        State::RollbackFailed => "not rolled back",
        State::Unknown => "unknown",
    };
    with_detail(state, machine)
}

/// Names a binary by its checksum, because two builds may have the same version.
fn describe_binary(binary: &pb::UpgradeBinary) -> String {
    let checksum: String = binary.sha256.chars().take(SHORT_CHECKSUM_DIGITS).collect();
    match binary.version.as_str() {
        "" => format!("sha256:{checksum}"),
        version => format!("{version} (sha256:{checksum})"),
    }
}

/// Describes an upgrade as `to <binaries>, started by <user> at <time>`.
pub fn describe(status: &pb::UpgradeStatus) -> String {
    let binaries: Vec<String> = status.binaries.iter().map(describe_binary).collect();
    let time = jiff::Timestamp::from_second(status.started).map(|time| format!(" at {time}")).unwrap_or_default();
    printable(&format!("to {}, started by {}{time}", binaries.join(" and "), status.user))
}

/// Returns one line for each step that an upgrade has completed, and for its failure.
pub fn milestones(status: &pb::UpgradeStatus) -> Vec<String> {
    let mut lines = Vec::new();
    let is_reboot = status.operation() == pb::RollingOperation::Reboot;
    if !status.failure.is_empty() && is_running(status) && !is_reboot {
        lines.push(format!("{} {}", warning("Rolling back:"), printable(&status.failure)));
    }
    for machine in &status.machines {
        let result = match machine.state() {
            State::Upgraded if is_reboot => success("rebooted"),
            State::Upgraded if status.operation() == pb::RollingOperation::Restart => success("restarted"),
            State::Upgraded => success("upgraded"),
            State::Restored => warning("rolled back"),
            State::RollbackFailed => failure("not rolled back"),
            _ => continue,
        };
        lines.push(format!("{}: {result}", printable(&machine.name)));
    }
    lines
}

/// Prints the running or last upgrade.
///
/// # Errors
/// Fails if that upgrade has failed.
pub fn print_status(status: &pb::UpgradeStatus) -> Result<()> {
    if status.phase == Phase::None as i32 {
        return print_all(b"No upgrade is running. Start one with `hactl cluster upgrade --to FILE|URL`.\n");
    }
    print_all(format!("Upgrade {}:\n", describe(status)).as_bytes())?;
    print_all(machine_table(&status.machines, "STATE", &describe_state).as_bytes())?;
    if is_running(status) {
        return print_all(format!("In progress: {}\n", printable(&status.summary)).as_bytes());
    }
    conclude(status)
}

/// Prints the result of an upgrade that has ended.
///
/// # Errors
/// Fails, with the reason, unless the upgrade has succeeded.
pub fn print_outcome(status: &pb::UpgradeStatus) -> Result<()> {
    if status.phase() != Phase::Succeeded {
        print_all(machine_table(&status.machines, "STATE", &describe_state).as_bytes())?;
    }
    conclude(status)
}

fn conclude(status: &pb::UpgradeStatus) -> Result<()> {
    let reason = printable(&status.failure);
    match status.phase() {
        Phase::Succeeded => {
            let seconds = status.finished.saturating_sub(status.started);
            let result = match names(&status.machines, State::Upgraded).len() {
                0 => "no machine needed a restart".to_owned(),
                count => format!("{} in {seconds} s", pluralize(count, "machine")),
            };
            print_all(format!("The upgrade {}: {result}.\n", success("succeeded")).as_bytes())?;
            let skipped = names(&status.machines, State::Skipped);
            if !skipped.is_empty() {
                print_warning(format!("these machines were skipped and are not upgraded: {}", skipped.join(", ")));
            }
            Ok(())
        }
        Phase::RolledBack if names(&status.machines, State::Restored).is_empty() => {
            bail!("the upgrade stopped before any machine was restarted: {reason}")
        }
        Phase::RolledBack => bail!(
            "the upgrade was rolled back, and every machine runs the binary that it ran before: {reason}\nSee \
             docs/runbooks/bad-upgrade.md"
        ),
        _ => bail!(
            "the upgrade failed: {reason}\nThese machines were not rolled back and may run the new binary: {}. See \
             docs/runbooks/bad-upgrade.md#if-a-machine-was-not-rolled-back",
            names(&status.machines, State::RollbackFailed).join(", ")
        ),
    }
}

/// Concludes a plan that restarts no machine.
///
/// # Errors
/// Fails if stdout cannot be written.
pub fn print_nothing_to_do(machines: &[pb::UpgradeMachine]) -> Result<()> {
    match names(machines, State::Skipped).is_empty() {
        true => print_all(b"Every machine runs this binary already.\n"),
        false => print_all(b"Every machine that is not skipped runs this binary already.\n"),
    }
}

fn names(machines: &[pb::UpgradeMachine], state: State) -> Vec<String> {
    machines.iter().filter(|machine| machine.state() == state).map(|machine| printable(&machine.name)).collect()
}
