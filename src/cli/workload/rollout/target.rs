//! Resolves, reads and patches the workload that a `hactl rollout` subcommand names.

use anyhow::{Result, bail};
use serde_json::Value;

use crate::cli::workload::client::{ConfigFlags, read, send};
use crate::cli::workload::discovery::{DiscoveredApiResources, DiscoveredResource};

/// The arguments that name the workload of a `hactl rollout` subcommand.
#[derive(Debug, clap::Args)]
pub struct RolloutWorkloadArgs {
    /// The workload: `deployment/web`, `deployment web`
    #[arg(required = true, value_name = "RESOURCE NAME")]
    pub what: Vec<String>,
    #[command(flatten)]
    scope: ConfigFlags,
}

/// An API client with the namespace and discovery data for the `hactl rollout` subcommands.
pub struct RolloutClient {
    pub client: kube::Client,
    pub namespace: String,
    pub catalog: DiscoveredApiResources,
}

impl RolloutWorkloadArgs {
    /// Creates a client for the selected cluster and loads its discovery data.
    pub async fn connect(&self) -> Result<RolloutClient> {
        let client = self.scope.client().await?;
        let catalog = DiscoveredApiResources::load(&client).await?;
        let namespace = self.scope.namespace(&client).to_owned();
        Ok(RolloutClient { client, namespace, catalog })
    }
}

impl RolloutClient {
    /// Resolves the arguments to one workload that supports rollouts.
    pub fn workload<'a>(&self, what: &'a [String]) -> Result<(&DiscoveredResource, &'a str)> {
        let (resource, name) = self.catalog.resolve_object(what)?;
        check_supports_rollout(resource, name)?;
        Ok((resource, name))
    }

    /// Gets a workload.
    pub async fn get(&self, resource: &DiscoveredResource, name: &str) -> Result<Value> {
        read(&self.client, &resource.object_path(&self.namespace, name)).await
    }

    /// Applies a strategic merge patch to a workload.
    pub async fn patch(&self, resource: &DiscoveredResource, name: &str, patch: &Value) -> Result<Value> {
        let path = format!("{}?fieldManager=hactl-rollout", resource.object_path(&self.namespace, name));
        send(&self.client, "PATCH", &path, "application/strategic-merge-patch+json", patch).await
    }
}

/// Fails unless the resource is a Deployment, a DaemonSet or a StatefulSet.
pub fn check_supports_rollout(resource: &DiscoveredResource, name: &str) -> Result<()> {
    if !["deployments", "daemonsets", "statefulsets"].contains(&resource.plural.as_str()) {
        bail!("{} has no rollout", resource.display_name(name));
    }
    Ok(())
}

/// Returns whether a workload's `spec.paused` is set.
pub fn is_paused(object: &Value) -> bool {
    object["spec"]["paused"].as_bool().unwrap_or(false)
}
