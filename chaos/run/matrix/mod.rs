//! The fault matrix: each lasting fault on a leader, a follower and a node of a real installation.
//!
//! Unlike a scenario, a cell checks that the cluster works *during* its fault, and that the status explains it.

pub mod cells;
mod cluster;
mod load;
mod overload;
mod trial;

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
        let selected = self.select()?;
        println!("{}", trial::HEADING);

        let mut failed = Vec::new();
        let mut reusable = None;
        for (name, cell) in &selected {
            let cluster = match reusable.take() {
                Some(cluster) => cluster,
                None => Cluster::install(&program).await?,
            };
            let result = match cell {
                Some(cell) => trial::run(&cluster, *cell).await,
                None => overload::run(&cluster).await,
            };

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

        println!("{} of {} cells hold", selected.len() - failed.len(), selected.len());
        ensure!(failed.is_empty(), "failed: {}", failed.join(" "));
        Ok(())
    }

    /// Returns the selected cells with their names. `None` is the overload, which leaves the disks slow and comes last.
    fn select(&self) -> Result<Vec<(String, Option<cells::Cell>)>> {
        let mut all = Vec::from_iter(cells::all().into_iter().map(|cell| (cell.to_string(), Some(cell))));
        all.push((overload::NAME.to_owned(), None));

        for pattern in &self.patterns {
            ensure!(all.iter().any(|(name, _)| name.contains(pattern)), "no cell matches {pattern}; see `chaos list`");
        }
        if !self.patterns.is_empty() {
            all.retain(|(name, _)| self.patterns.iter().any(|pattern| name.contains(pattern)));
        }
        Ok(all)
    }
}
