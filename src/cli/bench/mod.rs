//! `hactl bench failover`. `hactl-bench` has the other benchmarks, and uses the public modules.

pub mod failover;
pub mod options;
pub mod results;

use anyhow::Result;

/// The subcommands of `hactl bench`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum BenchCommand {
    Failover(failover::FailoverBenchArgs),
}

impl BenchCommand {
    /// Runs the selected benchmark.
    pub async fn run(self) -> Result<()> {
        super::warn_if_unoptimized();
        match self {
            BenchCommand::Failover(command) => command.run().await,
        }
    }
}
