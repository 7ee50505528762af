//! `hactl-bench nodes`: joins this process to a cluster as many hollow nodes, whose pods are only simulated (like
//! kubemark).

use std::time::Duration;

use anyhow::Result;
use daemon::process;
use hactl::cli::client::credentials::KubeconfigFlags;
use tokio_util::sync::CancellationToken;

use super::flags;
use super::fleet::{HOLLOW, HollowNodeFleet};

/// Simulate many hollow nodes; only pods that tolerate the taint hactl.io/hollow are scheduled to them
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Simulate 100 nodes for a minute
  hactl-bench nodes --count 100 --duration 1m")]
pub struct NodesBenchArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// How long to keep the nodes after all are Ready [default: until Ctrl-C]
    #[arg(long, value_name = "DURATION", value_parser = flags::duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    access: KubeconfigFlags,
}

impl NodesBenchArgs {
    /// Joins the hollow nodes, runs them until the duration ends or a signal arrives, and deletes them.
    pub async fn run(self) -> Result<()> {
        let mut fleet = HollowNodeFleet::new(&self.access, self.count, false).await?;
        let stop = CancellationToken::new();
        process::cancel_on_signal(stop.clone())?;
        let ran = stop.run_until_cancelled(self.run_fleet(&mut fleet)).await;
        fleet.stop(false).await?;
        ran.unwrap_or(Ok(()))
    }

    async fn run_fleet(&self, fleet: &mut HollowNodeFleet) -> Result<()> {
        let seconds = fleet.start().await?.as_secs_f64();
        println!("{} nodes Ready after {seconds:.1} s, with the label and the taint {HOLLOW}", self.count);
        tokio::time::sleep(self.duration.unwrap_or(Duration::MAX)).await;
        println!("{} of {} are Ready at the end", fleet.ready(), self.count);
        Ok(())
    }
}
