//! The commands that run scenarios with their defaults on the target `lab`. The process must be in the lab's network.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use super::command::{RunArgs, fresh_seed};
use super::scenarios;

/// Arguments of `chaos tour`.
#[derive(Debug, clap::Args)]
pub struct TourArgs {
    /// The hactl binary [default: the one next to this program]
    #[arg(long, value_name = "FILE", env = "HACTL_PROGRAM")]
    hactl: Option<PathBuf>,
}

impl TourArgs {
    /// Runs the scenario `tour`, and prints a table of its faults and their results.
    ///
    /// # Errors
    /// When a tool is missing, a fault is not injected, or a check does not pass.
    pub async fn run(self) -> Result<()> {
        check_tools().await?;
        eprintln!("This takes about five minutes. Three masters start in a private network on this machine.");
        eprintln!("Clients read, write and watch through all of them, while they are killed, frozen and partitioned.");
        eprintln!("Every response is recorded, and checked at the end.\n");

        RunArgs::in_lab(scenarios::TOUR, self.hactl, fresh_seed()).run().await?;
        println!("\nPassed: reads and writes were linearizable, and no acknowledged write or watch event was lost.");
        Ok(())
    }
}

/// Fails before a cluster starts if its network could not be created or partitioned.
async fn check_tools() -> Result<()> {
    for (package, tool, arguments) in [("iproute2", "ip", ["link", "show"]), ("nftables", "nft", ["list", "tables"])] {
        let output = Command::new(tool).args(arguments).output().await;
        let output = output.with_context(|| format!("failed to run {tool}; install {package}"))?;
        ensure!(output.status.success(), "{tool} does not work: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}
