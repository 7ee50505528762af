//! `hactl settings`: lists the settings, shows their values in effect, and changes those of the cluster.

mod catalog;
mod change;
mod check;
mod report;

use anyhow::Result;
use daemon::settings::{SettingDefinition, find};

/// List, show and change settings
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  # List all settings with their defaults and descriptions
  hactl settings

  # List those about snapshots
  hactl settings snapshot

  # Change one for the whole cluster
  sudo hactl settings set snapshot-interval=6h"
)]
pub struct SettingsArgs {
    #[command(subcommand)]
    command: Option<SettingsCommand>,
    #[command(flatten)]
    list: catalog::ListSettingsArgs,
}

#[derive(Debug, clap::Subcommand)]
enum SettingsCommand {
    Get(report::GetArgs),
    Set(change::SetArgs),
    Unset(change::UnsetArgs),
    Check(check::CheckArgs),
}

impl SettingsArgs {
    /// Runs the subcommand, or else lists the settings.
    pub async fn run(self) -> Result<()> {
        match self.command {
            None => self.list.run(),
            Some(SettingsCommand::Get(command)) => command.run().await,
            Some(SettingsCommand::Set(command)) => command.run().await,
            Some(SettingsCommand::Unset(command)) => command.run().await,
            Some(SettingsCommand::Check(command)) => command.run(),
        }
    }
}

/// Returns the setting with this name, or an error that suggests a similar one.
fn lookup(name: &str) -> Result<&'static SettingDefinition> {
    Ok(find(name).ok_or_else(|| ::settings::Error::unknown(name))?)
}
