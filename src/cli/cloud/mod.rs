//! `hactl cloud …`: creates and deletes a cluster in a cloud. In between, the cloud controller on the leader manages
//! it.
//!
//! **Invariant:** the cluster ID is saved to disk before any resource is tagged with it, so an interrupted command can
//! always be resumed or cleaned up.

mod boot;
mod up;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cloud::{CloudApiClient, CloudProvider, retry_transient};
use control::cloud::CloudSettings;
use control::cloud::model::{CloudErrorKind, CloudInventory, CloudNetwork, CloudResource};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume};

use super::credentials::KubeconfigFlags;
use super::progress::{ProgressLine, note};

/// Timeout for one provisioning step, including retries.
const STEP_TIMEOUT: Duration = Duration::from_secs(20 * 60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The subcommands of `hactl cloud`.
#[derive(Debug, clap::Subcommand)]
pub enum CloudCommand {
    /// Show what `up` would create, without changing anything
    Plan(Box<up::CloudUpArgs>),
    /// Create the network, masters and nodes, and write a kubeconfig; resumes if interrupted
    Up(Box<up::CloudUpArgs>),
    /// Show the cluster's cloud resources and any problems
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

/// Flags that identify a cluster and the cloud that it runs in.
#[derive(Debug, clap::Args)]
pub struct CloudClusterFlags {
    /// Cluster name, up to 10 of a-z, 0-9 and -; its configuration is saved in ~/.hactl/cloud/NAME
    #[arg(long, default_value = "hactl")]
    name: String,
    /// Cloud provider; required the first time, together with --region
    #[arg(long, value_parser = ["aws", "azure", "gcp", "external"])]
    provider: Option<String>,
    /// Region, such as eu-central-1, westeurope or europe-west1 [default: as for the provider's own tools, such as
    /// $AWS_REGION]
    #[arg(long)]
    region: Option<String>,
    /// Google Cloud project or Azure subscription [default: $GOOGLE_CLOUD_PROJECT, $AZURE_SUBSCRIPTION_ID]
    #[arg(long, visible_alias = "subscription", value_name = "ID")]
    project: Option<String>,
    /// Endpoint of the provider's API [default: $AWS_ENDPOINT_URL, or its public API]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Cluster ID (the value of the tag hactl-cluster), for `status` and `down` without the saved configuration
    #[arg(long, requires = "provider")]
    id: Option<String>,
}

fn connect(cloud: &CloudSettings) -> Result<Arc<dyn CloudProvider>> {
    Ok(cloud::from_config(cloud, CloudApiClient::with_lease(|| true))?)
}

fn print_inventory(cloud: &CloudSettings, inventory: &CloudInventory) {
    println!(
        "Cluster {} has in {} {}:{}",
        cloud.cluster,
        cloud.provider,
        cloud.region,
        if inventory.is_empty() { " nothing" } else { "" }
    );
    for (kind, names) in inventory {
        names.iter().for_each(|name| println!("  {kind:<24}{name}"));
    }
}

impl CloudClusterFlags {
    fn dir(&self) -> Result<PathBuf> {
        let is_name = self.name.len() <= 10
            && self.name.starts_with(char::is_alphabetic)
            && objects::names::subdomain(&self.name).is_empty();
        ensure!(
            is_name && !self.name.contains('.'),
            "--name must be up to 10 of a-z, 0-9 and -, starting with a letter"
        );
        Ok(std::env::home_dir().context("there is no home directory; set HOME")?.join(".hactl/cloud").join(&self.name))
    }

    fn kubeconfig(&self) -> Result<PathBuf> {
        Ok(self.dir()?.join("kubeconfig"))
    }

    /// Builds the cloud settings from the flags and the environment. Generates a new cluster ID unless `--id` is given.
    fn settings_from_flags(&self) -> Result<CloudSettings> {
        let provider = self.provider.clone().context("--provider and --region are required")?;
        let environment = cloud::environment::CloudEnvironment::load();
        let [region, project, endpoint] = [
            self.region.as_deref().or(environment.region(&provider)),
            self.project.as_deref().or(environment.project(&provider)),
            self.endpoint.as_deref().or(environment.endpoint(&provider)),
        ]
        .map(|value| value.unwrap_or_default().to_owned());
        ensure!(!region.is_empty(), "--provider {provider} needs --region");
        ensure!(
            !project.is_empty() || !["gcp", "azure"].contains(&provider.as_str()),
            "--provider {provider} needs --project"
        );
        let cluster = self.id.clone().unwrap_or_else(|| format!("{}-{:06x}", self.name, rand::random::<u32>() >> 8));
        Ok(CloudSettings { provider, cluster, region, project, endpoint })
    }

    fn existing_settings(&self) -> Result<CloudSettings> {
        if self.id.is_some() {
            return self.settings_from_flags();
        }
        let none = || {
            format!(
                "no cluster named {:?} was created from this machine; give its --name, or --id with --provider and --region",
                self.name
            )
        };
        Ok(up::SavedCloudCluster::load(self)?.with_context(none)?.cloud)
    }

    async fn config_maps(&self) -> Result<kube::Api<ConfigMap>> {
        Ok(kube::Api::namespaced(
            KubeconfigFlags::from_path(self.kubeconfig()?).kube_client().await?,
            control::network::SYSTEM_NAMESPACE,
        ))
    }

    /// Reads the cloud controller's status ConfigMap and returns its `ready`, `machines` and `problems` entries.
    async fn controller_status(&self) -> Result<[String; 3]> {
        let map =
            tokio::time::timeout(REQUEST_TIMEOUT, self.config_maps().await?.get(control::cloud::STATUS_CONFIG_MAP))
                .await
                .context("no master responds")??;
        let mut data = map.data.unwrap_or_default();
        Ok(["ready", "machines", "problems"].map(|key| data.remove(key).unwrap_or_default()))
    }

    /// Returns the names of the PersistentVolumes whose data may be stored on the machines themselves, and would be
    /// lost with them.
    async fn local_volumes(&self) -> Result<Vec<String>> {
        let api: kube::Api<PersistentVolume> =
            kube::Api::all(KubeconfigFlags::from_path(self.kubeconfig()?).kube_client().await?);
        let all = tokio::time::timeout(REQUEST_TIMEOUT, api.list(&Default::default()))
            .await
            .context("no master responds")??;
        let is_disk = |volume: &PersistentVolume| {
            let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
            csi.is_some_and(|csi| csi.driver == objects::kinds::CLOUD_DRIVER)
        };
        Ok(all.into_iter().filter(|volume| !is_disk(volume)).filter_map(|volume| volume.metadata.name).collect())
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
                    "its machines hold the data of the PersistentVolumes {}: save that, and add --delete-disks. Nothing was changed",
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
            provider.remove(&cloud.cluster, &CloudResource::Network(CloudNetwork::default())).await?;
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
            let (dir, kept) =
                (self.cluster.dir()?, self.cluster.dir()?.with_file_name(format!("{}.removed", cloud.cluster)));
            std::fs::rename(&dir, &kept).with_context(|| format!("cannot move {}", dir.display()))?;
            note(format!("Its keys are kept in {}.", kept.display()));
        }
        Ok(())
    }

    fn confirm(&self) -> Result<()> {
        if self.yes {
            return Ok(());
        }
        ensure!(std::io::stdin().is_terminal(), "add --yes to remove all this. Nothing was changed");
        eprint!("Remove all this? (yes/no): ");
        match std::io::stdin().lines().next().transpose()?.as_deref() {
            Some("yes") => Ok(()),
            _ => bail!("nothing was changed"),
        }
    }
}

/// Arguments of `hactl cloud check`.
#[derive(Debug, clap::Args)]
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
        let (provider, machine_type) = (connect(&cloud)?, up::machine_type(self.node_type.as_deref(), &cloud)?);
        note(format!(
            "If this is interrupted, `hactl cloud down --delete-disks --id {}` with the same flags removes its resources.",
            cloud.cluster
        ));
        let passed = &|what: &str| println!("ok  {what}");
        Ok(cloud::contract::ProviderContract {
            provider: &*provider,
            cluster: &cloud.cluster,
            machine_type: &machine_type,
            instance_identity: cloud.has_instance_identity(),
            step_timeout: STEP_TIMEOUT,
            on_passed: passed,
        }
        .run()
        .await?)
    }
}
