//! `hactl cluster reboot`: starts a reboot of all machines, and follows it. The leader runs it, so the command may end
//! at any time, as it does when its own machine reboots.

use anyhow::{Result, bail, ensure};
use rpc::pb;
use rpc::pb::upgrade_machine::State;

use super::client::UpgradeClient;
use super::{follow, is_running, report, termination_signal};
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output::{note, print_all, print_warning, printable, table};

/// What the user must know if the command ends before the reboot.
pub const CONTINUES: &str = "the masters continue without this command; `hactl cluster reboot --status` shows the \
                             progress, and `hactl cluster reboot --cancel` stops them";

/// Drain and reboot all machines, one at a time, and stop at the first that does not return
///
/// The masters do the work, so it continues if this command ends or its machine reboots. PodDisruptionBudgets, the
/// quorum and existing cordons are kept. Pods with local data are not moved.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Reboot all machines, for example after an update of the kernel
  sudo hactl cluster reboot

  # Leave out a machine
  sudo hactl cluster reboot --skip worker-3

  # Show the progress or the result
  sudo hactl cluster reboot --status")]
pub struct RebootArgs {
    /// Machines to leave as they are, such as one that is down
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    skip: Vec<String>,
    /// Print what would happen to the machines and their pods, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Show the running or last reboot, without waiting for its end
    #[arg(long, conflicts_with_all = ["skip", "dry_run", "cancel"])]
    status: bool,
    /// Stop the running reboot, or dismiss the report of a failed one
    #[arg(long, conflicts_with_all = ["skip", "dry_run"])]
    cancel: bool,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl RebootArgs {
    /// Starts, follows, shows or cancels a reboot.
    ///
    /// # Errors
    /// Fails if the reboot cannot start or stops early, or if a signal ends the command first.
    pub async fn run(self) -> Result<()> {
        let client = UpgradeClient::new(&self.access).await?;
        let last = client.status().await?;
        client.discover_masters().await;

        if (self.status || self.cancel) && last.operation() == pb::RollingOperation::Upgrade {
            return print_all(b"No reboot is running.\n");
        }
        if self.status {
            return print_status(&last);
        }
        if self.cancel {
            return cancel(&client, &last).await;
        }

        let is_rebooting = is_running(&last) && last.operation() == pb::RollingOperation::Reboot;
        let status = if is_rebooting && !self.dry_run && self.skip.is_empty() {
            note("Following the running reboot.");
            last
        } else {
            let Some(started) = self.start(&client).await? else { return Ok(()) };
            started
        };
        let signalled = termination_signal()?;
        tokio::select! {
            ended = follow(&client, status) => print_status(&ended?),
            () = signalled => bail!("interrupted; {CONTINUES}"),
        }
    }

    /// Prints the plan and starts the reboot. Returns `None` for a dry run.
    async fn start(&self, client: &UpgradeClient) -> Result<Option<pb::UpgradeStatus>> {
        let request = pb::UpgradeRequest { binaries: Vec::new(), skip: self.skip.clone(), reboot: true };
        let plan = client.plan(&request).await?;
        print_machines(&plan.machines)?;
        plan.warnings.iter().for_each(|warning| print_warning(printable(warning)));
        let errors: Vec<String> = plan.errors.iter().map(|error| printable(error)).collect();
        ensure!(errors.is_empty(), "the reboot cannot start, and nothing was changed:\n  {}", errors.join("\n  "));
        let blockers = Vec::from_iter(plan.drain_errors.iter().map(|error| printable(error)));
        if self.dry_run {
            ensure!(blockers.is_empty(), "the reboot would stop at a drain:\n  {}", blockers.join("\n  "));
            return print_all(b"This was a dry run. Nothing was changed.\n").map(|()| None);
        }
        // As with `kubectl drain`, the budget may change while the drain waits.
        blockers.into_iter().for_each(print_warning);

        let started = client.start(&request).await?;
        note("The reboot has started, and continues if this command ends. `hactl cluster reboot --status` shows it.");
        Ok(started)
    }
}

async fn cancel(client: &UpgradeClient, last: &pb::UpgradeStatus) -> Result<()> {
    ensure!(is_running(last) || !last.failure.is_empty(), "no reboot is running");
    let ended = follow(client, client.cancel().await?).await?;
    if ended.id.is_empty() {
        return print_all(b"The report of the failure is dismissed.\n");
    }
    print_all(b"Cancelled. Stopped pods run again. A machine that is already shutting down still reboots.\n")
}

fn print_machines(machines: &[pb::UpgradeMachine]) -> Result<()> {
    let mut rows = vec![vec!["MACHINE".to_owned(), "STATE".to_owned()]];
    for machine in machines {
        let state = match machine.state() {
            State::Pending if !machine.detail.is_empty() => format!("pending; {}", printable(&machine.detail)),
            State::Pending | State::Staged => "pending".to_owned(),
            State::Upgraded => "done".to_owned(),
            _ => report::describe_state(machine),
        };
        rows.push(vec![machine.name.clone(), state]);
    }
    print_all(table(&rows).as_bytes())
}

/// Prints a reboot, and fails if it has stopped early.
fn print_status(status: &pb::UpgradeStatus) -> Result<()> {
    print_machines(&status.machines)?;
    let summary = printable(&status.summary);
    ensure!(status.failure.is_empty(), "{summary}\nSee docs/guides/reboots.md#if-the-reboot-stops");
    let stage = if is_running(status) { "In progress" } else { "Done" };
    print_all(format!("{stage}: {summary}\n").as_bytes())
}
