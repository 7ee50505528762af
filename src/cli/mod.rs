//! The command-line interface. Each subcommand is one file that declares its arguments and calls the crate that does
//! the work. Error messages tell the user what to do next.
//!
//! This module contains no cluster logic, and the `daemon` crate manages the machine. Only this module and the tests
//! depend on the command-line syntax.

mod bench;
mod client;
mod cloud;
mod cluster;
mod completion;
mod flags;
mod local;
mod local_dir;
mod output;
mod recovery_key;
mod run;
mod settings;
mod version;
mod workload;

use anyhow::{Context, Result};
use clap::{CommandFactory, Parser, Subcommand};

pub use output::format_error_chain;

/// A highly available container platform for machines with Docker, with the Kubernetes API
#[derive(Debug, Parser)]
#[command(name = "hactl", version = version::VERSION_LINE, infer_subcommands = false)]
pub struct HactlCli {
    #[command(subcommand)]
    command: TopLevelCommand,
}

#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    /// Create a cluster, add machines to it, and inspect or repair it
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Manage a cluster and its machines on AWS, Azure or Google Cloud
    #[command(subcommand)]
    Cloud(cloud::CloudCommand),
    /// Run the master and node roles configured in a data directory, in the foreground
    Run(run::DaemonRunArgs),
    /// Stop pods before their fencing leases expire; started automatically by the kubelet
    #[command(hide = true)]
    Guard {
        dir: std::path::PathBuf,
    },
    #[command(hide = true)]
    Dataplane(run::DataplaneArgs),
    /// Run a whole cluster as processes on this machine
    #[command(subcommand)]
    Local(local::LocalClusterCommand),
    Get(workload::GetArgs),
    Apply(workload::ApplyArgs),
    Delete(workload::DeleteArgs),
    Logs(workload::LogsArgs),
    Exec(workload::ExecArgs),
    Attach(workload::AttachArgs),
    PortForward(workload::PortForwardArgs),
    /// Create an object
    #[command(subcommand)]
    Create(workload::CreateCommand),
    Scale(workload::ScaleArgs),
    Autoscale(workload::AutoscaleArgs),
    Why(workload::ExplainPendingPodArgs),
    /// Change one property of an object
    #[command(subcommand)]
    Set(workload::SetSubcommand),
    /// Watch, undo, pause or restart the rollout of a deployment
    #[command(subcommand)]
    Rollout(workload::RolloutCommand),
    Expose(workload::ExposeArgs),
    Events(workload::EventsArgs),
    Describe(workload::DescribeArgs),
    /// Show the CPU and memory usage of nodes or pods
    #[command(subcommand)]
    Top(workload::TopCommand),
    /// Run benchmarks against a cluster
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    Completion(completion::ShellCompletionArgs),
    /// List all settings with their defaults and descriptions
    Settings(settings::ListSettingsArgs),
    /// Show the version, the commit and the Kubernetes version
    Version(version::VersionArgs),
}

impl HactlCli {
    /// Runs the selected subcommand and returns its error, if any.
    pub async fn run(self) -> Result<()> {
        match self.command {
            TopLevelCommand::Cluster(command) => command.run().await,
            TopLevelCommand::Cloud(command) => command.run().await,
            TopLevelCommand::Run(command) => command.run().await,
            TopLevelCommand::Guard { dir } => {
                kubelet::fencing::guard::run(dir).context("the guard is started by its node, not by hand")
            }
            TopLevelCommand::Dataplane(command) => command.run().await,
            TopLevelCommand::Local(command) => command.run().await,
            TopLevelCommand::Get(command) => command.run().await,
            TopLevelCommand::Apply(command) => command.run().await,
            TopLevelCommand::Delete(command) => command.run().await,
            TopLevelCommand::Logs(command) => command.run().await,
            TopLevelCommand::Exec(command) => command.run().await,
            TopLevelCommand::Attach(command) => command.run().await,
            TopLevelCommand::PortForward(command) => command.run().await,
            TopLevelCommand::Create(command) => command.run().await,
            TopLevelCommand::Scale(command) => command.run().await,
            TopLevelCommand::Autoscale(command) => command.run().await,
            TopLevelCommand::Why(command) => command.run().await,
            TopLevelCommand::Set(command) => command.run().await,
            TopLevelCommand::Rollout(command) => command.run().await,
            TopLevelCommand::Expose(command) => command.run().await,
            TopLevelCommand::Events(command) => command.run().await,
            TopLevelCommand::Describe(command) => command.run().await,
            TopLevelCommand::Top(command) => command.run().await,
            TopLevelCommand::Bench(command) => command.run().await,
            TopLevelCommand::Completion(command) => command.run(Self::command()),
            TopLevelCommand::Settings(command) => command.run(),
            TopLevelCommand::Version(command) => command.run(),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        super::HactlCli::command().debug_assert();
    }
}
