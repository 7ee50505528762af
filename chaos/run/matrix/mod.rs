//! The fault matrix: each lasting fault on a leader, a follower and a node of a real installation.
//!
//! Unlike a scenario, a cell checks that the cluster works *during* its fault, and that the status explains it.

pub mod cells;
pub(super) mod cluster;
mod load;
pub(super) mod overload;
pub(super) mod trial;

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::targets::find_program;
use cluster::Cluster;

/// Arguments of `chaos matrix`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Run only the cells whose name contains one of these, such as `leader/` or `disk-hung`
    patterns: Vec<String>,
    /// The hactl binary, which must be linked dynamically [default: the one next to this program]
    #[arg(long, value_name = "FILE", env = "HACTL_PROGRAM")]
    hactl: Option<PathBuf>,
}

impl Args {
    /// Runs the selected cells and prints a table of their times. The process must be in the lab's network.
    ///
    /// # Errors
    /// When a pattern matches nothing, a cluster cannot be installed or a cell fails.
    pub async fn run(self) -> Result<()> {
        let program = find_program(self.hactl.as_deref())?;
        let mut all = Vec::from_iter(cells::all().into_iter().map(|cell| (cell.to_string(), Some(cell))));
        // The overload leaves the disks slow, so it comes last.
        all.push((overload::NAME.to_owned(), None));
        let selected = select(all, &self.patterns)?;
        println!("{}", trial::HEADING);

        let run = async |cluster: &Cluster, _: &str, cell: Option<cells::Cell>| match cell {
            Some(cell) => trial::run(cluster, cell).await,
            None => overload::run(cluster).await,
        };
        run_each(&selected, async || Cluster::install(&program).await, run).await
    }
}

/// Returns the trials whose name contains one of the patterns, or all if there is no pattern.
pub(super) fn select<T>(mut all: Vec<(String, T)>, patterns: &[String]) -> Result<Vec<(String, T)>> {
    for pattern in patterns {
        ensure!(all.iter().any(|(name, _)| name.contains(pattern)), "nothing matches {pattern}; see `chaos list`");
    }
    if !patterns.is_empty() {
        all.retain(|(name, _)| patterns.iter().any(|pattern| name.contains(pattern)));
    }
    Ok(all)
}

/// Runs named trials on one cluster. After a failure it keeps the journals and continues on a new cluster.
pub(super) async fn run_each<T: Copy>(
    trials: &[(String, T)],
    install: impl AsyncFn() -> Result<Cluster>,
    run: impl AsyncFn(&Cluster, &str, T) -> Result<()>,
) -> Result<()> {
    let mut failed = Vec::new();
    let mut reusable = None;
    for (name, trial) in trials {
        let cluster = match reusable.take() {
            Some(cluster) => cluster,
            None => install().await?,
        };
        let result = run(&cluster, name.as_str(), *trial).await;

        if let Err(error) = result {
            eprintln!("{name} failed: {error:#}");
            failed.push(name.as_str());
            cluster.remove(true).await?;
        } else {
            reusable = Some(cluster);
        }
    }
    if let Some(cluster) = reusable {
        cluster.remove(false).await?;
    }

    println!("{} of {} trials passed", trials.len() - failed.len(), trials.len());
    ensure!(failed.is_empty(), "failed: {}", failed.join(" "));
    Ok(())
}
