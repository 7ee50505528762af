//! `hactl cloud …`: the beginning and the end of a cluster in a cloud. All between is its leader's work.
//!
//! **Invariant:** the cluster's id is on disk before anything carries it, so whatever is broken off can be gone on with or removed.

mod boot;
mod up;

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cloud::{Calls, Provider, patiently};
use control::cloud::Settings;
use control::cloud::model::{Cause, Inventory, Network, Resource};
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume};

use super::credentials::Access;
use super::progress::{Progress, note};

/// For one step.
const STEP_MAX: Duration = Duration::from_secs(20 * 60);
const ANSWER_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Show what `up` would make; changes nothing
    Plan(Box<up::Up>),
    /// Make network, masters and nodes, and write a kubeconfig; goes on where it was broken off
    Up(Box<up::Up>),
    /// Show what the cluster has in the cloud, and what is wrong
    Status(Place),
    /// Remove the cluster and all that carries its id
    Down(Down),
    /// Try a provider: makes a network, four machines, load balancers and a disk, and removes them
    Check(Check),
    /// What a new machine's user data runs
    #[command(hide = true)]
    Boot(Box<boot::Boot>),
}

impl Verb {
    pub async fn run(self) -> Result<()> {
        match self {
            Verb::Plan(verb) => verb.plan().await,
            Verb::Up(verb) => verb.run().await,
            Verb::Status(place) => place.status().await,
            Verb::Down(verb) => verb.run().await,
            Verb::Check(verb) => verb.run().await,
            Verb::Boot(verb) => verb.run().await,
        }
    }
}

/// Which cluster, in which cloud.
#[derive(Debug, clap::Args)]
pub struct Place {
    /// Up to 10 of a-z, 0-9 and -; what `up` was told is kept in ~/.hactl/cloud/NAME
    #[arg(long, default_value = "hactl")]
    name: String,
    /// Needed the first time, as is --region
    #[arg(long, value_parser = ["aws", "azure", "gcp", "external"])]
    provider: Option<String>,
    /// Such as eu-central-1, westeurope or europe-west1 [default: as for the provider's own tools, such as $AWS_REGION]
    #[arg(long)]
    region: Option<String>,
    /// Google's project, or Azure's subscription [default: $GOOGLE_CLOUD_PROJECT, $AZURE_SUBSCRIPTION_ID]
    #[arg(long, visible_alias = "subscription", value_name = "ID")]
    project: Option<String>,
    /// Where the provider is called [default: $AWS_ENDPOINT_URL, or its public API]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// For `status` and `down` without that folder: the value of the tag hactl-cluster
    #[arg(long, requires = "provider")]
    id: Option<String>,
}

fn connect(cloud: &Settings) -> Result<Arc<dyn Provider>> {
    Ok(cloud::from_config(cloud, Calls::under(|| true))?)
}

fn show(cloud: &Settings, inventory: &Inventory) {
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

impl Place {
    fn dir(&self) -> Result<PathBuf> {
        let is_name = self.name.len() <= 10
            && self.name.starts_with(char::is_alphabetic)
            && objects::names::subdomain(&self.name).is_empty();
        ensure!(is_name && !self.name.contains('.'), "--name has up to 10 of a-z, 0-9 and -, a letter first");
        Ok(std::env::home_dir().context("there is no home directory; set HOME")?.join(".hactl/cloud").join(&self.name))
    }

    fn kubeconfig(&self) -> Result<PathBuf> {
        Ok(self.dir()?.join("kubeconfig"))
    }

    /// As the flags say; without --id, of a new cluster.
    fn given(&self) -> Result<Settings> {
        let provider = self.provider.clone().context("say where, with --provider and --region")?;
        let environment = cloud::environment::Environment::load();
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
        Ok(Settings { provider, cluster, region, project, endpoint })
    }

    fn existing(&self) -> Result<Settings> {
        if self.id.is_some() {
            return self.given();
        }
        let none = || {
            format!(
                "no cluster named {:?} was made from here; give its --name, or --id with --provider and --region",
                self.name
            )
        };
        Ok(up::Order::load(self)?.with_context(none)?.cloud)
    }

    async fn config_maps(&self) -> Result<kube::Api<ConfigMap>> {
        Ok(kube::Api::namespaced(Access::of(self.kubeconfig()?).kube().await?, control::network::SYSTEM))
    }

    /// Of the cloud controller: whether all is ready, its machines, its problems.
    async fn report(&self) -> Result<[String; 3]> {
        let map = tokio::time::timeout(ANSWER_MAX, self.config_maps().await?.get(control::cloud::STATUS))
            .await
            .context("no master answers")??;
        let mut data = map.data.unwrap_or_default();
        Ok(["ready", "machines", "problems"].map(|key| data.remove(key).unwrap_or_default()))
    }

    /// The names of the PersistentVolumes whose data may be on the machines themselves, and so is lost with them.
    async fn local_volumes(&self) -> Result<Vec<String>> {
        let api: kube::Api<PersistentVolume> = kube::Api::all(Access::of(self.kubeconfig()?).kube().await?);
        let all =
            tokio::time::timeout(ANSWER_MAX, api.list(&Default::default())).await.context("no master answers")??;
        let is_disk = |volume: &PersistentVolume| {
            let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
            csi.is_some_and(|csi| csi.driver == objects::kinds::CLOUD_DRIVER)
        };
        Ok(all.into_iter().filter(|volume| !is_disk(volume)).filter_map(|volume| volume.metadata.name).collect())
    }

    async fn status(self) -> Result<()> {
        let cloud = self.existing()?;
        let provider = connect(&cloud)?;
        let listed = patiently(STEP_MAX, || provider.inventory()).await.map(|inventory| show(&cloud, &inventory));
        if self.id.is_none() {
            let [_, machines, problems] = self.report().await.context("the cluster itself cannot be asked")?;
            println!("\n{machines}");
            problems.lines().for_each(|problem| println!("problem: {problem}"));
        }
        Ok(listed?)
    }
}

#[derive(Debug, clap::Args)]
pub struct Down {
    #[command(flatten)]
    place: Place,
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Needed where there are or may be PersistentVolumes, on disks or on the machines themselves: their data goes for good
    #[arg(long)]
    delete_disks: bool,
}

impl Down {
    async fn run(self) -> Result<()> {
        let cloud = self.place.existing()?;
        let provider = connect(&cloud)?;
        let before = patiently(STEP_MAX, || provider.inventory()).await?;
        show(&cloud, &before);
        ensure!(
            self.delete_disks || !before.contains_key("disk"),
            "its disks hold data: save that, and add --delete-disks. Nothing was changed"
        );
        if !self.delete_disks && !before.is_empty() {
            // With --id, the kubeconfig on this machine may be that of another cluster.
            let volumes = if self.place.id.is_none() { self.place.local_volumes().await.ok() } else { None };
            match volumes {
                Some(names) => ensure!(
                    names.is_empty(),
                    "its machines hold the data of the PersistentVolumes {}: save that, and add --delete-disks. Nothing was changed",
                    names.join(", ")
                ),
                None => ensure!(
                    patiently(STEP_MAX, || provider.instances(&[])).await?.is_empty(),
                    "the cluster cannot be asked whether its machines hold the data of local PersistentVolumes: add \
                     --delete-disks to remove them with any such data. Nothing was changed"
                ),
            }
        }
        self.confirm()?;
        let progress = Progress::start("removing it");
        let removed = patiently(STEP_MAX, || async {
            provider.remove(&cloud.cluster, &Resource::Network(Network::default())).await?;
            let left = provider.inventory().await?;
            if left.is_empty() { Ok(left) } else { Err(Cause::Pending.because(format!("there is still {left:?}"))) }
        });
        let after = removed.await.context("not all is removed; run this again")?;
        progress.done("removed");
        show(&cloud, &after);
        if self.place.id.is_none() {
            // Credentials of another account find nothing either, and snapshots outlive their cluster.
            let (dir, kept) =
                (self.place.dir()?, self.place.dir()?.with_file_name(format!("{}.removed", cloud.cluster)));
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

#[derive(Debug, clap::Args)]
pub struct Check {
    #[command(flatten)]
    place: Place,
    /// Of the machines [default: as of `up`]
    #[arg(long, value_name = "TYPE")]
    node_type: Option<String>,
}

impl Check {
    async fn run(self) -> Result<()> {
        let cloud = self.place.given()?;
        let (provider, machine_type) = (connect(&cloud)?, up::machine_type(self.node_type.as_deref(), &cloud)?);
        note(format!(
            "If this is broken off, `hactl cloud down --delete-disks --id {}` with the same flags removes what it made.",
            cloud.cluster
        ));
        let passed = &|what: &str| println!("ok  {what}");
        Ok(cloud::contract::Contract {
            provider: &*provider,
            cluster: &cloud.cluster,
            machine_type: &machine_type,
            instance_identity: cloud.has_instance_identity(),
            limit: STEP_MAX,
            passed,
        }
        .run()
        .await?)
    }
}
