//! The commands that run scenarios with their defaults on the target `lab`. The process must be in the lab's network.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use super::command::{RunArgs, fresh_seed, interrupted};
use super::scenarios;
use super::targets::find_program;
use super::trials::Selection;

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

/// Arguments of `chaos suite`.
#[derive(Debug, clap::Args)]
pub struct SuiteArgs {
    #[command(flatten)]
    selection: Selection,
    /// The optimized hactl binary for `failover`, which has the limits of the published figures
    #[arg(long, value_name = "FILE")]
    optimized: Option<PathBuf>,
}

impl SuiteArgs {
    /// Runs the selected scenarios one after another, each on a new cluster, and prints one summary.
    ///
    /// # Errors
    /// When a pattern matches nothing, a binary or a tool is missing, or a scenario fails or is interrupted.
    pub async fn run(self) -> Result<()> {
        let selected = self.selection.select(scenarios::ALL.iter().map(|scenario| (scenario.name, scenario.about)))?;
        let programs = selected.iter().map(|(name, _)| self.program(name)).collect::<Result<Vec<_>>>()?;
        check_tools().await?;

        let stop = interrupted();
        let mut rows = Vec::new();
        let mut passed = 0;
        for ((name, about), program) in selected.iter().zip(programs) {
            eprintln!("\n=== {name} ({} of {}): {about}", rows.len() + 1, selected.len());
            let seed = fresh_seed();
            let began = Instant::now();
            let result = RunArgs::in_lab(name, Some(program.clone()), seed).run_until(stop.clone()).await;
            match &result {
                _ if stop.is_cancelled() => break,
                Ok(()) => passed += 1,
                Err(error) => eprintln!("{name} failed: {error:#}"),
            }

            let verdict = if result.is_ok() { "passed" } else { "FAILED" };
            let seconds = began.elapsed().as_secs();
            let command = format!("chaos run --scenario {name} --target lab --seed {seed}");
            rows.push(format!("{verdict} {seconds:>5} s  {command} --hactl {}", program.display()));
        }

        println!("\n{}\n{passed} of {} scenarios passed", rows.join("\n"), selected.len());
        ensure!(passed == selected.len(), "a scenario failed or was interrupted");
        Ok(())
    }

    /// Returns the binary that a scenario tests.
    fn program(&self, scenario: &str) -> Result<PathBuf> {
        if scenario != scenarios::FAILOVER {
            return self.selection.program();
        }
        let optimized = self.optimized.as_deref().context("failover needs --optimized; `make build` builds one")?;
        find_program(Some(optimized))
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
