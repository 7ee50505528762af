//! `hactl cloud …`: creates and deletes a cluster in a cloud. In between, the cloud controller on the leader manages
//! it.
//!
//! **Invariant:** the cluster ID is saved to disk before any resource is tagged with it, so an interrupted command can
//! always be resumed or cleaned up.

mod boot;
mod target;
mod up;

use anyhow::{Context, Result, ensure};
use cloud::retry_transient;
use control::CloudSettings;
use control::cloud_resources::model::{CloudErrorKind, CloudNetwork, DesiredCloudResource};

use self::target::{CloudClusterFlags, STEP_TIMEOUT, connect, print_inventory};
use super::output::{ProgressLine, confirm, note};

/// The subcommands of `hactl cloud`.
#[derive(Debug, clap::Subcommand)]
pub enum CloudCommand {
    /// Show what `up` would create, without changing anything
    #[command(after_help = "Examples:
  # Show what a cluster on AWS would consist of
  hactl cloud plan --name demo --provider aws --region eu-west-1")]
    Plan(Box<up::CloudUpArgs>),
    /// Create the network, masters and nodes, and write a kubeconfig; resumes if interrupted
    #[command(after_help = "Examples:
  # Create a cluster on AWS
  hactl cloud up --name demo --provider aws --region eu-west-1 --masters 3 --nodes 2")]
    Up(Box<up::CloudUpArgs>),
    /// Show the cluster's cloud resources and any problems
    #[command(after_help = "Examples:
  # Show the resources of a cluster
  hactl cloud status --name demo")]
    Status(CloudClusterFlags),
    /// Delete the cluster and all cloud resources tagged with its ID
    Down(CloudDownArgs),
    /// Test a provider: creates a network, four machines, load balancers and a disk, then deletes them
    Check(CloudCheckArgs),
    /// Initialize or join a new machine; run by its user data
    #[command(hide = true)]
    Boot(Box<boot::CloudBootArgs>),
}

impl CloudCommand {
    /// Runs the selected `hactl cloud` subcommand.
    pub async fn run(self) -> Result<()> {
        match self {
            CloudCommand::Plan(command) => command.plan().await,
            CloudCommand::Up(command) => command.run().await,
            CloudCommand::Status(flags) => flags.status().await,
            CloudCommand::Down(command) => command.run().await,
            CloudCommand::Check(command) => command.run().await,
            CloudCommand::Boot(command) => command.run().await,
        }
    }
}

impl CloudClusterFlags {
    fn existing_settings(&self) -> Result<CloudSettings> {
        if self.id.is_some() {
            return self.settings_from_flags();
        }
        let none = || {
            format!(
                "no cluster named {:?} was created from this machine; give its --name, or --id with --provider and \
                 --region",
                self.name
            )
        };
        Ok(up::ClusterFile::load(self)?.with_context(none)?.cloud)
    }

    async fn status(self) -> Result<()> {
        let cloud = self.existing_settings()?;
        let provider = connect(&cloud)?;
        let listed = retry_transient(STEP_TIMEOUT, || provider.inventory())
            .await
            .map(|inventory| print_inventory(&cloud, &inventory));
        if self.id.is_none() {
            let [_, machines, problems] =
                self.controller_status().await.context("cannot get the status from the cluster")?;
            println!("\n{machines}");
            problems.lines().for_each(|problem| println!("problem: {problem}"));
        }
        Ok(listed?)
    }
}

/// Arguments of `hactl cloud down`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Delete the cluster, after a confirmation
  hactl cloud down --name demo")]
pub struct CloudDownArgs {
    #[command(flatten)]
    cluster: CloudClusterFlags,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Permanently delete the data of PersistentVolumes, on disks or on the machines; required if there may be any
    #[arg(long)]
    delete_disks: bool,
}

impl CloudDownArgs {
    async fn run(self) -> Result<()> {
        let cloud = self.cluster.existing_settings()?;
        let provider = connect(&cloud)?;
        let before = retry_transient(STEP_TIMEOUT, || provider.inventory()).await?;
        print_inventory(&cloud, &before);
        ensure!(
            self.delete_disks || !before.contains_key("disk"),
            "its disks hold data: save that, and add --delete-disks. Nothing was changed"
        );
        if !self.delete_disks && !before.is_empty() {
            // With --id, the kubeconfig on this machine may be that of another cluster.
            let volumes = if self.cluster.id.is_none() { self.cluster.local_volumes().await.ok() } else { None };
            match volumes {
                Some(names) => ensure!(
                    names.is_empty(),
                    "its machines hold the data of the PersistentVolumes {}: save that, and add --delete-disks. \
                     Nothing was changed",
                    names.join(", ")
                ),
                None => ensure!(
                    retry_transient(STEP_TIMEOUT, || provider.instances(&[])).await?.is_empty(),
                    "cannot check whether the cluster's machines hold the data of local PersistentVolumes: add \
                     --delete-disks to remove them with any such data. Nothing was changed"
                ),
            }
        }
        self.confirm()?;
        let progress = ProgressLine::start("deleting the cluster");
        let removed = retry_transient(STEP_TIMEOUT, || async {
            provider.remove(&cloud.cluster, &DesiredCloudResource::Network(CloudNetwork::default())).await?;
            let left = provider.inventory().await?;
            if left.is_empty() {
                Ok(left)
            } else {
                Err(CloudErrorKind::Pending.with_message(format!("there is still {left:?}")))
            }
        });
        let after = removed.await.context("some resources remain; run this again")?;
        progress.done("removed");
        print_inventory(&cloud, &after);
        if self.cluster.id.is_none() {
            // Keep the keys: credentials of another account would also find no resources, and snapshots outlive their
            // cluster.
            let dir = self.cluster.dir()?;
            let kept = self.cluster.dir()?.with_file_name(format!("{}.removed", cloud.cluster));
            base::fs::rename(&dir, &kept).with_context(|| format!("cannot move {}", dir.display()))?;
            note(format!("Its keys are kept in {}.", kept.display()));
        }
        Ok(())
    }

    fn confirm(&self) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        confirm("Remove all this?", "add --yes to remove all this. Nothing was changed")
    }
}

/// Arguments of `hactl cloud check`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  # Test an account with real resources, which cost money while they exist
  hactl cloud check --provider aws --region eu-west-1")]
pub struct CloudCheckArgs {
    #[command(flatten)]
    cluster: CloudClusterFlags,
    /// Machine type to test with [default: the same as for `up`]
    #[arg(long, value_name = "TYPE")]
    node_type: Option<String>,
}

impl CloudCheckArgs {
    async fn run(self) -> Result<()> {
        let cloud = self.cluster.settings_from_flags()?;
        let provider = connect(&cloud)?;
        let machine_type = up::machine_type(self.node_type.as_deref(), &cloud)?;
        note(format!(
            "If this is interrupted, `hactl cloud down --delete-disks --id {}` with the same flags removes its \
             resources.",
            cloud.cluster
        ));
        let passed = &|what: &str| println!("ok  {what}");
        Ok(cloud::contract::ContractTest {
            provider: &*provider,
            cluster: &cloud.cluster,
            machine_type: &machine_type,
            instance_identity: cloud::providers::find(&cloud.provider)?.has_instance_identity(),
            step_timeout: STEP_TIMEOUT,
            on_passed: passed,
        }
        .run()
        .await?)
    }
}
