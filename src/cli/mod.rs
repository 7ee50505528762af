//! The command-line interface. Each subcommand is one file that declares its arguments and calls the crate that does
//! the work. Error messages tell the user what to do next.
//!
//! This module contains no cluster logic, and the `daemon` crate manages the machine. Only this module and the tests
//! depend on the command-line syntax.

pub mod client;
mod cloud;
mod cluster;
mod completion;
mod diagnostics;
#[cfg(test)]
mod examples;
mod flags;
mod image;
pub mod local;
pub mod local_dir;
pub mod output;
#[cfg(test)]
mod page;
mod recovery_key;
mod run;
mod settings;
mod ui;
mod version;
mod what_if;
mod workload;

use std::ffi::OsString;

use anyhow::{Context, Result};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser, Subcommand};
use futures::future::LocalBoxFuture;

pub use version::warn_if_unoptimized;

/// A highly available container platform for machines with Docker, with the Kubernetes API
#[derive(Debug, Parser)]
#[command(name = "hactl", version = version::VERSION_LINE, infer_subcommands = false)]
#[command(after_help = "Examples:
  # Try a whole cluster on this machine
  sudo hactl local up

  # Or create a real one; this prints the command for the other machines
  sudo hactl cluster init --node

  # Show what is wrong with the cluster and its applications
  sudo hactl cluster status

  # Run an application
  sudo hactl create deployment web --image nginx

  # Show the options and examples of a command
  hactl cluster join --help")]
pub(crate) struct HactlCli {
    #[command(subcommand)]
    command: TopLevelCommand,
}

// The help lists the commands in this order: setting up, looking, changing, and then the rest.
#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    /// Run a whole cluster as processes on this machine
    #[command(subcommand)]
    Local(local::LocalClusterCommand),
    /// Create a cluster, add machines to it, and inspect or repair it
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Manage a cluster and its machines on AWS, Azure or Google Cloud
    #[command(subcommand)]
    Cloud(cloud::CloudCommand),
    Ui(ui::UiArgs),
    Get(workload::GetArgs),
    Describe(workload::DescribeArgs),
    Logs(workload::LogsArgs),
    Why(workload::WhyArgs),
    WhatIf(what_if::WhatIfArgs),
    Apply(workload::ApplyArgs),
    /// Create an object
    #[command(subcommand)]
    Create(workload::CreateCommand),
    Expose(workload::ExposeArgs),
    /// Watch, pause, resume or restart the rollout of a deployment
    #[command(subcommand)]
    Rollout(workload::RolloutCommand),
    Delete(workload::DeleteArgs),
    Exec(workload::ExecArgs),
    Attach(workload::AttachArgs),
    PortForward(workload::PortForwardArgs),
    /// Put images on the nodes without a registry
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// List, show and change settings
    Settings(settings::SettingsArgs),
    /// Run the master and node roles configured in a data directory, in the foreground
    Run(run::DaemonRunArgs),
    Doctor(Box<diagnostics::DoctorArgs>),
    SupportBundle(diagnostics::SupportBundleArgs),
    Completion(completion::ShellCompletionArgs),
    /// Show the version, the commit and the Kubernetes version
    Version(version::VersionArgs),
    /// Stop pods before their fencing leases expire; started automatically by the kubelet
    #[command(hide = true)]
    Guard {
        dir: std::path::PathBuf,
    },
    #[command(hide = true)]
    Dataplane(run::DataplaneArgs),
    /// Serve Ingresses and Gateways without privileges; started automatically by the dataplane
    #[command(hide = true)]
    Edge,
    /// Install a new binary, and restore this one if it fails; started automatically during an upgrade
    #[command(hide = true)]
    UpgradeWatchdog {
        dir: std::path::PathBuf,
    },
    #[command(hide = true)]
    ManPages(completion::ManPagesArgs),
}

/// Common commands of kubectl that hactl does not have.
const KUBECTL_COMMANDS: &[&str] = &[
    "annotate",
    "autoscale",
    "cordon",
    "drain",
    "edit",
    "events",
    "label",
    "patch",
    "scale",
    "set",
    "taint",
    "top",
    "uncordon",
];

/// Corrects the suggestion in a usage error if the `arguments` belong to `hactl cluster`, kubectl or k3s. They do not
/// include the name of the program.
pub(crate) fn suggest_command(mut error: clap::Error, arguments: &[OsString]) -> clap::Error {
    let words = Vec::from_iter(arguments.iter().map_while(|argument| argument.to_str()));
    let is_server_flag =
        matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(flag)) if flag == "--server");
    match (error.kind(), words.as_slice()) {
        (ErrorKind::InvalidSubcommand, [name, ..]) if KUBECTL_COMMANDS.contains(name) => {
            replace_suggestions(&mut error, kubectl_tip(name));
        }
        (ErrorKind::InvalidSubcommand, ["rollout", name @ ("history" | "undo"), ..]) => {
            replace_suggestions(&mut error, kubectl_tip(&format!("rollout {name}")));
        }
        (ErrorKind::InvalidSubcommand, [name, ..]) => {
            if let Some(name) = cluster_command(name) {
                error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(format!("cluster {name}")));
            }
        }
        (ErrorKind::UnknownArgument, ["cluster", "init" | "join", ..]) if is_server_flag => {
            let tip = "give the master's address without a flag: 'hactl cluster join ADDRESS --token TOKEN'";
            replace_suggestions(&mut error, tip.to_owned());
        }
        _ => {}
    }
    error
}

/// Returns the tip for a `command` that only kubectl has.
fn kubectl_tip(command: &str) -> String {
    format!("use 'kubectl {command}'; hactl has only some of kubectl's commands")
}

/// Returns the command of `hactl cluster` that is meant by an unknown top-level command, which may be one of k3s.
fn cluster_command(name: &str) -> Option<&str> {
    match name {
        "server" => Some("init"),
        "agent" => Some("join"),
        _ if cluster::ClusterCommand::has_subcommand(name) && !TopLevelCommand::has_subcommand(name) => Some(name),
        _ => None,
    }
}

/// Replaces the similar names that clap suggests with `tip`. The usage line is removed, because it may repeat them.
fn replace_suggestions(error: &mut clap::Error, tip: String) {
    for kind in [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg, ContextKind::Usage] {
        error.remove(kind);
    }
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
}

impl HactlCli {
    /// Runs the selected subcommand and returns its error, if any.
    ///
    /// This is not an `async fn`: without optimization, each poll of a role would enter a stack frame that has space
    /// for the futures of all commands.
    pub fn run(self) -> LocalBoxFuture<'static, Result<()>> {
        match self.command {
            TopLevelCommand::Cluster(command) => Box::pin(command.run()),
            TopLevelCommand::Cloud(command) => Box::pin(command.run()),
            TopLevelCommand::Run(command) => command.run(),
            TopLevelCommand::Guard { dir } => Box::pin(async move {
                kubelet::fencing::guard::run(dir).context("the guard is started by its node, not by hand")
            }),
            TopLevelCommand::Dataplane(command) => command.run(),
            TopLevelCommand::Edge => Box::pin(async move {
                let dataplane = proxy::parent_connection().context("the edge is started by its node, not by hand")?;
                Ok(edge::run(dataplane).await?)
            }),
            TopLevelCommand::UpgradeWatchdog { dir } => {
                Box::pin(async move { Ok(daemon::upgrade::run_watchdog(&dir)?) })
            }
            TopLevelCommand::Local(command) => Box::pin(command.run()),
            TopLevelCommand::Ui(command) => Box::pin(command.run()),
            TopLevelCommand::Get(command) => Box::pin(command.run()),
            TopLevelCommand::Apply(command) => Box::pin(command.run()),
            TopLevelCommand::Delete(command) => Box::pin(command.run()),
            TopLevelCommand::Logs(command) => Box::pin(command.run()),
            TopLevelCommand::Exec(command) => Box::pin(command.run()),
            TopLevelCommand::Attach(command) => Box::pin(command.run()),
            TopLevelCommand::PortForward(command) => Box::pin(command.run()),
            TopLevelCommand::Create(command) => Box::pin(command.run()),
            TopLevelCommand::Why(command) => Box::pin(command.run()),
            TopLevelCommand::WhatIf(command) => Box::pin(command.run()),
            TopLevelCommand::Rollout(command) => Box::pin(command.run()),
            TopLevelCommand::Expose(command) => Box::pin(command.run()),
            TopLevelCommand::Describe(command) => Box::pin(command.run()),
            TopLevelCommand::Doctor(command) => Box::pin(command.run()),
            TopLevelCommand::SupportBundle(command) => Box::pin(command.run()),
            TopLevelCommand::Completion(command) => Box::pin(async move { command.run(Self::command()) }),
            TopLevelCommand::ManPages(command) => Box::pin(async move { command.run(Self::command()) }),
            TopLevelCommand::Image(command) => Box::pin(command.run()),
            TopLevelCommand::Settings(command) => Box::pin(command.run()),
            TopLevelCommand::Version(command) => Box::pin(async move { command.run() }),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    /// Held by tests that start a process, and by those that expect a closed socket to free its port. A child has a
    /// copy of every socket until it calls `exec`.
    pub(super) static FORK_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    #[test]
    fn the_command_line_is_consistent() {
        super::HactlCli::command().debug_assert();
    }

    #[test]
    fn every_command_has_examples_that_parse() {
        super::examples::assert_valid(&super::HactlCli::command());
    }

    #[test]
    fn a_misplaced_command_gets_one_suggestion() {
        for (line, expected) in [
            ("init", "'cluster init'"),
            ("server", "'cluster init'"),
            ("agent", "'cluster join'"),
            ("status", "'cluster status'"),
            ("cordon node-1", "'kubectl cordon'"),
            ("drain node-1", "'kubectl drain'"),
            ("scale deployment/web --replicas=3", "'kubectl scale'"),
            ("set image deployment/web nginx=nginx:1.29", "'kubectl set'"),
            ("rollout undo deployment/web", "'kubectl rollout undo'"),
            ("cluster join --server https://192.0.2.10:6443", "'hactl cluster join ADDRESS"),
            ("cluster init --server=https://192.0.2.10:6443", "'hactl cluster join ADDRESS"),
        ] {
            let words = Vec::from_iter(format!("hactl {line}").split(' ').map(super::OsString::from));
            let error = super::HactlCli::command().try_get_matches_from(&words).expect_err(line);
            let text = super::suggest_command(error, &words[1..]).to_string();
            assert!(text.contains(expected), "{text}");
            assert_eq!(text.matches("tip:").count(), 1, "{text}");
        }
    }
}
