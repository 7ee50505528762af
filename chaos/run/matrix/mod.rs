//! The fault matrix: each lasting fault on a leader, a follower and a node of a real installation.
//!
//! Unlike a scenario, a cell checks that the cluster works *during* its fault, and that the status explains it.

mod cells;
mod load;
mod overload;
mod trial;

use anyhow::Result;
use lab::Backend;

use super::trials::Selection;
use super::trials::cluster::Cluster;
use cells::Cell;

/// Returns the trials in the order in which they run. The one without a cell is the overload.
fn trials() -> Vec<(String, Option<Cell>)> {
    let mut all = Vec::from_iter(cells::all().into_iter().map(|cell| (cell.to_string(), Some(cell))));
    // The overload leaves the disks slow, so it comes last.
    all.push((overload::NAME.to_owned(), None));
    all
}

/// Returns the names of the trials, in the order in which they run.
pub fn names() -> Vec<String> {
    trials().into_iter().map(|(name, _)| name).collect()
}

/// Runs the selected cells and prints a table of their times.
pub async fn run(selection: &Selection) -> Result<()> {
    println!("{}", trial::HEADING);
    let run = async |cluster: &Cluster, _: &str, cell: Option<Cell>| match cell {
        Some(cell) => trial::run(cluster, cell).await,
        None => overload::run(cluster).await,
    };
    selection.run_each(Backend::Systemd, trials(), Cluster::install, run).await
}
