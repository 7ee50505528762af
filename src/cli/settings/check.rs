//! `hactl settings check`: validates a machine's settings file before a restart.

use std::path::PathBuf;

use anyhow::Result;

use crate::cli::flags::DataDirFlag;
use crate::cli::output::print_warning;

/// Check this machine's settings file, without applying it
#[derive(Debug, clap::Args)]
#[command(after_help = "\
It does not check the environment variables of the systemd unit.

Examples:
  # Check the file before a restart
  sudo hactl settings check

  # Check a new file before it replaces the current one
  sudo hactl settings check new.yaml")]
pub struct CheckArgs {
    /// The settings file [default: /etc/hactl/hactl.yaml where it exists]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    data_dir: DataDirFlag,
}

impl CheckArgs {
    /// Fails if the file would prevent the start, and warns of values that the cluster overrides.
    pub fn run(self) -> Result<()> {
        let data_dir = std::path::absolute(&self.data_dir.data_dir)?;
        for conflict in daemon::settings_check::check_file(self.file, &data_dir)? {
            print_warning(conflict.to_string());
        }
        println!("the settings are valid");
        Ok(())
    }
}
