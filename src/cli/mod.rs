//! The user's verbs. Each verb is one file that says what it needs and calls the part that does it; errors come out as
//! sentences that say what to do next.
//!
//! Not here: anything about how the cluster works. Only this module and tests know the command line.

mod advertise;
mod api_client;
mod bench;
mod cleanup;
mod cloud;
mod cluster;
mod completion;
mod credentials;
mod dataplane;
mod docker_host;
mod installation;
mod local;
mod progress;
mod run;
mod settings;
mod version;
mod workload;

use anyhow::{Context, Result};
use clap::{Parser, Subcommand};

/// A highly available container platform for machines with Docker, with the Kubernetes API
#[derive(Debug, Parser)]
#[command(name = "hactl", version = version::LINE, infer_subcommands = false)]
pub struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Make a cluster of machines, add machines to it, look at it
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// A cluster on AWS, Azure or Google Cloud, with its machines
    #[command(subcommand)]
    Cloud(cloud::Verb),
    /// Start the roles recorded in a data dir, in the foreground
    Run(run::Run),
    /// Stop pods before their fencing leases expire; a node starts this by itself
    #[command(hide = true)]
    Guard {
        dir: std::path::PathBuf,
    },
    #[command(hide = true)]
    Dataplane(dataplane::Dataplane),
    /// A whole cluster as processes on this machine
    #[command(subcommand)]
    Local(local::Verb),
    Get(workload::Get),
    Apply(workload::Apply),
    Delete(workload::Delete),
    Logs(workload::Logs),
    Exec(workload::Exec),
    Attach(workload::Attach),
    PortForward(workload::PortForward),
    /// Make a new object
    #[command(subcommand)]
    Create(workload::Create),
    Scale(workload::Scale),
    Autoscale(workload::Autoscale),
    Why(workload::Why),
    /// Change one thing of an object
    #[command(subcommand)]
    Set(workload::Set),
    /// Follow, undo, stop or repeat the rollout of a deployment
    #[command(subcommand)]
    Rollout(workload::Rollout),
    Expose(workload::Expose),
    Events(workload::Events),
    Describe(workload::Describe),
    /// Show what nodes or pods use
    #[command(subcommand)]
    Top(workload::Top),
    /// Measure a cluster
    #[command(subcommand)]
    Bench(bench::Verb),
    Completion(completion::Completion),
    /// Show every setting, its default and what it means
    Settings(settings::Show),
    /// Show the version, the commit and the Kubernetes version
    Version(version::Version),
}

impl Cli {
    pub async fn run(self) -> Result<()> {
        match self.verb {
            Verb::Cluster(verb) => verb.run().await,
            Verb::Cloud(verb) => verb.run().await,
            Verb::Run(verb) => verb.run().await,
            Verb::Guard { dir } => kubelet::guard::run(dir).context("the guard is started by its node, not by hand"),
            Verb::Dataplane(verb) => verb.run().await,
            Verb::Local(verb) => verb.run().await,
            Verb::Get(verb) => verb.run().await,
            Verb::Apply(verb) => verb.run().await,
            Verb::Delete(verb) => verb.run().await,
            Verb::Logs(verb) => verb.run().await,
            Verb::Exec(verb) => verb.run().await,
            Verb::Attach(verb) => verb.run().await,
            Verb::PortForward(verb) => verb.run().await,
            Verb::Create(verb) => verb.run().await,
            Verb::Scale(verb) => verb.run().await,
            Verb::Autoscale(verb) => verb.run().await,
            Verb::Why(verb) => verb.run().await,
            Verb::Set(verb) => verb.run().await,
            Verb::Rollout(verb) => verb.run().await,
            Verb::Expose(verb) => verb.run().await,
            Verb::Events(verb) => verb.run().await,
            Verb::Describe(verb) => verb.run().await,
            Verb::Top(verb) => verb.run().await,
            Verb::Bench(verb) => verb.run().await,
            Verb::Completion(verb) => verb.run(),
            Verb::Settings(verb) => verb.run(),
            Verb::Version(verb) => verb.run(),
        }
    }
}

/// An error and its causes in one line. Some libraries repeat the cause in their own words; nobody reads it twice here.
pub fn sentence(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.is_empty() {
            text = cause;
        } else if !text.ends_with(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    #[test]
    fn a_cause_is_said_once() {
        let file = std::io::Error::from_raw_os_error(2);
        let error = anyhow::Error::new(file).context("cannot read a: No such file or directory (os error 2)");
        let error = error.context("cannot use a");
        assert_eq!(super::sentence(&error), "cannot use a: cannot read a: No such file or directory (os error 2)");
    }

    #[test]
    fn the_command_line_is_consistent() {
        super::Cli::command().debug_assert();
    }
}
