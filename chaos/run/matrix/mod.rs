//! The fault matrix: each lasting fault on a leader, a follower and a node of a real installation.
//!
//! Unlike a scenario, a cell checks that the cluster works *during* its fault, and that the status explains it.

pub mod cells;
mod load;
mod overload;
mod trial;

use anyhow::Result;

use super::trials::cluster::Cluster;
use super::trials::{Selection, run_each};

/// Arguments of `chaos matrix`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    selection: Selection,
}

impl Args {
    /// Runs the selected cells and prints a table of their times. The process must be in the lab's network.
    ///
    /// # Errors
    /// When a pattern matches nothing, a cluster cannot be installed or a cell fails.
    pub async fn run(self) -> Result<()> {
        let program = self.selection.program()?;
        let mut all = Vec::from_iter(cells::all().into_iter().map(|cell| (cell.to_string(), Some(cell))));
        // The overload leaves the disks slow, so it comes last.
        all.push((overload::NAME.to_owned(), None));
        let selected = self.selection.select(all)?;
        println!("{}", trial::HEADING);

        let run = async |cluster: &Cluster, _: &str, cell: Option<cells::Cell>| match cell {
            Some(cell) => trial::run(cluster, cell).await,
            None => overload::run(cluster).await,
        };
        run_each(&selected, async || Cluster::install(&program).await, run).await
    }
}
