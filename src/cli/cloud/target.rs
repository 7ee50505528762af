//! The flags that select a cluster in a cloud, and the access to that cloud and that cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cloud::{CloudApiClient, CloudProvider};
use control::CloudSettings;
use control::cloud_resources::model::CloudInventory;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolume};

use crate::cli::client::api;
use crate::cli::client::credentials::KubeconfigFlags;
use crate::cli::output;

/// Timeout for one provisioning step, including retries.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// Timeout for one request to the cluster's API.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Flags that identify a cluster and the cloud that it runs in.
#[derive(Debug, clap::Args)]
pub struct CloudClusterFlags {
    /// Cluster name, up to 10 of a-z, 0-9 and -; its configuration is saved in ~/.hactl/cloud/NAME
    #[arg(long, default_value = "hactl")]
    pub name: String,
    /// Cloud provider; required the first time, together with --region
    #[arg(long, value_parser = clap::builder::PossibleValuesParser::new(cloud::providers::names()))]
    pub provider: Option<String>,
    /// Region, such as eu-central-1, westeurope or europe-west1 [default: as for the provider's own tools, such as
    /// $AWS_REGION]
    #[arg(long)]
    pub region: Option<String>,
    /// Google Cloud project or Azure subscription [default: $GOOGLE_CLOUD_PROJECT, $AZURE_SUBSCRIPTION_ID]
    #[arg(long, visible_alias = "subscription", value_name = "ID")]
    pub project: Option<String>,
    /// Endpoint of the provider's API [default: $AWS_ENDPOINT_URL, or its public API]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Cluster ID (the value of the tag hactl-cluster), for `status` and `down` without the saved configuration
    #[arg(long, requires = "provider")]
    pub id: Option<String>,
}

/// Creates a client for the API of the cloud provider.
pub fn connect(cloud: &CloudSettings) -> Result<Arc<dyn CloudProvider>> {
    Ok(cloud::from_config(cloud, CloudApiClient::with_lease(|| true))?)
}

/// Prints the cloud resources that are tagged with the cluster's ID.
pub fn print_inventory(cloud: &CloudSettings, inventory: &CloudInventory) {
    println!(
        "Cluster {} has in {} {}:{}",
        cloud.cluster,
        cloud.provider,
        cloud.region,
        if inventory.is_empty() { " nothing" } else { "" }
    );
    let mut rows = Vec::new();
    for (kind, names) in inventory {
        rows.extend(names.iter().map(|name| vec![format!("  {kind}"), name.to_string()]));
    }
    print!("{}", output::table(&rows));
}

impl CloudClusterFlags {
    /// Returns the directory in which the cluster's configuration and keys are saved.
    pub fn dir(&self) -> Result<PathBuf> {
        let is_name = self.name.len() <= 10
            && self.name.starts_with(char::is_alphabetic)
            && objects::names::subdomain(&self.name).is_empty();
        ensure!(
            is_name && !self.name.contains('.'),
            "--name must be up to 10 of a-z, 0-9 and -, starting with a letter"
        );
        Ok(std::env::home_dir().context("there is no home directory; set HOME")?.join(".hactl/cloud").join(&self.name))
    }

    /// Returns the path of the administrator's kubeconfig.
    pub fn kubeconfig(&self) -> Result<PathBuf> {
        Ok(self.dir()?.join("kubeconfig"))
    }

    /// Builds the cloud settings from the flags and the environment. Generates a new cluster ID unless `--id` is given.
    pub fn settings_from_flags(&self) -> Result<CloudSettings> {
        let provider = self.provider.clone().context("--provider and --region are required")?;
        let environment = cloud::environment::CloudEnvironmentVariables::load();
        let descriptor = cloud::providers::find(&provider)?;
        let defaults = (descriptor.location_defaults)(&environment);
        let [region, project, endpoint] = [
            self.region.as_deref().or(defaults.region),
            self.project.as_deref().or(defaults.project),
            self.endpoint.as_deref().or(defaults.endpoint),
        ]
        .map(|value| value.unwrap_or_default().to_owned());
        ensure!(!region.is_empty(), "--provider {provider} needs --region");
        ensure!(!project.is_empty() || !descriptor.needs_project, "--provider {provider} needs --project");
        let cluster = self.id.clone().unwrap_or_else(|| format!("{}-{:06x}", self.name, rand::random::<u32>() >> 8));
        Ok(CloudSettings { provider, cluster, region, project, endpoint })
    }

    /// Returns the API for the ConfigMaps in `kube-system`.
    pub async fn config_maps(&self) -> Result<kube::Api<ConfigMap>> {
        Ok(kube::Api::namespaced(
            KubeconfigFlags::from_path(self.kubeconfig()?).kube_client().await?,
            control::network::SYSTEM_NAMESPACE,
        ))
    }

    /// Reads the cloud controller's status ConfigMap and returns its `ready`, `machines` and `problems` entries.
    pub async fn controller_status(&self) -> Result<[String; 3]> {
        let name = control::object::reserved::CLOUD_STATUS.name();
        let map = tokio::time::timeout(REQUEST_TIMEOUT, self.config_maps().await?.get(name))
            .await
            .context("no master responds")??;
        let mut data = map.data.unwrap_or_default();
        Ok(["ready", "machines", "problems"].map(|key| data.remove(key).unwrap_or_default()))
    }

    /// Returns the names of the PersistentVolumes whose data may be stored on the machines themselves, and would be
    /// lost with them.
    pub async fn local_volumes(&self) -> Result<Vec<String>> {
        let api =
            api::untyped_api::<PersistentVolume>(KubeconfigFlags::from_path(self.kubeconfig()?).kube_client().await?);
        let all = tokio::time::timeout(REQUEST_TIMEOUT, api.list(&Default::default()))
            .await
            .context("no master responds")??;
        let is_disk =
            |volume: &kube::api::DynamicObject| volume.data["spec"]["csi"]["driver"] == objects::kinds::CLOUD_DRIVER;
        Ok(all.into_iter().filter(|volume| !is_disk(volume)).filter_map(|volume| volume.metadata.name).collect())
    }
}
